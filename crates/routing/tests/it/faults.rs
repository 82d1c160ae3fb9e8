//! Faults: aborted requests, repeated registrations, missing reports and wrong predictions.
//!
//! INV numbers are invariants of docs/architecture.md.

use crate::fixtures;

use crate::fixtures::{Drive, POOL, core, keys, ms, request, whole, workers};
use cairn_index::{DegradedReason, Role, SyncState, WorkerId};
use cairn_routing::{
    AttemptResult, BreakerState, Failure, IneligibleReason, KeySource, LoadReport, Micros, RequestFacts, ResponseEvent,
    Reuse, Setting, ViewState, WorkerEvent, WorkerFacts,
};

const NONE: fn(WorkerId) -> Reuse = |_| Reuse::default();

#[test]
fn aborts_at_every_stage_leave_no_load() {
    let mut routing = core(1, &workers(4));
    let prompt = keys(1, 40);
    let mut queued = Vec::new();
    for i in 0..1_000u64 {
        let request = RequestFacts {
            keys: &prompt,
            ..request(700)
        };
        let (_, mut ticket) = routing.send(ms(i), &request, &NONE);
        match i % 5 {
            0 => routing.end(ms(i), ticket, AttemptResult::Cancelled),
            1 => {
                routing.handle_response(ms(i + 1), &mut ticket, ResponseEvent::FirstToken);
                routing.end(ms(i + 2), ticket, AttemptResult::Cancelled);
            }
            2 => queued.push(ticket),
            3 => {
                routing.handle_response(ms(i + 1), &mut ticket, ResponseEvent::FirstToken);
                routing.handle_response(ms(i + 2), &mut ticket, ResponseEvent::FirstToken);
                routing.end(ms(i + 2), ticket, AttemptResult::Failed(Failure::Unreachable));
                for w in 0..4 {
                    routing.register(ms(i), WorkerFacts::new(WorkerId(w), POOL));
                }
            }
            _ => routing.end(ms(i), ticket, AttemptResult::Done { cached_tokens: Some(0) }),
        }
    }
    assert_eq!(routing.status(Micros(0)).reservations(), 200);
    for ticket in queued {
        routing.end(ms(2_000), ticket, AttemptResult::Cancelled);
    }
    assert_eq!(routing.status(Micros(0)).reservations(), 0);
    for w in 0..4 {
        assert_eq!(routing.status(ms(2_000)).load(WorkerId(w)).in_flight(), 0);
    }
    assert_eq!(routing.status(Micros(0)).released_twice(), 0);
}

#[test]
fn health_changes_and_registrations_keep_the_load() {
    let mut routing = core(1, &workers(1));
    for _ in 0..20 {
        fixtures::keep(routing.send(ms(0), &request(100), &NONE).1);
    }
    for cycle in 1..=3 {
        routing.change(WorkerId(0), |f| f.healthy = false);
        routing.change(WorkerId(0), |f| f.healthy = true);
        routing.register(ms(cycle * 1_000), WorkerFacts::new(WorkerId(0), POOL));
        assert_eq!(routing.status(ms(cycle * 1_000)).load(WorkerId(0)).own.requests, 20);
    }
}

#[test]
fn expired_reports_never_make_load_negative() {
    // Reports and frames expire, but reservations don't, so no worker suddenly looks idle and gets all requests.
    let mut routing = core(1, &workers(4));
    let mut held = Vec::new();
    for _ in 0..20 {
        let (choice, ticket) = routing.send(ms(0), &request(100), &NONE);
        held.push((whole(&choice), ticket));
    }
    routing.handle_worker(
        ms(1),
        WorkerId(2),
        WorkerEvent::Load(LoadReport {
            running: 5,
            waiting: 0,
            kv_usage: 0.1,
            age: ms(0),
            generated_tokens: None,
        }),
    );
    for (worker, ticket) in held {
        routing.end(ms(60_000), ticket, AttemptResult::Cancelled);
        assert!(routing.status(ms(60_000)).load(worker).in_flight() < 20);
    }
    let mut share = [0u32; 4];
    for i in 0..100 {
        share[whole(&routing.send_and_cancel(ms(60_001 + i), &request(100), &NONE)).0 as usize] += 1;
    }
    assert_eq!(share, [25; 4]);
}

