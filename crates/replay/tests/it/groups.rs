//! A replay counts ranks in lockstep as one engine.

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::trace::synthetic;
use cairn_replay::{Autoscaler, Options, Run, Scenario};
use cairn_routing::PolicyConfig;

fn replay(policy: &str, change: impl FnOnce(&mut Options)) -> Run {
    let profile: Profile = "glm-5.2-8xb200".parse().unwrap();
    let mut options = Options {
        engines: 3,
        timing: Some(profile.bare().timing),
        capacity_tokens: 200_000,
        engine_start: Some(Micros::from_ms(1_000)),
        ..Options::default()
    };
    change(&mut options);
    let mut trace = synthetic("chat", 0).unwrap();
    trace.rows.truncate(600);
    let run = cairn_replay::run(
        &trace,
        &PolicyConfig::by_name(policy).unwrap(),
        1,
        &options,
        &mut |_| {},
    )
    .unwrap();
    assert_eq!(run.windows.iter().map(|window| window.requests).sum::<u64>(), 600);
    run
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn report_and_scenarios_count_groups() {
    let shares = |scenario| replay("round-robin", |options| options.scenario = scenario).request_share;
    for scenario in [Scenario::Steady, Scenario::Cold] {
        let shares = shares(scenario);
        assert!(
            shares.len() == 3 && shares.iter().all(|share| (0.3..0.37).contains(share)),
            "{shares:?}"
        );
    }
    assert_eq!(shares(Scenario::ScaleOut).len(), 4);
    // A drained group gets nothing of the second half.
    let least = shares(Scenario::ScaleIn).into_iter().fold(1.0, f64::min);
    assert!(least < 0.25, "{least}");
    assert!(shares(Scenario::Restart)[0] > 0.25);
}

#[test]
fn roles_are_those_of_whole_groups() {
    let run = replay("kv", |options| {
        (options.prefill, options.split) = (1, cairn_replay::SplitRule::Above(0))
    });
    assert_eq!((run.request_share[0], run.work_share[0]), (0.0, 1.0));
}

#[test]
fn autoscaler_counts_groups() {
    let autoscaler = Autoscaler {
        period: Micros::from_ms(5_000),
        ..Autoscaler::between(1, 16)
    };
    let run = replay("kv", |options| options.autoscaler = Some(autoscaler));
    let steps = &run.scaling.as_ref().unwrap().roles[0].steps;
    assert_eq!(steps[0].serving, 3);
    assert!(steps.iter().all(|step| step.needed < 4.0), "{steps:?}");
}
