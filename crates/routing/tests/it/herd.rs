//! A router's memory of recently sent prompts. `cairn-sim` tests herds with engines.

use std::collections::BTreeMap;

use crate::fixtures::{self, Drive, keys, request, workers};
use cairn_index::Role;
use cairn_routing::{MAX_FRAME_KEYS, Micros, RequestFacts, ResponseEvent};

#[test]
fn cold_prompts_use_all_idle_prefill_workers() {
    let mut workers = workers(6);
    for (at, worker) in workers.iter_mut().enumerate() {
        worker.role = if at < 4 { Role::Prefill } else { Role::Decode };
        worker.decode_serves_whole = false;
    }
    let mut routing = fixtures::core(3, &workers);
    let mut prefills = BTreeMap::<u32, u32>::new();
    for i in 0..32u64 {
        let now = Micros::from_ms(i * 2_000);
        let prompt = keys(100 + i, 200);
        let facts = RequestFacts {
            keys: &prompt,
            may_split: true,
            ..request(3_210)
        };
        let (choice, mut ticket) = routing.send(now, &facts, &|_| cairn_routing::Reuse::default());
        let cairn_routing::Plan::Split { prefill, .. } = choice.plan else {
            panic!("{choice:?}")
        };
        *prefills.entry(prefill.0).or_default() += 1;
        // Engines of one kind differ by a few percent.
        let took = Micros::from_ms(250 + u64::from(prefill.0) * 3);
        routing.handle_response(now.plus(took), &mut ticket, ResponseEvent::PrefillDone);
        routing.handle_response(now.plus(took), &mut ticket, ResponseEvent::FirstToken);
        let done = cairn_routing::AttemptResult::Done { cached_tokens: None };
        routing.end(now.plus(Micros::from_ms(1_000)), ticket, done);
    }
    assert!(
        prefills.len() == 4 && prefills.values().all(|n| *n >= 4),
        "{prefills:?}"
    );
}

#[test]
fn frames_have_at_most_the_maximum_number_of_keys() {
    // INV-12
    let mut routing = fixtures::core(100, &workers(4));
    for i in 0..100 {
        let prompt = keys(i, 8_000);
        let facts = RequestFacts {
            keys: &prompt,
            ..request(128_000)
        };
        fixtures::keep(routing.send(Micros(0), &facts, &|_| cairn_routing::Reuse::default()).1);
    }
    let frame = routing.frame(Micros::from_ms(1));
    let sent: usize = frame.prefixes.iter().map(|prefix| prefix.keys.len()).sum();
    assert!(sent > 0 && sent <= MAX_FRAME_KEYS, "{sent}");
    assert!(frame.prefixes.len() < 100, "the limit was never reached");
}

#[test]
fn failed_request_removes_its_speculative_prefix() {
    let mut routing = fixtures::core(100, &workers(4));
    let prompt = keys(1, 500);
    let facts = RequestFacts {
        keys: &prompt,
        ..request(8_010)
    };
    let nothing = |_| cairn_routing::Reuse::default();
    let (first, ticket) = routing.send(Micros(0), &facts, &nothing);
    let second = routing.choose(Micros(0), &facts, &nothing).unwrap();
    assert_eq!(second.plan, first.plan);
    assert_eq!(second.speculative_tokens, 496 * 16);
    routing.end(
        Micros(1),
        ticket,
        cairn_routing::AttemptResult::Failed(cairn_routing::Failure::Unreachable),
    );
    let third = routing.choose(Micros(2), &facts, &nothing).unwrap();
    assert_eq!(third.speculative_tokens, 0);
    assert_ne!(third.plan, first.plan, "other workers were chosen longer ago");
}
