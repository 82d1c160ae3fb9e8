//! The conversations of a draining worker.

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, DrainPhase, Micros, Plan, RequestFacts, Reuse, Routing, WorkerFacts};

use crate::fixtures::{Drive, keep, keys, named, request, whole, workers};

const LEAVING: WorkerId = WorkerId(0);
const TOKENS: u32 = 4_096;
const DONE: AttemptResult = AttemptResult::Done { cached_tokens: None };

fn at(seconds: u64) -> Micros {
    Micros::from_ms(seconds * 1_000)
}

fn turn(keys: &[BlockKey]) -> RequestFacts<'_> {
    RequestFacts {
        keys,
        ..request(keys.len() as u32 * 16)
    }
}

fn gpu(gpu: u32) -> Reuse {
    Reuse {
        gpu,
        ..Reuse::default()
    }
}

/// The leaving worker has the first turn, and the others have `elsewhere`.
fn cached(elsewhere: Reuse) -> impl Fn(WorkerId) -> Reuse {
    move |worker| if worker == LEAVING { gpu(TOKENS) } else { elsewhere }
}

/// Serves the first turn of a conversation on a worker.
fn begin(routing: &mut Routing, family: u64, on: WorkerId) {
    let keys = keys(family, u64::from(TOKENS / 16));
    let others: Vec<WorkerId> = routing
        .status(at(1))
        .workers()
        .map(|w| w.worker)
        .filter(|w| *w != on)
        .collect();
    let first = RequestFacts {
        excluded: &others,
        ..turn(&keys)
    };
    let (_, ticket) = routing.send(at(1), &first, &|_| Reuse::default());
    routing.end(at(2), ticket, DONE);
}

/// Three workers with room for three conversations each. The leaving worker has conversation 1.
fn fleet(name: &str) -> Routing {
    let small = |facts| WorkerFacts {
        capacity_tokens: 16_000,
        ..facts
    };
    let mut routing = named(name, 1, &workers(3).into_iter().map(small).collect::<Vec<_>>());
    begin(&mut routing, 1, LEAVING);
    // Each router has had that turn itself.
    routing.frame(at(2));
    routing.change(LEAVING, |facts| facts.draining = true);
    routing
}

fn stays(routing: &mut Routing, now: Micros, family: u64, elsewhere: Reuse) -> bool {
    let decision = routing.choose(now, &turn(&keys(family, 270)), &cached(elsewhere));
    whole(&decision.unwrap()) == LEAVING
}

#[test]
fn turn_stays_only_while_somebody_waits_and_it_cannot_move() {
    let (mut routing, none) = (fleet("a"), Reuse::default());
    assert!(!stays(&mut routing, at(10), 1, none), "nobody waits");
    routing.drain_progress(at(10), LEAVING, at(300));
    assert!(stays(&mut routing, at(11), 1, none));
    assert!(!stays(&mut routing, at(11), 2, none), "a new conversation");
    for elsewhere in [
        gpu(TOKENS),
        Reuse { peer: TOKENS, ..none },
        Reuse { shared: TOKENS, ..none },
    ] {
        assert!(!stays(&mut routing, at(11), 1, elsewhere), "{elsewhere:?}");
    }
    assert!(!stays(&mut routing, at(16), 1, none), "the one who waited has left");
}

#[test]
fn no_router_sends_a_turn_after_one_has_said_that_the_engine_may_stop() {
    for deadline in [3, 11, 20, 47, 300] {
        let (mut asked, mut other, mut phases) = (fleet("a"), fleet("b"), Vec::new());
        for tenth in 30..1_000 {
            let now = Micros::from_ms(tenth * 100);
            if tenth % 10 == 0 && phases.last() != Some(&DrainPhase::Done) {
                phases.push(asked.drain_progress(now, LEAVING, at(deadline).since(now)).phase);
            }
            other.handle_frame(now, &asked.frame(now));
            let is_kept = stays(&mut other, now, 1, Reuse::default());
            assert!(
                !is_kept || phases.last() == Some(&DrainPhase::Moving),
                "{deadline}: {now:?}"
            );
            assert!(
                is_kept || tenth > 30 || deadline < 10,
                "{deadline}: the other router keeps it too"
            );
        }
        assert!(
            phases.is_sorted() && phases.last() == Some(&DrainPhase::Done),
            "{phases:?}"
        );
        assert!(
            phases.len() as u64 <= deadline / 5 + 4,
            "an ended conversation takes a fifth of the time"
        );
    }
}

#[test]
fn copy_goes_to_a_worker_with_free_cache_and_no_prefill() {
    let mut routing = fleet("a");
    (2..5).for_each(|family| begin(&mut routing, family, WorkerId(1)));
    routing.change(LEAVING, |facts| facts.draining = false);
    begin(&mut routing, 5, LEAVING);
    routing.change(LEAVING, |facts| facts.draining = true);
    routing.drain_progress(at(10), LEAVING, at(300));
    let mut copy_of = |family| {
        let (keys, reuse) = (keys(family, 270), cached(Reuse::default()));
        let sent = routing.sent(at(10), &turn(&keys), &reuse);
        sent.copy.map(|ticket| ticket.plan())
    };
    assert_eq!(copy_of(1), Some(Plan::Whole { worker: WorkerId(2) }));
    assert_eq!(copy_of(5), None, "one worker is full, and the other one computes");
    let progress = routing.drain_progress(at(12), LEAVING, at(298));
    assert_eq!(
        (progress.phase, progress.conversations, progress.requests),
        (DrainPhase::Moving, 2, 2)
    );
    assert_eq!(
        routing.drain_progress(at(13), LEAVING, at(0)).phase,
        DrainPhase::Finishing
    );
}

#[test]
fn short_prefill_on_each_successor_prevents_no_copy() {
    let mut routing = fleet("a");
    routing.drain_progress(at(10), LEAVING, at(300));
    for other in [[WorkerId(1)], [WorkerId(2)]] {
        let short = RequestFacts {
            excluded: &other,
            ..request(48)
        };
        keep(routing.send(at(10), &short, &|_| Reuse::default()).1);
    }
    let (keys, reuse) = (keys(1, 270), cached(Reuse::default()));
    let sent = routing.sent(at(10), &turn(&keys), &reuse);
    assert!(
        sent.decision
            .candidates()
            .iter()
            .all(|c| c.worker == LEAVING || c.inputs.waiting == 1)
    );
    assert!(sent.copy.is_some());
}