#[test]
fn absurd_report_makes_an_engine_look_busy() {
    let mut fleet = workers(2);
    fleet[0].capacity_tokens = u64::MAX;
    let mut routing = core(1, &fleet);
    let request = request(100);
    for _ in 0..3 {
        fixtures::keep(routing.send(ms(0), &request, &NONE).1);
    }
    let report = LoadReport {
        running: u32::MAX,
        waiting: u32::MAX,
        kv_usage: 1.0,
        age: ms(0),
        generated_tokens: None,
    };
    routing.handle_worker(ms(1), WorkerId(0), WorkerEvent::Load(report));
    assert!(routing.status(ms(1)).load(WorkerId(0)).in_flight() > 1_000_000);
    assert_eq!(whole(&routing.choose(ms(1), &request, &NONE).unwrap()), WorkerId(1));
}

#[test]
fn only_a_single_stale_report_is_penalized() {
    let mut routing = core(1, &workers(4));
    let report = LoadReport {
        running: 0,
        waiting: 0,
        kv_usage: 0.0,
        age: ms(0),
        generated_tokens: None,
    };
    for w in 0..4 {
        routing.handle_worker(ms(0), WorkerId(w), WorkerEvent::Load(report));
    }
    for w in 1..4 {
        routing.handle_worker(ms(10_000), WorkerId(w), WorkerEvent::Load(report));
    }
    for _ in 0..9 {
        let choice = routing.send_and_cancel(ms(10_001), &request(100), &NONE);
        assert_ne!(whole(&choice), WorkerId(0));
    }
    let mut share = [0u32; 4];
    for i in 0..40 {
        let (choice, ticket) = routing.send(ms(60_000 + i), &request(100), &NONE);
        fixtures::keep(ticket);
        share[whole(&choice).0 as usize] += 1;
    }
    assert_eq!(share, [10; 4]);
}

#[test]
fn worker_with_full_kv_cache_is_avoided() {
    // The engine's own KV usage counts, not only the router's requests.
    let mut fleet = workers(2);
    for facts in &mut fleet {
        facts.capacity_tokens = 100_000;
    }
    let mut routing = core(1, &fleet);
    for (w, kv_usage) in [(0, 0.995), (1, 0.4)] {
        routing.handle_worker(
            ms(0),
            WorkerId(w),
            WorkerEvent::Load(LoadReport {
                running: 10,
                waiting: 0,
                kv_usage,
                age: ms(0),
                generated_tokens: None,
            }),
        );
    }
    for _ in 0..5 {
        assert_eq!(
            whole(&routing.send_and_cancel(ms(1), &request(4_000), &NONE)),
            WorkerId(1)
        );
    }
}

#[test]
fn missing_cached_tokens_are_corrected_in_twenty_requests() {
    let mut routing = core(1, &workers(2));
    let reuse = |w: WorkerId| Reuse {
        gpu: if w.0 == 0 { 992 } else { 720 },
        ..Reuse::default()
    };
    let mut moved = None;
    for i in 0..40u64 {
        let now = ms(i * 5_000);
        let choice = routing.choose(now, &request(1_000), &reuse).unwrap();
        if whole(&choice) == WorkerId(1) {
            moved.get_or_insert(i);
            continue;
        }
        let mut ticket = routing.send(now, &request(1_000), &reuse).1;
        assert_eq!(ticket.predicted(), 992);
        routing.handle_response(now.plus(ms(30)), &mut ticket, ResponseEvent::FirstToken);
        routing.end(
            now.plus(ms(40)),
            ticket,
            AttemptResult::Done {
                cached_tokens: Some(400),
            },
        );
    }
    assert!(moved.is_some_and(|i| i <= 20), "{moved:?}");
    let error = routing.status(Micros(0)).prediction_error(WorkerId(0)).unwrap();
    assert!(error.over_tokens > 0 && error.compared > 0);
}

