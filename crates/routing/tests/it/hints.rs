//! A request that waits for one worker gets few further decisions, and still goes as soon as that worker has room.

use cairn_index::WorkerId;
use cairn_routing::{Action, AttemptResult, Claim, DISPATCH_INTERVAL, Micros, RequestEvent, Reuse, Routing, Ticket};

use crate::fixtures::{Drive, core, request, workers};

const PROMPT: u32 = 2_000_000;

/// Worker 0 has all but a second's work of each prompt. The idle worker would need an hour.
fn cached(worker: WorkerId) -> Reuse {
    Reuse {
        gpu: if worker.0 == 0 { PROMPT - 400 } else { 0 },
        ..Reuse::default()
    }
}

/// Dispatches all due requests. Returns the number of decisions.
fn dispatch(routing: &mut Routing, now: Micros, sent: &mut Vec<Ticket>) -> u32 {
    let mut decisions = 0;
    while let Some(waiting) = routing.next_turn(now) {
        decisions += 1;
        if let Action::Send(one) = routing.handle_request(now, &request(PROMPT), &cached, RequestEvent::Turn(&waiting))
        {
            sent.push(one.ticket);
        }
    }
    decisions
}

#[test]
fn deep_queue_gets_few_decisions() {
    let (mut routing, mut sent) = (core(1, &workers(2)), Vec::new());
    for _ in 0..2_000 {
        let arrived = RequestEvent::Arrived(Claim::default());
        if let Action::Send(one) = routing.handle_request(Micros(0), &request(PROMPT), &cached, arrived) {
            sent.push(one.ticket);
        }
    }
    let at = |tick: u64| Micros(tick * DISPATCH_INTERVAL.0);
    let decisions: u32 = (0..100).map(|tick| dispatch(&mut routing, at(tick), &mut sent)).sum();
    assert!((1..300).contains(&decisions), "{decisions} decisions in 2 s");

    assert!(sent.iter().all(|ticket| ticket.predicted() > 0) && sent.len() < 5);
    for ticket in sent.drain(..) {
        routing.end(at(100), ticket, AttemptResult::Done { cached_tokens: None });
    }
    dispatch(&mut routing, at(100), &mut sent);
    assert!(!sent.is_empty(), "the worker has room, and gets no request");
}
