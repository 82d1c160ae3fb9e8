//! The routers' number of needed engines against replayed engines, an autoscaler on it, and engines that leave.

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::trace::{Row, Trace, day, synthetic};
use cairn_replay::{Autoscaler, Options, Report, Run, ScalingStep, Scenario};
use cairn_routing::PolicyConfig;

fn seconds(seconds: u64) -> Micros {
    Micros(seconds * 1_000_000)
}

fn kv(trace: &Trace, options: &Options) -> Run {
    cairn_replay::run(trace, &PolicyConfig::default(), 1, options, &mut |_| {}).unwrap()
}

/// A fleet that stays as it is, with targets in milliseconds.
fn fixed(engines: u32, profile: &str, [ttft, tpot]: [u64; 2]) -> Options {
    let (profile, [ttft, tpot]) = (
        profile.parse::<Profile>().unwrap(),
        [ttft, tpot].map(|ms| Some(Micros(ms * 1_000))),
    );
    Options {
        engines,
        timing: Some(profile.bare().timing),
        capacity_tokens: profile.capacity_tokens.unwrap(),
        block_size: 512,
        target: ttft,
        target_tpot: tpot,
        slo_ttft: ttft,
        slo_tpot: tpot,
        autoscaler: Some(Autoscaler::between(engines, engines)),
        ..Options::default()
    }
}

const LLAMA: &str = "llama-70b-fp8-4xh100";
const QWEN: &str = "qwen3-32b-bf16-2xh100";

fn steps(run: &Run) -> &[ScalingStep] {
    &run.scaling.as_ref().unwrap().roles[0].steps
}

fn in_time(run: &Run) -> f64 {
    run.goodput.unwrap().request_share
}

/// The mean signal between two times.
fn needed(run: &Run, from_s: f64, to_s: f64) -> f64 {
    let within = steps(run).iter().filter(|step| (from_s..to_s).contains(&step.at_s));
    within.clone().map(|step| step.needed).sum::<f64>() / within.count() as f64
}

fn first(name: &str, speed: f64, time: Micros) -> Trace {
    let mut trace = synthetic(name, 0).unwrap().faster(speed);
    trace.rows.retain(|row| row.at < time);
    trace
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn signal_is_near_the_smallest_fleet_that_meets_the_targets() {
    for (speed, profile, targets) in [
        (5.0, LLAMA, [1_000, 30]),
        (5.0, LLAMA, [5_000, 100]),
        (12.0, "llama-8b-bf16-1xh100", [400, 20]),
    ] {
        let trace = first("unique", speed, seconds(180));
        let fleets = (1..=7)
            .rev()
            .map(|engines| (engines, kv(&trace, &fixed(engines, profile, targets))));
        let (smallest, run) = fleets.take_while(|(_, run)| in_time(run) >= 0.9).last().unwrap();
        let signal = needed(&run, 60.0, 180.0);
        assert!(
            (signal - f64::from(smallest)).abs() < 1.0,
            "{profile} {targets:?}: {signal} for {smallest} engines"
        );
    }
}

/// A day of three hours. Engines start, and the window passes, sooner than in a real one.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn day_settles_without_oscillation_and_saves_engine_hours() {
    let options = Options {
        engine_start: Some(seconds(60)),
        autoscaler: Some(Autoscaler {
            stabilization: seconds(900),
            ..Autoscaler::between(1, 64)
        }),
        ..fixed(2, LLAMA, [2_000, 20])
    };
    let trace = day(1, seconds(3 * 3_600));
    let run = kv(&trace, &options);
    let scaling = run.scaling.as_ref().unwrap();
    let changes: Vec<i64> = scaling.roles[0].changes().collect();
    let turns = changes.windows(2).filter(|pair| pair[0].signum() != pair[1].signum());
    assert!(changes.len() >= 6 && turns.count() == 1, "{changes:?}");
    let most = steps(&run).iter().map(|step| step.replicas).max().unwrap();
    assert!(
        scaling.mean_engines < 0.8 * f64::from(most),
        "{} of {most}",
        scaling.mean_engines
    );
    assert!(in_time(&run) > 0.9 && run.refused == 0, "{:?}", run.goodput);

    let hours = format!(" {:.1} ", scaling.engine_hours);
    let report = Report::new(&trace, vec![run]);
    assert!(report.table().contains("engine hours") && report.table().contains(&hours));
    assert!(
        crate::replay::html(&report).contains("Engines over time") && !crate::replay::html(&report).contains("NaN")
    );
}