#[test]
fn faults_open_the_breaker_and_backpressure_pauses() {
    let mut routing = core(1, &workers(2));
    let only_first = RequestFacts {
        excluded: &[WorkerId(1)],
        ..request(100)
    };
    for i in 0..3 {
        let (_, ticket) = routing.send(ms(i), &only_first, &NONE);
        routing.end(ms(i), ticket, AttemptResult::Failed(Failure::Unreachable));
    }
    assert_eq!(routing.status(ms(3)).breaker(WorkerId(0)), Some(BreakerState::Open));
    for i in 0..10 {
        assert_eq!(
            whole(&routing.send_and_cancel(ms(10 + i), &request(100), &NONE)),
            WorkerId(1)
        );
    }
    assert_eq!(
        routing.choose(ms(20), &request(100), &NONE).unwrap().candidates()[0].ineligible_reason,
        Some(IneligibleReason::BreakerOpen)
    );
    let only_second = RequestFacts {
        excluded: &[WorkerId(0)],
        ..request(100)
    };
    let (_, ticket) = routing.send(ms(5_000), &only_second, &NONE);
    routing.end(
        ms(5_000),
        ticket,
        AttemptResult::Failed(Failure::Overloaded { after: Some(ms(2_000)) }),
    );
    assert_eq!(
        routing.status(ms(6_999)).breaker(WorkerId(1)),
        Some(BreakerState::Paused)
    );
    assert_eq!(
        routing.status(ms(7_000)).breaker(WorkerId(1)),
        Some(BreakerState::Closed)
    );
}

#[test]
fn removed_worker_leaves_no_load_or_prefixes() {
    // INV-06, INV-13
    let mut routing = core(1, &workers(2));
    let prompt = keys(4, 100);
    let facts = RequestFacts {
        keys: &prompt,
        ..request(1_610)
    };
    let (choice, ticket) = routing.send(ms(0), &facts, &NONE);
    let removed = whole(&choice);
    routing.handle_worker(ms(1), removed, WorkerEvent::Removed);
    assert_eq!(routing.status(ms(1)).load(removed).in_flight(), 0);
    routing.register(ms(10_000), WorkerFacts::new(WorkerId(9), POOL));
    routing.end(ms(10_001), ticket, AttemptResult::Done { cached_tokens: Some(0) });
    assert_eq!(routing.status(ms(10_001)).load(WorkerId(9)).in_flight(), 0);
    assert_eq!(routing.status(Micros(0)).reservations(), 0);
    let next = routing.choose(ms(10_002), &facts, &NONE).unwrap();
    assert_eq!(next.speculative_tokens, 0);
}

#[test]
fn cache_is_estimated_without_events_or_view() {
    for (sync_state, view) in [
        (SyncState::Degraded(DegradedReason::NoEvents), ViewState::Current),
        (SyncState::Degraded(DegradedReason::Silent), ViewState::Current),
        (SyncState::Exact, ViewState::Absent),
    ] {
        let mut fleet = workers(4);
        for facts in &mut fleet {
            facts.sync_state = sync_state;
        }
        let mut routing = core(1, &fleet);
        routing.configure(Setting::View(view)).unwrap();
        let prompt = keys(4, 100);
        let facts = RequestFacts {
            keys: &prompt,
            ..request(1_610)
        };
        let (first, mut ticket) = routing.send(ms(0), &facts, &NONE);
        routing.handle_response(ms(200), &mut ticket, ResponseEvent::FirstToken);
        routing.end(ms(300), ticket, AttemptResult::Done { cached_tokens: Some(0) });
        for i in 1..20 {
            let again = routing.choose(ms(i * 20_000), &facts, &NONE).unwrap();
            assert_eq!(again.plan, first.plan);
            assert_eq!(again.predicted.gpu, 96 * 16);
        }
    }
}

