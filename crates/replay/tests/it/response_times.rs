//! Tests the time per output token and that of the whole response, in all forms of a report.

use cairn_fleet::engine_model::Timing;
use cairn_replay::trace::{ReadOptions, read};
use cairn_replay::{Model, Options, Report, SplitRule};
use cairn_routing::PolicyConfig;

/// Three requests with 1, 11 and 101 output tokens, each alone on engines whose steps take 10 ms.
fn report(options: Options) -> Report {
    let table = "timestamp_s,prompt_tokens,completion_tokens\n0,500,1\n10,500,11\n20,500,101\n";
    let trace = read("table", table.as_bytes(), &ReadOptions::default()).unwrap();
    let timing = Some(Timing {
        step_base_s: 0.01,
        ..Timing::instant()
    });
    let options = Options { timing, ..options };
    let run =
        |name| cairn_replay::run(&trace, &PolicyConfig::by_name(name).unwrap(), 1, &options, &mut |_| {}).unwrap();
    Report::new(&trace, vec![run("kv"), run("random")])
}

#[test]
fn times_follow_from_the_steps() {
    let report = report(Options::default());
    let run = &report.runs[0];
    let tpot = run.tpot_ms.unwrap();
    assert_eq!((run.ttft_ms.mean, tpot.mean, tpot.p99), (10.0, 10.0, 10.0));
    assert_eq!(
        (run.e2e_curve_ms[0], run.e2e_ms.p50, run.e2e_ms.p99),
        (10.0, 110.0, 1_010.0)
    );
    let table = report.table();
    let row = table.lines().rfind(|line| line.starts_with("random")).unwrap();
    let cells: Vec<&str> = row.split_whitespace().skip(1).collect();
    assert_eq!(
        cells,
        ["10.0", "10.0", "10.0", "10.0", "110.0", "1010.0", "1010.0", "376.7"]
    );
    let page = crate::replay::html(&report);
    assert!(page.contains("(TPOT), ms") && page.contains("End-to-end latency, ms"));
    let first = |name: &str| {
        report
            .compare()
            .iter()
            .find(|one| one.figure == name)
            .map(|one| one.first)
    };
    assert_eq!((first("tpot_ms.p90"), first("e2e_ms.p50")), (Some(10.0), Some(110.0)));
}

#[test]
fn split_response_includes_its_prefill_engine() {
    let report = report(Options {
        prefill: 2,
        split: SplitRule::Above(0),
        ..Options::default()
    });
    let run = &report.runs[0];
    assert!(run.split_share == 1.0 && run.ttft_ms.p50 >= 20.0, "{run:?}");
    assert_eq!(
        (run.tpot_ms.unwrap().mean, run.e2e_ms.p50),
        (10.0, run.ttft_ms.p50 + 100.0)
    );
}

#[test]
fn model_without_decoding_has_no_time_per_token() {
    let report = report(Options {
        model: Model::Reference,
        ..Options::default()
    });
    let run = &report.runs[0];
    assert_eq!((run.tpot_ms, run.e2e_ms), (None, run.ttft_ms));
    assert!(report.compare().iter().all(|one| !one.figure.starts_with("tpot")));
    assert!(!crate::replay::html(&report).contains("per output token"));
}
