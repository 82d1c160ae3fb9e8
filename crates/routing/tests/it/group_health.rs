//! Ranks in lockstep wait for each other and die together, so health and quarantine count groups.

use cairn_index::WorkerId;
use cairn_routing::{
    AttemptResult, BreakerState, Counters, Failure, Fingerprint, Inquiry, Probed, RequestFacts, ResponseEvent, Reuse,
    Routing, Setting, Task, Ticket, TimeLimits, WorkerEvent, WorkerFacts,
};

use crate::fixtures::{Drive, POOL, core, keep, ms, request, whole};

const NONE: fn(WorkerId) -> Reuse = |_| Reuse::default();
const REQUEST: Fingerprint = Fingerprint(7);

/// One engine for each rank count in `sizes`. Workers are numbered in this order.
fn engines(sizes: &[u32], lockstep: bool) -> Routing {
    let ranks = (100..)
        .zip(sizes)
        .flat_map(|(engine, size)| (0..*size).map(move |_| engine));
    let facts = |(worker, engine)| WorkerFacts {
        engine,
        lockstep,
        ..WorkerFacts::new(WorkerId(worker), POOL)
    };
    core(1, &(0..).zip(ranks).map(facts).collect::<Vec<_>>())
}

fn send_to(routing: &mut Routing, at_ms: u64, worker: u32, tokens: u32) -> Ticket {
    let excluded: Vec<WorkerId> = (0..32).filter(|other| *other != worker).map(WorkerId).collect();
    let request = RequestFacts {
        excluded: &excluded,
        fingerprint: REQUEST,
        ..request(tokens)
    };
    routing.send(ms(at_ms), &request, &NONE).1
}

/// Lets routing look at its workers. Returns those that it wants probed.
fn look(routing: &mut Routing, at_ms: u64) -> Vec<u32> {
    let mut probed = Vec::new();
    while let Some(task) = routing.poll(ms(at_ms)) {
        if let Task::Inquire(due) = task {
            probed.extend(due.iter().filter(|(_, how)| *how == Inquiry::Probe).map(|(id, _)| id.0));
        }
    }
    probed
}

fn die(routing: &mut Routing, at_ms: u64, worker: u32, ticket: Ticket) {
    routing.end(ms(at_ms), ticket, AttemptResult::Failed(Failure::Broken));
    routing.change(WorkerId(worker), |facts| facts.healthy = false);
}

fn is_refused(routing: &Routing, at_ms: u64) -> bool {
    routing.status(ms(at_ms)).quarantined(REQUEST).is_some()
}

#[test]
fn sibling_that_dies_later_is_the_same_death() {
    // The retry is sent before the death is known, and the client's repetition long after it.
    for sent_ms in [1_001, 10_000] {
        let mut routing = engines(&[4, 4], true);
        let first = send_to(&mut routing, 0, 0, 100);
        die(&mut routing, 1_000, 0, first);
        let early = (sent_ms < 1_100).then(|| send_to(&mut routing, sent_ms, 1, 100));
        look(&mut routing, 1_100);
        let second = early.unwrap_or_else(|| send_to(&mut routing, sent_ms, 1, 100));
        die(&mut routing, 30_000, 1, second);
        look(&mut routing, 30_100);
        assert!(!is_refused(&routing, 30_100), "sent at {sent_ms} ms");
    }
}

#[test]
fn request_that_kills_two_groups_or_one_twice_is_refused() {
    for next in [1, 4] {
        let mut routing = engines(&[4, 4], true);
        let first = send_to(&mut routing, 0, 0, 100);
        die(&mut routing, 1_000, 0, first);
        for (at_ms, healthy) in [(1_100, false), (20_000, true)] {
            (0..4).for_each(|rank| routing.change(WorkerId(rank), |facts| facts.healthy = healthy));
            look(&mut routing, at_ms);
        }
        let second = send_to(&mut routing, 21_000, next, 100);
        die(&mut routing, 22_000, next, second);
        look(&mut routing, 22_100);
        assert!(is_refused(&routing, 22_100), "then on worker {next}");
    }
}

#[test]
fn quarantine_is_no_longer_for_a_caller_that_read_the_clock_before_the_death() {
    for (limit_ms, rest) in [(0, None), (5_000, Some(ms(5_000)))] {
        let mut routing = engines(&[1, 1], false);
        let limits = TimeLimits {
            quarantine: ms(limit_ms),
            ..TimeLimits::default()
        };
        routing.configure(Setting::TimeLimits(limits)).unwrap();
        for (worker, ticket) in [0, 1].map(|worker| (worker, send_to(&mut routing, 0, worker, 100))) {
            die(&mut routing, 1_000, worker, ticket);
        }
        look(&mut routing, 1_100);
        assert_eq!(routing.status(ms(1_099)).quarantined(REQUEST), rest);
    }
}

#[test]
fn siblings_of_a_dead_rank_are_avoided_until_they_answer() {
    let used = |routing: &mut Routing, at_ms| {
        let mut all: Vec<u32> = (0..12)
            .map(|_| whole(&routing.send_and_cancel(ms(at_ms), &request(100), &NONE)).0)
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    };
    let mut routing = engines(&[3, 1], true);
    routing.change(WorkerId(0), |facts| facts.healthy = false);
    assert_eq!(look(&mut routing, 60_000), [1, 2]);
    assert_eq!(used(&mut routing, 60_001), [3]);
    // A group with fault tolerance goes on.
    routing.handle_worker(ms(60_100), WorkerId(1), WorkerEvent::Probed(Probed::Served));
    let is_avoided = |worker| {
        routing
            .status(ms(60_101))
            .condition(WorkerId(worker))
            .has_failed_sibling
    };
    assert_eq!([1, 2].map(is_avoided), [false, true]);

    let mut independent = engines(&[3, 1], false);
    independent.change(WorkerId(0), |facts| facts.healthy = false);
    assert!(look(&mut independent, 60_000).is_empty());
    assert_eq!(used(&mut independent, 60_001), [1, 2, 3]);
}