#[test]
fn equal_text_finds_its_cache_without_tokenizer() {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let mut routing = core(1, &workers(4));
    let place = |routing: &mut cairn_routing::Routing, now: Micros, text: &str| {
        let key = |blocks| cairn_blocks::BlockKey(hasher.hash_one(&text.as_bytes()[..blocks * 64]));
        let keys: Vec<_> = (1..=text.len() / 64).map(key).collect();
        let tokens = (text.len() / 4) as u32;
        let facts = RequestFacts {
            keys: &keys,
            key_source: KeySource::Text,
            ..request(tokens)
        };
        let (choice, mut ticket) = routing.send(now, &facts, &NONE);
        routing.handle_response(now.plus(ms(100)), &mut ticket, ResponseEvent::FirstToken);
        routing.end(now.plus(ms(200)), ticket, AttemptResult::Done { cached_tokens: None });
        (whole(&choice), choice.predicted.gpu)
    };
    let system = "you are a helpful assistant who answers in verse; ".repeat(80);
    let (home, nothing) = place(&mut routing, ms(0), &format!("{system}first"));
    assert_eq!(nothing, 0);
    for i in 1..10 {
        let (there, reused) = place(&mut routing, ms(i * 1_000), &format!("{system}question {i}"));
        assert_eq!(there, home);
        assert!(reused >= 800, "{reused}");
    }
}

#[test]
fn assumed_first_token_ends_prefill_without_learning() {
    let mut routing = core(1, &workers(1));
    let before = routing.status(Micros(0)).speeds(WorkerId(0)).unwrap();
    let (choice, mut ticket) = routing.send(ms(0), &request(4_000), &NONE);
    let due = Micros(0).plus(choice.terms.ttft());
    routing.handle_response(due, &mut ticket, ResponseEvent::FirstTokenDue);
    let load = routing.status(due).load(WorkerId(0));
    assert_eq!(
        (load.own.requests, load.own.waiting, load.own.prefill_work.0),
        (1, 0, 0)
    );
    assert!(load.own.decode_tokens > 0);
    routing.handle_response(due.plus(ms(9_000)), &mut ticket, ResponseEvent::FirstToken);
    assert_eq!(
        routing.status(Micros(0)).speeds(WorkerId(0)).unwrap(),
        before,
        "speeds aren't learned from an assumed first token"
    );
    routing.end(due.plus(ms(9_000)), ticket, AttemptResult::Done { cached_tokens: None });
    assert_eq!(routing.status(due.plus(ms(9_000))).load(WorkerId(0)).in_flight(), 0);
}

#[test]
fn prompts_that_end_in_one_step_teach_the_true_speed() {
    // An engine computes 5 tokens in a millisecond. Each step has a short prompt and a longer prompt.
    let mut routing = core(1, &workers(1));
    let mut now = ms(1);
    for step in 0..60 {
        let lengths = [200, 1_000 + step % 6 * 1_000];
        let tickets = lengths.map(|tokens| routing.send(now, &request(tokens), &NONE).1);
        now = now.plus(ms(20 + u64::from(lengths[0] + lengths[1]) / 5));
        for mut ticket in tickets {
            now = now.plus(Micros(300));
            routing.handle_response(now, &mut ticket, ResponseEvent::FirstToken);
            routing.end(now, ticket, AttemptResult::Done { cached_tokens: None });
        }
    }
    let learned = routing
        .status(Micros(0))
        .speeds(WorkerId(0))
        .unwrap()
        .prefill_ns_per_token;
    assert!((160_000..220_000).contains(&learned), "{learned}");
}

#[test]
fn adapter_length_and_role_make_workers_ineligible() {
    let mut fleet = workers(3);
    fleet[0].adapters = vec!["b".to_owned(), "a".to_owned()];
    fleet[1].max_model_len = 1_000;
    fleet[2].role = Role::Prefill;
    fleet[2].adapters = vec!["a".to_owned()];
    let mut routing = core(1, &fleet);
    let adapter = RequestFacts {
        adapter: "a",
        ..request(2_000)
    };
    let decision = routing.choose(ms(0), &adapter, &NONE).unwrap();
    assert_eq!(whole(&decision), WorkerId(0));
    let why: Vec<_> = decision.candidates().iter().map(|c| c.ineligible_reason).collect();
    assert_eq!(
        why,
        [
            None,
            Some(IneligibleReason::AdapterMissing),
            Some(IneligibleReason::Role)
        ]
    );
    let decision = routing.choose(ms(0), &request(2_000), &NONE).unwrap();
    assert_eq!(whole(&decision), WorkerId(0));
    assert_eq!(
        decision.candidates()[1].ineligible_reason,
        Some(IneligibleReason::TooLong)
    );
}
