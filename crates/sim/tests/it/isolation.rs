//! Random fleets, queue settings and clients: the queue keeps its order, and no client can starve another.
//!
//! The checks see what clients, engines and operators see. Variables select the [`seeds`], and `CAIRN_QUEUE_TRACE=true` prints all calls.
#![expect(clippy::print_stdout, reason = "the trace is for whoever repeats a seed")]

mod accounts;
mod cases;

mod draw;
mod findings;
mod light;

mod order;
mod plan;
mod refusals;
mod routers;
mod shares;
mod waits;

use cairn_testkit::env_or;

use crate::scenario::shapes::with_shapes;
use crate::scenario::{Operator, are_known_faults, seeds};
use crate::world::{World, seconds};

use findings::{Findings, Rule};
use light::Conditions;

use order::Order;
use plan::Plan;
use shares::Shares;
use waits::Waits;

const SEEDS: u64 = 100;
/// Seeds that have to break one rule, by a limit that `docs/groups.md` names.
const KNOWN_FAULTS: [(u64, Rule); 1] = [(1_000_202, Rule::NotSlow)];
/// Further seeds of a short run, with what is rare in them.
const RARE: [u64; 13] = [
    212,       // A later turn has lost its prefix, and the idle engine's cache is full of conversations.
    377,       // A higher class avoids a worker with a trial, and can't reserve another one.
    538,       // A light client's adapter is on few workers, and one of them has a trial.
    749,       // A light client's router has a short queue, and the others have long ones.
    789,       // A prefix is in flight.
    904,       // Equal prompts come before and after a change of the speeds.
    1_000_043, // The estimate of the fixed time falls between two arrivals.
    1_000_054, // A tenant floods a group with short streams.
    1_000_055, // One adapter fills the working set, and another engine is idle.
    1_000_058, // Short prompts wait until other ranks have computed long ones.
    1_000_111, // An engine has just evicted the prefix that a higher class waits for.
    1_000_160, // A group with few slots mostly gets requests without a stream.
    1_000_182, // Another router floods a group with short prompts.
];

/// Runs a plan, and shows `look` the world after the arrivals and after each tick.
fn run(plan: &Plan, policy: &'static str, look: impl FnMut(&mut World, &Operator<'_>)) -> World {
    let mut scenario = plan.scenario.clone();
    scenario.settings.policy = crate::world::policy(policy);
    scenario.run(look)
}

fn check(plan: &Plan) -> Findings {
    let (mut findings, mut waits, mut order) = (Findings::default(), Waits::default(), Order::default());
    let (mut shares, mut conditions) = (Shares::default(), [Conditions::default(), Conditions::default()]);
    let mut world = run(plan, "kv", |world, operator| {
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
    findings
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
fn same_seed_gives_the_same_run() {
    for seed in 1..=3 {
        let calls = || {
            run(&Plan::draw(seed), "kv", |_, _| {})
                .calls
                .into_iter()
                .map(|call| (call.arrived, call.sent, call.ended))
        };
        assert!(calls().eq(calls()), "seed {seed}");
    }
}

#[test]
fn no_seed_breaks_a_rule_of_the_queue() {
    let seeds = seeds("QUEUE", 1..1 + SEEDS, &RARE, with_shapes);
    let (mut failed, mut applied) = (Vec::new(), Vec::new());
    for &seed in &seeds {
        let plan = Plan::draw(seed);
        let findings = check(&plan);
        for finding in findings.violations().chain(findings.near_misses()) {
            println!("seed {seed}: {finding}");
        }
        if !are_known_faults(findings.broken(), seed, &KNOWN_FAULTS) {
            println!("{}", plan.scenario);
            failed.push(seed);
        }
        applied.extend(findings.applied());
    }
    let applied = Rule::ALL.map(|rule| (rule, applied.iter().filter(|other| **other == rule).count()));
    println!("seeds in which each rule applied: {applied:?}");
    assert!(
        failed.is_empty(),
        "repeat some of {failed:?} with CAIRN_QUEUE_ONLY=<seeds>"
    );
    assert!(
        seeds.len() < SEEDS as usize || applied.iter().all(|(_, seeds)| *seeds > 0),
        "a rule never applied"
    );
}
