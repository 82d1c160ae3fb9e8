//! Random fleets, queue settings and clients: the queue keeps its order, and no client can starve another.
//!
//! The checks see what clients, engines and operators see. `CAIRN_QUEUE_FIRST` and `CAIRN_QUEUE_SEEDS` select the seeds, and
//! `CAIRN_QUEUE_TRACE=true` prints all calls.
#![expect(clippy::print_stdout, reason = "the trace is for whoever repeats a seed")]

mod clients;
mod draw;
mod findings;
mod operator;
mod order;
mod plan;
mod refusals;
mod shares;
mod waits;

use cairn_testkit::env_or;

use crate::world::{Settings, World, seconds};
use clients::Clients;
use findings::{Findings, Rule};
use operator::Operator;
use order::Order;
use plan::{DURATION, Plan};
use waits::Waits;

const SEEDS: u64 = 100;

/// Runs a plan, and shows `look` the world after the arrivals and after each tick.
fn run(plan: &Plan, policy: &'static str, mut look: impl FnMut(&mut World, &Operator)) -> World {
    let mut world = World::new(&Settings {
        policy: crate::world::policy(policy),
        ..plan.settings.clone()
    });
    let (mut operator, mut clients) = (Operator::new(plan, &mut world), Clients::new(plan));
    while world.now < DURATION {
        operator.act(&mut world);
        clients.act(&mut world);
        look(&mut world, &operator);
        world.tick();
        look(&mut world, &operator);
    }
    world
}

fn check(plan: &Plan) -> Findings {
    let (mut findings, mut waits, mut order) = (Findings::default(), Waits::default(), Order::default());
    let mut world = run(plan, "kv", |world, operator| {
        waits.look(plan, world, &mut findings);
        for id in std::mem::take(&mut world.decided) {
            order.look(plan, world, &waits, &world.calls[id]);
            refusals::check(plan, world, &waits, operator, &world.calls[id], &mut findings);
        }
    });
    let baseline = run(plan, "least-requests", |_, _| {});
    shares::check_light_clients(plan, &world, &baseline, &mut findings);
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
        world
            .calls
            .iter()
            .for_each(|call| println!("{call}: {}", call.history()));
    }
    order.check(&world, &mut findings);
    shares::check_tenants(plan, &world, &waits, &mut findings);
    findings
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
    let (first, seeds) = (env_or("CAIRN_QUEUE_FIRST", 1), env_or("CAIRN_QUEUE_SEEDS", SEEDS));
    let (mut failed, mut applied) = (Vec::new(), Vec::new());
    for seed in first..first + seeds {
        let plan = Plan::draw(seed);
        let findings = check(&plan);
        for violation in findings.violations() {
            println!("seed {seed}: {violation}");
        }
        if findings.broken().next().is_some() {
            println!("{plan}");
            failed.push(seed);
        }
        applied.extend(findings.applied());
    }
    let applied = Rule::ALL.map(|rule| (rule, applied.iter().filter(|other| **other == rule).count()));
    println!("seeds in which each rule applied: {applied:?}");
    assert!(
        failed.is_empty(),
        "repeat one of {failed:?} with CAIRN_QUEUE_FIRST=<seed> CAIRN_QUEUE_SEEDS=1"
    );
    assert!(
        seeds < SEEDS || applied.iter().all(|(_, seeds)| *seeds > 0),
        "a rule never applied"
    );
}
