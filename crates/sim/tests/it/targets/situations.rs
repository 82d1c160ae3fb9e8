//! Situations that few random worlds have. Each test asserts that its situation occurs, and checks all rules of targets.

use cairn_routing::Micros;

use super::plan::{Kind, Plan};
use super::rules::Rule;
use super::stage::claim;
use crate::scenario::shapes::Shape;
use crate::scenario::{Gate, Holds, Run};
use crate::world::Call;

/// `rule` is the rule that the situation is about.
#[track_caller]
fn assert_rules_hold(plans: impl Iterator<Item = Plan>, rule: Rule, has_occurred: impl Fn(&Run) -> bool) {
    let mut gate = Gate::default();
    for plan in plans {
        let run = super::check(&plan, Holds::Mostly, &mut gate);
        gate.record_situation(plan.seed, has_occurred(&run));
    }
    gate.assert_passes();
    gate.assert_applied(&[rule]);
}

fn has_waited(call: &Call) -> bool {
    call.sent
        .is_some_and(|(sent, _)| sent.since(call.arrived) > Micros::from_ms(500))
}

#[test]
fn long_prompts_wait_for_the_slack_of_their_own_class() {
    let high = claim(10, [10_000, 45]);
    let clients = [
        (Kind::Turns, high),
        (Kind::Readers, high),
        (Kind::Streams, claim(5, [0, 75])),
    ];
    let plans = (0..3).map(|seed| Plan::with_clients(seed, 1, 1e-4, Shape::PLAIN, &clients));
    assert_rules_hold(plans, Rule::LowerTargets, |run| {
        run.of(0).calls.into_iter().any(has_waited)
    });
}

/// Two stages and prompts of unequal lengths give a probe its smallest gain. Some seeds lose throughput, so the median needs more.
/// The worst of these 11 runs loses 12 %. `CAIRN_TARGETS_FIGURES=true` prints the tokens.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn documents_queue_for_short_pipelines() {
    let clients = [(Kind::Stream, claim(10, [0, 0])), (Kind::Documents, claim(0, [0, 0]))];
    let shape = Shape {
        stages: 2,
        ..Shape::PLAIN
    };
    let plans = (0..11).map(|seed| Plan::with_clients(seed, 2, 2e-4, shape, &clients));
    assert_rules_hold(plans, Rule::Depth, |run| run.of(1).calls.into_iter().any(has_waited));
}

#[test]
fn long_prompts_choose_between_a_busy_and_an_idle_group() {
    let clients = [Kind::Stream, Kind::Prompts].map(|kind| (kind, claim(0, [10_000, 45])));
    let shape = Shape {
        ranks: 2,
        experts: 0.1,
        ..Shape::PLAIN
    };
    let plans = (0..3).map(|seed| Plan::with_clients(seed, 2, 2e-4, shape, &clients));
    assert_rules_hold(plans, Rule::GroupPause, |run| {
        (0..2).all(|client| run.of(client).served() > 10)
    });
}
