//! Tests complete replays: they are reproducible, and policies rank as their cache use suggests.
#![allow(clippy::print_stderr)]

use std::ops::ControlFlow;

use cairn_fleet::engine_model::Micros;
use cairn_replay::trace::{ReadOptions, Trace, read, synthetic};
use cairn_replay::{Model, Options, Report, Scenario, StoreView};
use cairn_routing::PolicyConfig;
use cairn_testkit::instructions;

fn run(trace: &Trace, policies: &[&str], options: &Options) -> Report {
    let runs = policies.iter().map(|name| {
        let policy = PolicyConfig::by_name(name).unwrap();
        cairn_replay::run(trace, &policy, 1, options, &mut |_| {}).unwrap()
    });
    Report::new(trace, runs.collect())
}

/// Requests that repeatedly use the same forty contexts of 4,096 tokens.
fn contexts(rows: usize) -> Trace {
    let lines: Vec<String> = (0..rows as u64)
        .map(|row| {
            let context = row.wrapping_mul(0x9e37_79b9) >> 7 & 0xffff;
            let (context, own) = (context % 40, 1_000_000 + row);
            let ids: Vec<u64> = (0..8).map(|at| context * 100 + at).chain([own]).collect();
            let at = row * 140;
            format!("{{\"timestamp\":{at},\"input_length\":4300,\"output_length\":60,\"hash_ids\":{ids:?},\"session_id\":{context}}}\n")
        })
        .collect();
    read("contexts", lines.concat().as_bytes(), &ReadOptions::default()).unwrap()
}

fn options() -> Options {
    Options {
        engines: 4,
        capacity_tokens: 600_000,
        model: Model::Reference,
        ..Options::default()
    }
}

