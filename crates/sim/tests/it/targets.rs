//! Latency targets harm nobody who ranks before them: fixed cases, and random fleets, classes, targets and clients.
//!
//! The checks see only what clients see. `CAIRN_TARGETS_FIRST` and `CAIRN_TARGETS_SEEDS` select the seeds; see also
//! [`crate::shapes`].
//! `CAIRN_TARGETS_FIGURES=true` also prints the rules that hold, and `CAIRN_TARGETS_TRACE=true` prints all calls and the learned speeds.
#![expect(clippy::print_stdout, reason = "the figures are for whoever repeats a test")]

mod adapters;
mod classes;
mod clients;
mod costs;
mod pauses;
mod plan;
mod rules;
mod run;
mod stage;

use cairn_testkit::env_or;

use plan::Plan;
use rules::Rule;

const SEEDS: u64 = 60;
/// Further seeds of a short run. In one, a trial of a greater depth would delay a higher class. In the other, a pipeline's first
/// trial is close.
const RARE: [u64; 2] = [152, 1_000_073];

#[test]
fn same_plan_gives_the_same_run() {
    let plan = Plan::draw(1);
    let [first, second] = [plan.run(), plan.run()];
    let histories = |run: &run::Run| run.calls().map(|call| call.history()).collect::<Vec<_>>();
    assert_eq!(histories(&first), histories(&second));
}

#[test]
fn no_seed_breaks_a_rule_of_targets() {
    let (first, seeds) = (env_or("CAIRN_TARGETS_FIRST", 1), env_or("CAIRN_TARGETS_SEEDS", SEEDS));
    let (mut failed, mut applied) = (Vec::new(), Vec::new());
    let rare = RARE.into_iter().filter(|_| (first, seeds) == (1, SEEDS));
    for seed in crate::shapes::seeds(first, seeds).into_iter().chain(rare) {
        let plan = Plan::draw(seed);
        let run = plan.run();
        if env_or("CAIRN_TARGETS_TRACE", false) {
            run.print();
        }
        let mut findings = rules::check(&plan, &run);
        applied.extend(findings.iter().map(|finding| finding.rule));
        failed.extend(findings.iter().any(|finding| !finding.holds).then_some(seed));
        findings.retain(|finding| !finding.holds || env_or("CAIRN_TARGETS_FIGURES", false));
        for finding in &findings {
            let (rule, client, verdict) = (
                finding.rule,
                finding.client,
                if finding.holds { "holds" } else { "BROKEN" },
            );
            println!(
                "seed {seed}: {rule:?} {verdict} for client {client}: {}",
                finding.figures
            );
        }
        if !findings.is_empty() {
            println!("{plan}");
        }
    }
    let applied = Rule::ALL.map(|rule| (rule, applied.iter().filter(|other| **other == rule).count()));
    println!("clients to which each rule applied: {applied:?}");
    assert!(
        failed.is_empty(),
        "repeat one of {failed:?} with CAIRN_TARGETS_FIRST=<seed> CAIRN_TARGETS_SEEDS=1"
    );
    assert!(
        seeds < SEEDS || applied.iter().all(|(_, clients)| *clients > 0),
        "a rule never applied"
    );
}