#[test]
fn wait_for_the_prefill_of_a_sibling_is_no_stall() {
    // The sibling's counters show each chunk of its prompt, nothing before its end, or that it has hung too.
    for (lockstep, prompt, chunk, is_stalled) in [
        (true, 100, 2_048, false),
        (true, 1_000_000, 0, false),
        (true, 100, 0, true),
        (false, 100, 2_048, true),
    ] {
        let mut routing = engines(&[2], lockstep);
        let mut response = send_to(&mut routing, 0, 0, 100);
        routing.handle_response(ms(1), &mut response, ResponseEvent::FirstToken);
        keep(send_to(&mut routing, 2, 1, prompt));
        for n in 1..=20 {
            for (worker, tokens) in [(0, 1), (1, chunk * n)] {
                let counters = Counters { tokens, kv_usage: 0.0 };
                let event = WorkerEvent::Counters { counters, age: ms(0) };
                routing.handle_worker(ms(500 * n), WorkerId(worker), event);
            }
            look(&mut routing, 500 * n);
        }
        let stalled = routing.status(ms(10_000)).condition(WorkerId(0)).stalled;
        assert_eq!(stalled.is_some(), is_stalled, "{lockstep}, {prompt}, {chunk}");
    }
}

#[test]
fn larger_step_may_be_silent_for_longer() {
    let stalled_after_s = |step_tokens| {
        let mut routing = engines(&[1], false);
        routing.change(WorkerId(0), |facts| facts.step_tokens = step_tokens);
        for _ in 0..40 {
            keep(send_to(&mut routing, 0, 0, 1_000));
        }
        let is_stalled = |second: &u64| {
            let counters = Counters {
                tokens: 1,
                kv_usage: 0.0,
            };
            let event = WorkerEvent::Counters { counters, age: ms(0) };
            routing.handle_worker(ms(1_000 * second), WorkerId(0), event);
            look(&mut routing, 1_000 * second);
            routing
                .status(ms(1_000 * second))
                .condition(WorkerId(0))
                .stalled
                .is_some()
        };
        (1..100).find(is_stalled).unwrap()
    };
    let [unknown, small, usual, large] = [0, 512, 8_192, 16_384].map(stalled_after_s);
    assert_eq!([unknown, small], [usual; 2]);
    assert!(large.abs_diff(2 * usual) <= 2, "{usual}, {large}");
}

#[test]
fn rank_that_hangs_alone_is_stalled_although_its_sibling_gets_prompts() {
    let mut routing = engines(&[2], true);
    keep(send_to(&mut routing, 0, 0, 100));
    let mut prompt = None;
    for n in 1..=40 {
        for (worker, tokens) in [(0, 1), (1, 10 * n)] {
            let counters = Counters { tokens, kv_usage: 0.0 };
            let event = WorkerEvent::Counters { counters, age: ms(0) };
            routing.handle_worker(ms(250 * n), WorkerId(worker), event);
        }
        // The sibling computes a prompt for a quarter of each second.
        if let Some(mut ticket) = prompt.take() {
            routing.handle_response(ms(250 * n), &mut ticket, ResponseEvent::FirstToken);
            keep(ticket);
        } else if n % 4 == 1 {
            prompt = Some(send_to(&mut routing, 250 * n, 1, 100));
        }
        look(&mut routing, 250 * n);
    }
    let is_stalled = |worker| routing.status(ms(10_000)).condition(WorkerId(worker)).stalled.is_some();
    assert_eq!([0, 1].map(is_stalled), [true, false]);
}

#[test]
fn large_group_is_ejected_as_one_engine() {
    let ejected = |sizes: &[u32], lockstep| {
        let mut routing = engines(sizes, lockstep);
        let mut open = 0;
        for worker in 0..6 {
            // Failures among successes are only a share of failures.
            for _ in 0..16 {
                let ticket = send_to(&mut routing, 0, worker, 100);
                routing.end(ms(0), ticket, AttemptResult::Done { cached_tokens: None });
            }
            for _ in 0..8 {
                let ticket = send_to(&mut routing, 0, worker, 100);
                routing.end(ms(0), ticket, AttemptResult::Failed(Failure::Unreachable));
                if routing.status(ms(0)).breaker(WorkerId(worker)) == Some(BreakerState::Open) {
                    open += 1;
                    break;
                }
                let ticket = send_to(&mut routing, 0, worker, 100);
                routing.end(ms(0), ticket, AttemptResult::Done { cached_tokens: None });
            }
        }
        open
    };
    assert_eq!(ejected(&[6, 2], true), 6);
    assert_eq!(ejected(&[6, 2], false), 4);
    assert_eq!(ejected(&[6], true), 3);
}

#[test]
fn one_large_group_does_not_discredit_health_checks() {
    let probed = |sizes: &[u32], lockstep| {
        let mut routing = engines(sizes, lockstep);
        (0..6).for_each(|rank| routing.change(WorkerId(rank), |facts| facts.fails_checks = true));
        look(&mut routing, 1_000).len()
    };
    assert_eq!(probed(&[6, 2], true), 0);
    assert_eq!(probed(&[6, 2], false), 6);
    assert_eq!(probed(&[3, 3, 2], true), 6);
}