#[test]
fn pause_without_requests_can_be_interrupted() {
    let mut trace = contexts(2);
    trace.rows[1].at = Micros(300 * 86_400_000_000);
    let mut reports = 0;
    let mut stop = |_: usize| {
        reports += 1;
        if reports > 2 {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    let policy = PolicyConfig::default();
    let run = cairn_replay::run_until(&trace, &policy, 1, &options(), &mut stop).unwrap();
    assert_eq!((reports, run.simulated), (3, 0.5));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn equal_seeds_give_identical_reports() {
    let mut trace = synthetic("sagemaker-8k", 0).unwrap();
    trace.rows.truncate(300);
    let json = |policies: &[&str], options: &Options| serde_json::to_string(&run(&trace, policies, options)).unwrap();
    let all = PolicyConfig::NAMES;
    assert_eq!(json(&all, &options()), json(&all, &options()));
    let other = Options {
        routers: 3,
        model: Model::Default,
        peer_fetch: true,
        ..options()
    };
    assert_eq!(json(&["kv", "prefix"], &other), json(&["kv", "prefix"], &other));
}

/// Detects differences between machines, library versions and map orders. These policies use no cost model, so tuning `kv` keeps the digest.
#[test]
fn results_match_recorded_digest() {
    let trace = contexts(400);
    let report = run(
        &trace,
        &["random", "prefix"],
        &Options {
            queue: false,
            ..options()
        },
    );
    let text =
        serde_json::to_string(&report.runs.iter().map(|run| (run.hit, run.ttft_ms)).collect::<Vec<_>>()).unwrap();
    let made = synthetic("agent", 0).unwrap();
    let sum = made.rows.iter().fold(0u64, |sum, row| {
        (sum ^ row.at.0)
            .wrapping_mul(31)
            .wrapping_add(u64::from(row.input) << 20 | u64::from(row.output))
    });
    let digest = text.bytes().fold(0xcbf2_9ce4_8422_2325u64, |state, byte| {
        (state ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    assert_eq!(
        (sum, made.rows.len()),
        (GOLDEN_AGENT, 5_681),
        "the generated workload changed"
    );
    assert_eq!(digest, GOLDEN_RUNS, "{text}");
}

const GOLDEN_AGENT: u64 = 2_303_161_639_737_678_408;
const GOLDEN_RUNS: u64 = 3_595_363_215_405_198_728;

#[test]
fn kv_beats_random_and_predicted_hits_are_real() {
    let trace = contexts(400);
    let report = run(&trace, &["kv", "random"], &options());
    let (kv, random) = (&report.runs[0], &report.runs[1]);
    assert!(
        kv.hit >= random.hit && kv.hit <= report.oracle_hit + 1e-9,
        "{kv:?} {random:?}"
    );
    assert!(kv.ttft_ms.p90 < random.ttft_ms.p90, "{kv:?} {random:?}");
    assert!(kv.predicted_hit <= kv.hit + 0.02, "{kv:?}");
    assert_eq!(kv.refused + random.refused, 0);
}

#[test]
fn fleet_change_loses_no_request() {
    let trace = contexts(300);
    for name in Scenario::NAMES {
        let scenario = Scenario::by_name(name).unwrap();
        let report = run(
            &scenario.shape(trace.clone()),
            &["kv"],
            &Options { scenario, ..options() },
        );
        let run = &report.runs[0];
        let served: u64 = run.windows.iter().map(|window| window.requests).sum();
        assert_eq!(served + run.refused, 300, "{name}");
        assert!(run.refused == 0 || scenario == Scenario::Overload, "{name}");
        assert_eq!(run.changes_s.len(), usize::from(scenario.changes_fleet()), "{name}");
    }
}

#[test]
fn overloaded_fleet_rejects_requests_and_bounds_latency() {
    let trace = contexts(3_000).faster(20.0);
    let options = Options {
        scenario: Scenario::Overload,
        queue: false,
        ..options()
    };
    let report = run(&trace, &["kv", "max-hit"], &options);
    for run in &report.runs {
        assert!(run.refused > 0 && run.retries > 0, "{run:?}");
        // At most 32 requests wait in each engine, each for a prefill of at most half a second.
        assert!(run.ttft_ms.p99 < 34.0 * 500.0, "{run:?}");
    }
}

#[test]
fn peer_blocks_are_fetched_if_faster_than_computing() {
    let trace = contexts(400).faster(3.0);
    let alone = run(&trace, &["random", "kv"], &options());
    let peers = run(
        &trace,
        &["random", "kv"],
        &Options {
            peer_fetch: true,
            ..options()
        },
    );
    assert!(alone.runs.iter().all(|run| run.fetched == 0.0));
    let (random, kv) = (&peers.runs[0], &peers.runs[1]);
    assert!(
        random.fetched > 0.2 && random.hit > alone.runs[0].hit + 0.2,
        "{random:?}"
    );
    assert!(kv.hit >= 0.95 * peers.oracle_hit, "{kv:?}");
    assert!(alone.runs.iter().all(|run| run.peer_fetches.is_none()));
    assert!((0.2..=random.fetched).contains(&random.peer_fetches.unwrap().token_share));
    assert!(peers.table().contains("peer fetch: "));
}

#[test]
fn engines_serve_only_after_start_time() {
    // 300 requests in 42 s.
    let trace = contexts(300);
    let work_of = |scenario, seconds: u64, engine: usize| {
        let options = Options {
            scenario,
            engine_start: Some(Micros(seconds * 1_000_000)),
            window: Micros(1_000_000),
            ..options()
        };
        let run = run(&trace, &["random"], &options).runs.remove(0);
        assert_eq!(run.windows.iter().map(|window| window.requests).sum::<u64>(), 300);
        let busy = run
            .windows
            .iter()
            .filter(|window| window.work.get(engine).is_some_and(|work| *work > 0));
        (
            busy.map(|window| window.at_s).collect::<Vec<f64>>(),
            run.changes_s.clone(),
        )
    };
    let (busy, changes) = work_of(Scenario::ScaleOut, 10, 4);
    assert_eq!(changes.len(), 2);
    assert!(
        (changes[1] - changes[0] - 10.0).abs() < 1e-6 && busy[0] >= changes[1].floor(),
        "{busy:?} {changes:?}"
    );
    let (busy, changes) = work_of(Scenario::Restart, 10, 0);
    let offline = (changes[0].ceil(), changes[1].floor());
    assert!(
        busy.iter().any(|at| *at < offline.0) && busy.iter().any(|at| *at >= offline.1),
        "{busy:?}"
    );
    assert!(
        !busy.iter().any(|at| (offline.0..offline.1).contains(at)),
        "{busy:?} {changes:?}"
    );
    // An engine whose start takes longer than the trace never serves.
    assert_eq!(work_of(Scenario::ScaleOut, 3_600, 4).0, [0.0; 0]);
}

#[test]
fn disaggregated_requests_are_served_once() {
    let trace = contexts(400).faster(2.0);
    let split = Options {
        model: Model::Default,
        prefill: 2,
        ..options()
    };
    let report = run(&trace, &["kv", "random"], &split);
    for run in &report.runs {
        assert_eq!(
            (
                run.windows.iter().map(|window| window.requests).sum::<u64>(),
                run.refused
            ),
            (400, 0)
        );
        assert!(run.split_share > 0.0 && run.hit <= report.oracle_hit + 1e-9, "{run:?}");
        // Prefill engines generate no output.
        assert_eq!(run.request_share[..2], [0.0, 0.0]);
        assert!(run.work_share[0] + run.work_share[1] > 0.1, "{run:?}");
    }
    assert!(report.table().contains("% disaggregated"));
    let json = |report: &Report| serde_json::to_string(report).unwrap();
    assert_eq!(json(&report), json(&run(&trace, &["kv", "random"], &split)));
    // Full decode engines reject requests.
    let overloaded = Options {
        scenario: Scenario::Overload,
        ..split
    };
    let run = run(&contexts(2_000).faster(40.0), &["kv"], &overloaded).runs.remove(0);
    let served = run.windows.iter().map(|window| window.requests).sum::<u64>();
    assert_eq!(served + run.refused, 2_000);
}

#[test]
fn disaggregation_needs_decode_engines_and_fixed_fleet() {
    let invalid_field = |options: Options| options.validate().unwrap_err().field;
    let prefill = 4;
    assert_eq!(invalid_field(Options { prefill, ..options() }), "prefill");
    let scenario = Scenario::Restart;
    let prefill = 2;
    assert_eq!(
        invalid_field(Options {
            prefill,
            scenario,
            ..options()
        }),
        "prefill"
    );
}

#[test]
fn engines_load_blocks_of_others_from_shared_store() {
    let trace = contexts(400).faster(3.0);
    let with = |shared_tokens| {
        let options = Options {
            shared_tokens,
            ..options()
        };
        run(&trace, &["random", "kv"], &options)
    };
    let (alone, large, small) = (with(0), with(10_000_000), with(40_000));
    assert!(alone.runs.iter().all(|run| run.fetched == 0.0));
    let (random, kv) = (&large.runs[0], &large.runs[1]);
    assert!(
        random.fetched > 0.2 && random.hit > alone.runs[0].hit + 0.2,
        "{random:?}"
    );
    assert!(
        kv.hit >= 0.95 * large.oracle_hit && kv.predicted_hit <= kv.hit + 0.02,
        "{kv:?}"
    );
    // Nine of the forty contexts fit.
    assert!(small.runs[0].hit < random.hit - 0.1, "{:?}", small.runs[0]);
    let json = |report: &Report| serde_json::to_string(report).unwrap();
    assert_eq!(json(&large), json(&with(10_000_000)));
}

#[test]
fn hidden_store_gives_hits_that_routers_do_not_predict() {
    let trace = contexts(400).faster(3.0);
    let with = |shared_tokens, shared_view| {
        let options = Options {
            shared_tokens,
            shared_view,
            ..options()
        };
        run(&trace, &["random"], &options).runs.remove(0)
    };
    let alone = with(0, StoreView::Indexed);
    let known = with(10_000_000, StoreView::Indexed);
    let hidden = with(10_000_000, StoreView::Hidden);

    assert!(known.hit > alone.hit + 0.2 && (known.predicted_hit - known.hit).abs() < 0.05);
    assert!((hidden.hit - known.hit).abs() < 0.01, "{hidden:?}");
    assert!((hidden.predicted_hit - alone.predicted_hit).abs() < 0.05, "{hidden:?}");
}

pub fn html(report: &Report) -> String {
    let mut page = cairn_page::Page::new(&report.trace);
    report.add_to(&mut page);
    page.finish()
}

#[test]
fn html_report_is_self_contained_and_escaped() {
    let mut trace = contexts(200);
    trace.name = "<script>alert('x')</script> & \"mine\"".into();
    let options = Options {
        scenario: Scenario::ScaleIn,
        ..options()
    };
    let mut report = run(&trace, &["kv", "prefix"], &options);
    report.runs[1].policy = "prefix<b>".into();
    let page = html(&report);
    assert!(page.starts_with("<!doctype html>") && page.ends_with("</body></html>\n"));
    for loaded in [
        "<script", "<link", "<img", "src=", "href=", "url(", "http:", "https:", "@import", "<b>",
    ] {
        assert!(!page.contains(loaded), "{loaded}");
    }
    assert!(page.contains("&lt;script&gt;alert") && page.contains("prefix&lt;b&gt;"));
    // Two distributions, P90 and hits over time, and the work by engine. Each has a line and a key for each policy.
    assert_eq!(page.matches("<figure").count(), 5);
    assert_eq!(page.matches("<polyline").count(), 20);
    assert_eq!(page.matches("fleet changes").count(), 2);
    assert!(page.contains(" at 3</title>") && page.contains("Reasons for routing decisions"));
    assert!(!page.contains("NaN") && !page.contains("inf"));
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn mooncake_conversation_has_its_known_reuse_needs_data() {
    let trace = crate::targets::data("mooncake_conversation.jsonl.gz").faster(2.0);
    assert_eq!((trace.rows.len(), trace.block), (12_031, 512));
    let options = Options {
        model: Model::Reference,
        ..Options::default()
    };
    let report = run(&trace, &["kv"], &options);
    eprintln!("{}", report.table());
    assert!((report.oracle_hit - 0.374).abs() < 0.01, "{}", report.oracle_hit);
}

#[test]
#[ignore = "needs valgrind"]
fn work_grows_linearly_with_requests_needs_valgrind() {
    instructions::assert_linear(500, contexts, |trace| run(&trace, &["kv"], &options()));
}
