//! Observations that look like something else, and must not mislead a router for long.

use cairn_index::WorkerId;
use cairn_routing::{
    AttemptResult, LoadReport, Micros, Phase, RequestFacts, ResponseEvent, Reuse, Routing, WorkerEvent,
};

use crate::fixtures::{Drive, core, keys, request, workers};

const DONE: AttemptResult = AttemptResult::Done { cached_tokens: None };
const PREFILL_US: f64 = 1.4e6;

/// Serves a prompt on one of four workers. The first token comes after this `share` of the usual time, and after `report`.
fn serve(routing: &mut Routing, now: &mut Micros, worker: u32, share: f64, report: Option<&LoadReport>) {
    let excluded: Vec<WorkerId> = (0..4).filter(|other| *other != worker).map(WorkerId).collect();
    let facts = RequestFacts {
        excluded: &excluded,
        ..request(16_000)
    };
    let (_, mut ticket) = routing.send(*now, &facts, &|_| Reuse::default());
    *now = now.plus(Micros((PREFILL_US * share) as u64));
    if let Some(report) = report {
        routing.handle_worker(*now, WorkerId(worker), WorkerEvent::Load(*report));
    }
    routing.handle_response(*now, &mut ticket, ResponseEvent::FirstToken);
    routing.end(*now, ticket, DONE);
}

#[test]
fn worker_that_seemed_fast_is_like_its_peers_once_its_memory_is_crowded() {
    let (mut routing, mut now) = (core(1, &workers(4)), Micros::from_ms(1_000));
    let is_faster = |routing: &Routing| {
        let [own, usual] = [0, 3].map(|worker| {
            routing
                .status(Micros(0))
                .speeds(WorkerId(worker))
                .unwrap()
                .prefill_ns_per_token
        });
        own < usual
    };
    (0..100).for_each(|at| serve(&mut routing, &mut now, at % 4, 1.0, None));
    // These requests find more in the cache than the router knows of.
    (0..4).for_each(|_| serve(&mut routing, &mut now, 0, 0.1, None));
    assert!(is_faster(&routing));

    let crowded = LoadReport {
        running: 60,
        waiting: 1,
        kv_usage: 0.7,
        ..LoadReport::default()
    };
    (0..4).for_each(|_| serve(&mut routing, &mut now, 0, 1.0, Some(&crowded)));
    assert!(!is_faster(&routing));
}

#[test]
fn short_prompts_that_differ_only_at_their_end_have_lost_nothing() {
    for (cached, is_lost) in [(160, false), (0, true)] {
        let mut routing = core(1, &workers(1));
        for (second, family) in [(1, 2), (2, 3)] {
            let (now, keys) = (Micros::from_ms(second * 1_000), [keys(1, 10), keys(family, 2)].concat());
            let facts = RequestFacts {
                keys: &keys,
                ..request(200)
            };
            let reuse = |_| Reuse {
                gpu: cached,
                ..Reuse::default()
            };
            let (_, ticket) = routing.send(now, &facts, &reuse);
            routing.end(now, ticket, AttemptResult::Cancelled);
        }
        let turns = routing.frame(Micros::from_ms(2_000)).turns;
        let last = turns.iter().rfind(|turn| turn.phase == Phase::Started).unwrap();
        assert!(last.previous.is_some());
        assert_eq!(last.lost_tokens.unwrap() > 0, is_lost, "{last:?}");
    }
}

#[test]
fn prompt_that_misses_a_state_or_a_large_block_has_lost_nothing() {
    // Cached and kept tokens of the second prompt, and the engine's block size.
    for (cached, kept_tokens, block, is_lost) in [
        (0, 1_600, 16, false),
        (1_024, 0, 1_024, false),
        (0, 512, 16, true),
        (0, 0, 1_024, true),
    ] {
        let mut all = workers(1);
        all[0].engine_block_tokens = block;
        let mut routing = core(1, &all);
        for (second, family) in [(1, 2), (2, 3)] {
            let (now, keys) = (
                Micros::from_ms(second * 1_000),
                [keys(1, 100), keys(family, 2)].concat(),
            );
            let facts = RequestFacts {
                keys: &keys,
                kept_tokens,
                ..request(1_640)
            };
            let reuse = |_| Reuse {
                gpu: cached,
                ..Reuse::default()
            };
            let (_, ticket) = routing.send(now, &facts, &reuse);
            routing.end(now, ticket, AttemptResult::Cancelled);
        }
        let turns = routing.frame(Micros::from_ms(2_000)).turns;
        let last = turns.iter().rfind(|turn| turn.phase == Phase::Started).unwrap();
        assert!(last.previous.is_some());
        assert_eq!(last.lost_tokens.unwrap() > 0, is_lost, "{last:?}");
    }
}
