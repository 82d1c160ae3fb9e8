//! Latency targets harm nobody who ranks before them: fixed cases, and random fleets, classes, targets and clients.
//!
//! The checks see only what clients see. Variables select the [`seeds`].
//! `CAIRN_TARGETS_FIGURES=true` also prints the rules that hold, and `CAIRN_TARGETS_TRACE=true` prints all calls and the learned speeds.

mod adapters;
mod classes;

mod costs;
mod pauses;
mod plan;
mod rules;

mod stage;

use cairn_testkit::env_or;

use plan::Plan;
use rules::Rule;

use crate::scenario::shapes::with_shapes;
use crate::scenario::{Run, are_known_faults, seeds};

const SEEDS: u64 = 60;
/// Seeds that have to break one rule, by a limit that `docs/targets.md` names.
const KNOWN_FAULTS: [(u64, Rule); 1] = [(292, Rule::LowerTargets)];
/// Further seeds of a short run: long prompts that wait for the slack of their own class, and a pipeline whose first probe is close.
const RARE: [u64; 3] = [152, 381, 1_000_073];

#[test]
fn same_plan_gives_the_same_run() {
    let plan = Plan::draw(1);
    let [first, second] = [plan.run(), plan.run()];
    let histories = |run: &Run| run.calls().map(|call| call.history()).collect::<Vec<_>>();
    assert_eq!(histories(&first), histories(&second));
}

#[test]
fn no_seed_breaks_a_rule_of_targets() {
    let seeds = seeds("TARGETS", 1..1 + SEEDS, &RARE, with_shapes);
    let (mut failed, mut applied) = (Vec::new(), Vec::new());
    for &seed in &seeds {
        let plan = Plan::draw(seed);
        let run = plan.run();
        if env_or("CAIRN_TARGETS_TRACE", false) {
            run.print();
        }
        let mut findings = rules::check(&plan, &run);
        applied.extend(findings.iter().map(|finding| finding.rule));
        let broken = findings.iter().filter(|finding| !finding.holds);
        failed.extend((!are_known_faults(broken.map(|finding| finding.rule), seed, &KNOWN_FAULTS)).then_some(seed));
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
        "repeat some of {failed:?} with CAIRN_TARGETS_ONLY=<seeds>"
    );
    assert!(
        seeds.len() < SEEDS as usize || applied.iter().all(|(_, clients)| *clients > 0),
        "a rule never applied"
    );
}
