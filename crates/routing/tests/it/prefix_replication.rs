//! Replication of hot prefixes to idle workers.

use crate::fixtures::{Drive, core, keys, request, served, whole, workers};
use cairn_blocks::BlockKey;
use cairn_index::{Role, WorkerId};
use cairn_routing::{AttemptResult, Micros, RequestFacts, ResponseEvent, Reuse, Routing, Ticket, WorkerFacts};

const PREFIX_BLOCKS: u64 = 80;
const PROMPT: u32 = 1_320;

/// A prompt of 1,280 shared tokens and a different ending.
fn prompt(own: u64) -> Vec<BlockKey> {
    let mut all = keys(7, PREFIX_BLOCKS);
    all.extend(keys(own + 1_000, 2));
    all
}

/// Sends requests with one prefix, `gap` apart. At first only worker 0 has the prefix cached, later all workers that
/// computed the prefix. Returns the chosen workers with their replication credits.
fn run_burst(facts: &[WorkerFacts], gap: Micros, requests: u64) -> (Vec<(WorkerId, u64)>, Routing) {
    let mut routing = core(1, facts);
    let mut holders = vec![WorkerId(0)];
    let mut chosen = Vec::new();
    let mut running: Vec<(Micros, Ticket)> = Vec::new();
    let mut free = [Micros(0); 8];
    for i in 0..requests {
        let now = Micros(1_000_000 + i * gap.0);
        while let Some(at) = running.iter().position(|(end, _)| *end <= now) {
            let (end, mut ticket) = running.remove(at);
            routing.handle_response(end, &mut ticket, ResponseEvent::FirstToken);
            routing.end(end, ticket, AttemptResult::Done { cached_tokens: None });
        }
        let prompt = prompt(i);
        let facts = RequestFacts {
            keys: &prompt,
            ..request(PROMPT)
        };
        let held = holders.clone();
        let reuse = |w: WorkerId| Reuse {
            gpu: if held.contains(&w) { 1_280 } else { 0 },
            ..Reuse::default()
        };
        let (choice, ticket) = routing.send(now, &facts, &reuse);
        routing.status(now).record(&choice, &facts).verify().unwrap();
        let worker = whole(&choice);
        let end = free[worker.0 as usize].max(now).plus(Micros(choice.terms.prefill_us));
        free[worker.0 as usize] = end;
        if !holders.contains(&worker) {
            holders.push(worker);
        }
        running.push((end, ticket));
        running.sort_by_key(|(end, _)| *end);
        chosen.push((worker, choice.terms.replication_credit_us));
    }
    (chosen, routing)
}

#[test]
fn prefix_is_copied_once_waits_reach_its_price() {
    // A prefill takes 22 ms and a request arrives every 20 ms, so each request waits a little longer than the previous.
    let (chosen, _) = run_burst(&workers(2), Micros::from_ms(20), 60);
    let first = chosen.iter().position(|(w, _)| w.0 == 1).unwrap();
    assert!((4..40).contains(&first), "{chosen:?}");
    assert!(
        chosen[first].1 > 0,
        "the copy was made because of its credit: {chosen:?}"
    );
    let credit = chosen.iter().filter(|(_, credit)| *credit > 0).count();
    assert_eq!(credit, 1, "both workers have the prefix after one copy: {chosen:?}");
}

#[test]
fn no_copies_are_made_without_waiting() {
    let (chosen, _) = run_burst(&workers(4), Micros::from_ms(100), 200);
    assert!(chosen.iter().all(|(w, credit)| w.0 == 0 && *credit == 0), "{chosen:?}");
}

#[test]
fn busy_prefix_is_copied_to_all_workers() {
    let (chosen, _) = run_burst(&workers(4), Micros::from_ms(6), 300);
    let copies: Vec<usize> = (1..4)
        .map(|w| chosen.iter().position(|(worker, _)| worker.0 == w).unwrap())
        .collect();
    assert!(copies.iter().max().unwrap() < &150, "{copies:?}");
}

#[test]
fn decode_worker_gets_a_copy_of_a_shared_prefix() {
    let mut facts = workers(2);
    facts[1].role = Role::Decode;
    let (chosen, _) = run_burst(&facts, Micros::from_ms(20), 60);
    assert_eq!(chosen.iter().filter(|(_, credit)| *credit > 0).count(), 1, "{chosen:?}");
}

#[test]
fn trials_in_flight_count_for_the_comparison_of_workers() {
    let mut routing = core(1, &workers(50));
    let reuse = |w: WorkerId| Reuse {
        gpu: if w.0 == 0 { 1_280 } else { 0 },
        ..Reuse::default()
    };
    let send = |routing: &mut Routing, now: Micros| {
        let prompt = prompt(now.0);
        let facts = RequestFacts {
            keys: &prompt,
            ..request(PROMPT)
        };
        let (choice, mut ticket) = routing.send(now, &facts, &reuse);
        if whole(&choice).0 == 0 {
            routing.handle_response(now.plus(choice.terms.ttft()), &mut ticket, ResponseEvent::FirstToken);
        }
        (whole(&choice), choice.terms.replication_credit_us, ticket)
    };
    // One response shows that responses take long next to a copy of the prefix.
    let (_, _, first) = send(&mut routing, Micros::from_ms(1_000));
    routing.handle_end(Micros::from_ms(3_000), first, served(100));

    // Nothing waits on worker 0, and the others have shown nothing yet.
    let sent = (0..10).map(|i| send(&mut routing, Micros::from_ms(3_000 + 50 * i)));
    let trials: Vec<_> = sent.filter(|(_, credit, _)| *credit > 0).map(|sent| sent.0).collect();
    assert_eq!(trials.len(), 2, "{trials:?}");
}
