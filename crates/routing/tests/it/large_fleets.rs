//! Work under the router's lock grows at most in proportion to the fleet.

use cairn_index::{Role, WorkerId};
use cairn_routing::{
    AttemptResult, Micros, Plan, PolicyConfig, RequestFacts, ResponseEvent, Routing, Setting, WorkerEvent,
};
use cairn_testkit::instructions::{Counter, counting};

use crate::fixtures::{Drive, POOL, cold, core, keys, ms, request, workers};

/// Prefill and decode workers in turn. Half of each role have another block size, so half of all pairs are avoided.
fn split_pool(size: u32) -> Routing {
    let mut fleet = workers(size);
    for facts in &mut fleet {
        facts.role = [Role::Prefill, Role::Decode][facts.worker.0 as usize % 2];
        facts.engine_block_tokens = [16, 64][facts.worker.0 as usize / 2 % 2];
        facts.decode_serves_whole = false;
    }
    core(1, &fleet)
}

fn splittable<'a>() -> RequestFacts<'a> {
    RequestFacts {
        may_split: true,
        ..request(4_000)
    }
}

#[test]
fn record_has_only_the_pairs_that_were_compared() {
    for policy in PolicyConfig::NAMES {
        let mut routing = split_pool(200);
        let setting = Setting::PoolPolicy(POOL, Some(PolicyConfig::by_name(policy).unwrap()));
        routing.configure(setting).unwrap();
        for _ in 0..8 {
            let decision = routing.sent(ms(0), &splittable(), &cold).decision;
            let record = routing.status(ms(0)).record(&decision, &splittable());
            assert!(matches!(decision.plan, Plan::Split { .. }));
            assert!(record.avoided.len() <= 8 * 100, "{policy}: {}", record.avoided.len());
            assert_eq!(record.verify(), Ok(()), "{policy}");
        }
    }
}

/// A pool whose first two workers sleep. The others have had a request for every ten workers.
fn used_pool(size: u32) -> Routing {
    let mut routing = split_pool(size);
    for worker in [0, 1] {
        routing.change(WorkerId(worker), |facts| facts.asleep = true);
    }
    for number in 0..size / 10 {
        let prompt = keys(number.into(), 16);
        let facts = RequestFacts {
            keys: &prompt,
            ..splittable()
        };
        let mut ticket = routing.sent(ms(0), &facts, &cold).ticket;
        routing.handle_response(ms(0), &mut ticket, ResponseEvent::PrefillDone);
        routing.handle_response(ms(0), &mut ticket, ResponseEvent::FirstToken);
        routing.end(ms(0), ticket, AttemptResult::Done { cached_tokens: None });
    }
    routing
}

type Job = (&'static str, fn(&mut Routing, u32));

const JOBS: [Job; 6] = [
    ("record", |routing, _| {
        let decision = routing.choose(ms(1), &splittable(), &cold).unwrap();
        drop(routing.status(ms(1)).record(&decision, &splittable()));
    }),
    ("request that excludes most workers", |routing, size| {
        let excluded = Vec::from_iter((8..size).rev().map(WorkerId));
        let facts = RequestFacts {
            excluded: &excluded,
            ..splittable()
        };
        routing.choose(ms(1), &facts, &cold).unwrap();
    }),
    ("reports of sleeping workers", |routing, size| {
        for report in 0..size {
            routing.handle_worker(ms(1), WorkerId(report % 2), WorkerEvent::CacheLost);
        }
    }),
    ("demand", |routing, _| _ = routing.demand(ms(1), POOL)),
    ("frame", |routing, _| _ = routing.frame(ms(1))),
    ("inquiries", |routing, _| _ = routing.poll(Micros::from_ms(1_000))),
];

fn instructions(counter: &mut Counter, size: u32) -> [u64; JOBS.len()] {
    let mut routing = used_pool(size);
    JOBS.map(|(_, job)| counter.count(|| job(&mut routing, size)).1)
}

#[test]
#[ignore = "needs valgrind"]
fn work_is_linear_in_the_workers_needs_valgrind() {
    counting(|counter| {
        let small = instructions(counter, 100);
        let large = instructions(counter, 400);
        for (at, (name, _)) in JOBS.iter().enumerate() {
            assert!(large[at] < 6 * small[at], "{name}: {} and {}", small[at], large[at]);
        }
    });
}

#[test]
#[ignore = "needs valgrind"]
fn request_costs_little_more_in_a_large_pool_needs_valgrind() {
    counting(|counter| {
        for roles in [[Role::Both; 2], [Role::Prefill, Role::Decode]] {
            let [small, large] = [40, 2_000].map(|size| {
                let mut fleet = workers(size);
                for facts in &mut fleet {
                    facts.role = roles[facts.worker.0 as usize % 2];
                }
                let mut routing = core(1, &fleet);
                let no_hits: Vec<(WorkerId, cairn_routing::Reuse)> = Vec::new();
                let send = || (0..500).for_each(|_| _ = routing.send_and_cancel(ms(1), &splittable(), &no_hits));
                counter.count(send).1
            });
            assert!(large < 3 * small, "{roles:?}: {small} and {large}");
        }
    });
}