/// The same requests, with and without a scale-out after five minutes.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn signal_never_rises_because_engines_were_added() {
    let (single, conversations) = (first("unique", 4.0, seconds(600)), day(1, seconds(3_600)));
    for (name, trace, users, engines) in [
        ("overloaded", &single, 0, 2),
        ("enough engines", &single, 0, 4),
        ("waiting users", &conversations, 200, 2),
        ("users with enough engines", &conversations, 200, 6),
    ] {
        let [same, grown] = [engines, 4 * engines].map(|later| {
            let options = Options {
                users,
                duration: seconds(600),
                engine_start: Some(seconds(240)),
                autoscaler: Some(Autoscaler::between(later, later)),
                ..fixed(engines, LLAMA, [2_000, 30])
            };
            kv(trace, &options)
        });
        assert_eq!(steps(&grown).last().unwrap().serving, 4 * engines);
        for from_s in [255.0, 370.0, 485.0] {
            let [same, grown] = [&same, &grown].map(|run| needed(run, from_s, from_s + 115.0));
            // Users meet other conversations when they are faster, and the model learns from other batches.
            assert!(grown < 1.1 * same, "{name}, from {from_s} s: {grown} instead of {same}");
        }
    }
}

#[test]
fn target_out_of_reach_is_reported_and_needs_a_bounded_fleet() {
    let trace = first("unique", 2.0, seconds(120));
    let [loose, impossible] = [1_000, 1].map(|tpot| kv(&trace, &fixed(4, LLAMA, [10_000, tpot])));
    let share = |run: &Run| run.scaling.as_ref().unwrap().unreachable_share;
    assert!(share(&loose) == 0.0 && share(&impossible) > 0.8);
    assert!(needed(&impossible, 60.0, 120.0) < 5.1 * needed(&loose, 60.0, 120.0));
    assert!(Report::new(&trace, vec![impossible]).table().contains("out of reach"));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn prefill_and_decode_engines_scale_apart() {
    let options = Options {
        prefill: 1,
        engine_start: Some(seconds(30)),
        autoscaler: Some(Autoscaler {
            stabilization: seconds(60),
            ..Autoscaler::between(1, 64)
        }),
        ..fixed(9, LLAMA, [3_000, 30])
    };
    let run = kv(&first("mixed", 1.0, seconds(300)), &options);
    let roles = &run.scaling.as_ref().unwrap().roles;
    let [prefill, decode] = [0, 1].map(|role| roles[role].steps.last().unwrap().serving);
    assert!(
        prefill >= 4 && decode <= 4 && in_time(&run) > 0.9,
        "{prefill} {decode} {:?}",
        run.goodput
    );
}

/// Scales a split from several fleets of prefill and decode engines. Each must end in a fleet that meets the targets, and in the
/// same one within an engine for each role. Returns the largest.
fn settled_split(trace: &Trace, targets: [u64; 2], starts: &[[u32; 2]]) -> [u32; 2] {
    let split = |[prefill, decode]: [u32; 2]| Options {
        prefill,
        autoscaler: None,
        ..fixed(prefill + decode, QWEN, targets)
    };
    let settle = |start: &[u32; 2]| {
        let options = Options {
            autoscaler: Some(Autoscaler {
                stabilization: seconds(300),
                ..Autoscaler::between(1, 32)
            }),
            ..split(*start)
        };
        let roles = kv(trace, &options).scaling.unwrap().roles;
        [0, 1].map(|role| {
            let replicas = || roles[role].steps.iter().map(|step| step.replicas);
            let (most, end) = (replicas().max().unwrap(), replicas().next_back().unwrap());
            assert!(
                start[role] < end + 2 || most <= start[role],
                "{start:?}: a role with spare engines grew to {most}"
            );
            end
        })
    };
    let ends: Vec<[u32; 2]> = starts.iter().map(settle).collect();
    let [least, most] =
        [u32::min, u32::max].map(|pick| [0, 1].map(|role| ends.iter().map(|end| end[role]).reduce(pick).unwrap()));
    assert!(most[0] <= least[0] + 1 && most[1] <= least[1] + 1, "{ends:?}");
    let share = in_time(&kv(trace, &split(least)));
    assert!(share >= 0.95, "{ends:?}: {share}");
    most
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn ratio_of_a_split_follows_the_load_from_both_sides() {
    for (input, output, prompts_lead) in [(20_000, 100, true), (3_000, 1_500, false)] {
        let mut trace = first("unique", 1.0, seconds(60));
        let row = |number: u32| {
            let percent = 30 + number * 37 % 141;
            Row {
                at: Micros(u64::from(number) * 400_000),
                input: input * percent / 100,
                output: output * (200 - percent) / 100,
                last: 0,
                ..trace.rows[0]
            }
        };
        trace.rows = (0..3_300).map(row).collect();
        let [prefill, decode] = settled_split(&trace, [5_000, 25], &[[1, 8], [8, 1]]);
        assert!(
            (prefill > decode) == prompts_lead && prefill + decode <= 6,
            "{prefill} and {decode}"
        );
    }
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn scaled_split_of_chat_beats_equal_engines_needs_data() {
    let mut trace = crate::targets::data("mooncake_conversation.jsonl.gz");
    trace.rows.retain(|row| row.at < seconds(1_500));
    let [prefill, decode] = settled_split(&trace, [10_000, 25], &[[1, 8], [8, 1], [7, 3]]);
    let equal = in_time(&kv(&trace, &fixed(prefill + decode, QWEN, [10_000, 25])));
    assert!(equal < 0.95, "{prefill} and {decode}: {equal}");
}

/// The runs without a change and with a scale-in from 8 engines to 6.
fn steady_and_smaller(trace: &Trace, options: &Options) -> [Run; 2] {
    [Scenario::Steady, Scenario::ScaleIn].map(|scenario| {
        let options = Options {
            scenario,
            ..options.clone()
        };
        kv(trace, &options)
    })
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn running_conversations_keep_their_cache_in_a_scale_in() {
    let [steady, smaller] = steady_and_smaller(&day(1, seconds(600)), &Options::default());
    let after = (smaller.changes_s[0] / 60.0).round() as usize;
    let [steady, smaller] = [steady, smaller].map(|run| run.windows[after].hit);
    assert!(smaller > steady - 0.03, "{smaller} against {steady}");
}

#[test]
fn stopped_engines_are_no_source_for_peer_fetch() {
    let mut trace = first("unique", 1.0, seconds(50));
    let repeated = trace.rows.clone().into_iter().map(|row| Row {
        at: row.at.plus(seconds(1_200)),
        ..row
    });
    trace.rows.extend(repeated);
    let options = Options {
        peer_fetch: true,
        ..Options::default()
    };
    let [steady, smaller] = steady_and_smaller(&trace, &options).map(|run| run.oracle_fraction);
    assert!(
        steady > 0.95 && (0.6..0.9).contains(&smaller),
        "{smaller} against {steady}"
    );
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn scale_in_with_peer_fetch_keeps_first_tokens_fast_needs_data() {
    let options = Options {
        peer_fetch: true,
        window: seconds(300),
        ..Options::default()
    };
    let runs = steady_and_smaller(&crate::targets::data("claudecode_60min_b512.jsonl.gz"), &options);
    assert_eq!(runs[1].changes_s[0].round(), 1_800.0);
    let [steady, smaller] = runs.map(|run| run.windows[6].ttft_p90_ms);
    assert!(smaller <= 1.5 * steady, "{smaller} against {steady}");
}
