//! Random fleets, queue settings and clients: the queue keeps its order, and no client can starve another.
//!
//! The checks see what clients, engines and operators see. Variables select the [seeds](crate::scenario::seeds), and `CAIRN_QUEUE_TRACE=true` prints all calls.
#![expect(clippy::print_stdout, reason = "the trace is for whoever repeats a seed")]

mod accounts;
mod cases;

mod draw;
mod findings;
mod light;
mod loans;

mod order;
mod plan;
mod refusals;
mod routers;
mod shares;
mod situations;
mod waits;

use cairn_testkit::env_or;

use crate::scenario::{Gate, Operator, seeds_with_shapes};
use crate::world::{World, seconds};

use findings::{Findings, Rule};
use light::Conditions;

use order::Order;
use plan::Plan;
use shares::Shares;
use waits::Waits;

/// A search with at least this number of seeds also checks that the rules apply.
const SEEDS: u64 = 20;

/// Runs a plan, and shows `look` the world after the arrivals and after each tick.
fn run(plan: &Plan, policy: &'static str, look: impl FnMut(&mut World, &Operator<'_>)) -> World {
    let mut scenario = plan.scenario.clone();
    scenario.settings.policy = crate::world::policy(policy);
    scenario.run(look)
}

/// Runs a plan and its twin under `least-requests`, and reports all rules to the gate. `look` sees the first run.
fn check(plan: &Plan, gate: &mut Gate, mut look: impl FnMut(&World)) {
    let (mut findings, mut waits, mut order) = (Findings::default(), Waits::default(), Order::default());
    let (mut shares, mut conditions) = (Shares::default(), [Conditions::default(), Conditions::default()]);
    let mut world = run(plan, "kv", |world, operator| {
        look(world);
        conditions[0].look(plan, world);
        waits.look(plan, world, &mut findings);
        check_speeds(world, &mut findings);
        let decided = std::mem::take(&mut world.decided);
        for (at, id) in decided.iter().enumerate() {
            let call = &world.calls[*id];
            waits.on_decided(plan, call);
            shares.look(world, call);
            order.look(plan, world, &waits, call);
            refusals::check(plan, world, &waits, operator, &decided[at..], &mut findings);
        }
    });
    let baseline = run(plan, "least-requests", |world, _| conditions[1].look(plan, world));
    light::check(
        plan,
        (&world, &conditions[0]),
        (&baseline, &conditions[1]),
        &mut findings,
    );
    if plan.flushes {
        world.routers[0].flush_queue();
    }
    let settles = world.settles_within(seconds(7_200));
    findings.check(Rule::AllEnd, world.now, settles, || {
        format!("{} calls are open", world.open.len())
    });
    findings.check(
        Rule::NoSpin,
        world.spun.unwrap_or_default(),
        world.spun.is_none(),
        || "a router examines its requests without end".to_owned(),
    );
    if env_or("CAIRN_QUEUE_TRACE", false) {
        println!("{}", plan.scenario);
        for (policy, world) in [("kv", &world), ("least-requests", &baseline)] {
            (world.calls.iter()).for_each(|call| println!("{policy}: {call}: {}", call.history()));
        }
    }
    order.check(plan, &world, &mut findings);
    shares.check(plan, &world, &waits, &mut findings);
    let seed = plan.settings.seed;
    for finding in findings.violations().chain(findings.near_misses()) {
        println!("seed {seed}: {finding}");
    }
    if findings.violations().next().is_some() {
        println!("{}", plan.scenario);
    }
    findings.report(seed, gate);
}

/// All groups are equally fast, however much their ranks wait for each other.
fn check_speeds(world: &World, findings: &mut Findings) {
    if !world.is_due(seconds(1)) {
        return;
    }
    for rank in world.engines.iter().filter(|rank| rank.facts.lockstep) {
        for router in &world.routers {
            let slowdown = router.status(world.now).condition(rank.facts.worker).slowdown;
            findings.check(Rule::NotSlow, world.now, slowdown.is_none(), || {
                format!("{:?} is called slow: {slowdown:?}", rank.facts.worker)
            });
        }
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn same_seed_gives_the_same_run() {
    for seed in 1..=3 {
        let calls = || {
            let mut plan = Plan::draw(seed);
            plan.scenario.duration = seconds(80);
            run(&plan, "kv", |_, _| {})
                .calls
                .into_iter()
                .map(|call| (call.arrived, call.sent, call.ended))
        };
        assert!(calls().eq(calls()), "seed {seed}");
    }
}

/// In the first seed, a job's only engine with its adapter isn't lent. In the second, a job with a deadline has no lent engine. In the
/// third, requests with an SLO pass a job of their own class. In the fourth, a job begins while a router has no request of its trickle.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn jobs_keep_the_rules_while_loans_change() {
    let mut gate = Gate::default();
    for seed in [103_346, 102_991, 799_993, 859_232] {
        check(&Plan::draw(seed), &mut gate, |_| {});
    }
    gate.assert_passes();
}

/// In the first seed, a hot prefix's group is idle, and a copy on the other group would wait for slack. In the second, a prefix is
/// evicted right after its request has arrived, and in the third right before. In the fourth, a higher class waits for its prefix, while an
/// idle engine has an unfinished probe.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn requests_wait_only_for_a_prefix_that_is_cached() {
    let mut gate = Gate::default();
    for seed in [1_179_578, 897_628, 1_172_001, 859_842] {
        check(&Plan::draw(seed), &mut gate, |_| {});
    }
    gate.assert_passes();
}

/// A prompt without a TTFT SLO waits for a DP group's prefills to end, and a longer one with a shorter response passes it.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn wait_for_other_ranks_breaks_no_order() {
    let mut gate = Gate::default();
    check(&Plan::draw(1_052_608), &mut gate, |_| {});
    gate.assert_passes();
}

/// In the first seed, only an engine that was stalled before its restart has a job's adapter. In the second, the engine is computing
/// the prefix of the passing prompt, so that only this prompt fits into its memory.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_takes_an_engine_that_a_higher_class_cannot_use() {
    let mut gate = Gate::default();
    for seed in [405_318, 405_745] {
        check(&Plan::draw(seed), &mut gate, |_| {});
    }
    gate.assert_passes();
}

/// A large prompt has reserved an engine's memory. Of two equally long prompts, only that with the short response may pass it.
#[test]
fn short_response_of_a_lower_class_takes_the_memory_that_is_left_over() {
    let mut gate = Gate::default();
    check(&Plan::draw(552_784), &mut gate, |_| {});
    gate.assert_passes();
}

#[test]
fn no_seed_breaks_a_rule_of_the_queue() {
    let mut gate = Gate::of_search("QUEUE");
    let mut tried = 0;
    for seed in seeds_with_shapes("QUEUE", 1..4) {
        tried += 1;
        check(&Plan::draw(seed), &mut gate, |_| {});
    }
    gate.assert_passes();
    if tried >= SEEDS {
        gate.assert_applied(&Rule::ALL);
    }
}
