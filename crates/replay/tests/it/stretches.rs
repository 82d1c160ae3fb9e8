//! Runs that cover only a part of a trace: the busiest time, or as much as shows that a fleet is too small.

use std::fmt::Write as _;
use std::sync::Arc;

use cairn_fleet::engine_model::Micros;
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Load, Options, Run, Stretch};
use cairn_routing::PolicyConfig;

/// A request as (ms, prompt blocks, output tokens, document id).
type Request = (u64, u64, u32, u64);

fn trace(requests: impl IntoIterator<Item = Request>) -> Trace {
    let mut text = String::new();
    for (ms, blocks, output, document) in requests {
        let (input, ids) = (blocks * 512, Vec::from_iter(document * 100..document * 100 + blocks));
        let line = format!(r#""timestamp":{ms},"input_length":{input},"output_length":{output},"hash_ids":{ids:?}"#);
        writeln!(text, "{{{line}}}").unwrap();
    }
    read("t", text.as_bytes(), &ReadOptions::default()).unwrap()
}

fn run(trace: &Trace, options: &Options) -> Run {
    cairn_replay::run(trace, &PolicyConfig::default(), 1, options, &mut |_| {}).unwrap()
}

/// The minutes at which the peaks of two hours begin. `size` gives the prompt blocks and output tokens for each minute.
fn peaks(size: impl Fn(u64) -> (u64, u32)) -> Vec<u64> {
    let trace = trace((0..7_200).map(|s| (s * 1_000, size(s / 60).0, size(s / 60).1, s)));
    let load = Load::of(&trace, &Options::default()).unwrap();
    let peaks = load.busiest().into_iter().filter(|period| load.is_peak(period));
    peaks.map(|period| (period.from_s / 60.0).round() as u64).collect()
}

#[test]
fn peak_is_found_by_work_and_not_by_requests() {
    assert_eq!(peaks(|_| (2, 10)), [0; 0]);
    for from in [0, 47, 115] {
        let is_busy = |minute| (from..from + 5).contains(&minute);
        assert_eq!(peaks(|minute| (if is_busy(minute) { 4 } else { 2 }, 10)), [from]);
        assert_eq!(peaks(|minute| (2, if is_busy(minute) { 200 } else { 10 })), [from]);
    }
}

#[test]
fn long_prompts_and_long_outputs_are_two_peaks() {
    let size = |minute| match minute {
        20..25 => (40, 10),
        90..95 => (2, 400),
        _ => (2, 10),
    };
    assert_eq!(peaks(size), [20, 90]);
}

#[test]
fn stretch_finds_the_caches_of_the_whole_run() {
    // Each document returns after 200 s, which is longer than the lead. 200 documents have 409,600 tokens.
    let trace = trace((0..1_000).map(|s| (s * 1_000, 4, 2, s % 200)));
    for (capacity_tokens, hit) in [(400_000, 0.9..1.0), (100_000, 0.0..0.1)] {
        let mut options = Options {
            engines: 2,
            capacity_tokens,
            slo_ttft: Some(Micros::from_ms(1_000)),
            ..Options::default()
        };
        assert!(hit.contains(&run(&trace, &options).windows[12].hit));
        options.stretch = Some(Arc::new(Stretch::new(&trace, 700..800, &options)));
        let part = run(&trace, &options);
        assert!(hit.contains(&part.hit), "{}", part.hit);
        assert_eq!((part.simulated, part.goodput.unwrap().request_share), (1.0, 1.0));
        assert!((0.95..1.05).contains(&part.throughput_rps) && part.backlog_s < 1.0);
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn only_a_fleet_that_misses_the_share_is_given_up() {
    // A burst of 600 requests makes most requests wait, and then the load is light.
    let burst = |requests| trace((0..requests).map(|n: u64| (n.saturating_sub(600) * 300, 4, 2, n)));
    let options = Options {
        engines: 2,
        gives_up: true,
        slo_ttft: Some(Micros::from_ms(1_000)),
        ..Options::default()
    };
    assert!(run(&burst(3_000), &options).simulated < 0.3);
    let long = run(&burst(12_000), &options);
    assert!(long.simulated == 1.0 && (0.9..0.96).contains(&long.goodput.unwrap().request_share));
}
