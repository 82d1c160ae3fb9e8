//! Latency targets harm nobody who ranks before them: fixed cases, and random fleets, classes, targets and clients.
//!
//! The checks see only what clients see. Variables select the [seeds](crate::scenario::seeds).
//! `CAIRN_TARGETS_FIGURES=true` also prints the rules that hold, and `CAIRN_TARGETS_TRACE=true` prints all calls and the learned speeds.

mod adapters;
mod classes;

mod costs;
mod pauses;
mod plan;
mod rules;
mod situations;
mod slots;
mod stage;

use cairn_testkit::env_or;

use plan::Plan;
use rules::Rule;

use crate::scenario::{Gate, Holds, Run, seeds_with_shapes};

/// A search with at least this number of seeds also checks that the rules apply.
const SEEDS: u64 = 15;

/// Runs a plan and its twins, and reports all rules to the gate. Returns the plan's own run.
#[expect(clippy::print_stdout, reason = "the results are for whoever repeats a seed")]
fn check(plan: &Plan, holds: Holds, gate: &mut Gate) -> Run {
    let (seed, run) = (plan.seed, plan.run());
    if env_or("CAIRN_TARGETS_TRACE", false) {
        run.print();
    }
    let mut findings = rules::check(plan, &run);
    for finding in &findings {
        gate.record(seed, finding.rule, holds, finding.holds);
    }
    findings.retain(|finding| !finding.holds || env_or("CAIRN_TARGETS_FIGURES", false));
    for finding in &findings {
        let (rule, client, figures) = (finding.rule, finding.client, &finding.figures);
        let verdict = if finding.holds { "holds" } else { "BROKEN" };
        println!("seed {seed}: {rule:?} {verdict} for client {client}: {figures}");
    }
    if !findings.is_empty() {
        println!("{plan}");
    }
    run
}

#[test]
fn same_plan_gives_the_same_run() {
    let plan = Plan::draw(1);
    let [first, second] = [plan.run(), plan.run()];
    let histories = |run: &Run| run.calls().map(|call| call.history()).collect::<Vec<_>>();
    assert_eq!(histories(&first), histories(&second));
}

#[test]
fn no_seed_breaks_a_rule_of_targets() {
    let mut gate = Gate::of_search("TARGETS");
    let mut tried = 0;
    for seed in seeds_with_shapes("TARGETS", 1..4) {
        tried += 1;
        check(&Plan::draw(seed), Holds::ExceptForOutliers, &mut gate);
    }
    gate.assert_passes();
    if tried >= SEEDS {
        // Few seeds have DP groups or pipelines, so `situations` asserts that the other two rules apply.
        gate.assert_applied(&[
            Rule::LowerTargets,
            Rule::Pace,
            Rule::RareClass,
            Rule::Refusals,
            Rule::Peak,
        ]);
    }
}
