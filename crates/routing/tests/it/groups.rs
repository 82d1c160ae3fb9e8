//! Ranks that step together are one engine: a prefill on one rank pauses the responses of all, and prefills on several
//! share a pause.

use cairn_index::WorkerId;
use cairn_routing::{
    Action, AttemptResult, Claim, Counters, Fit, Micros, Obstacle, Reach, RequestEvent, RequestFacts, ResponseEvent,
    Reuse, RouterName, Routing, Sent, Shown, Ticket, WorkerEvent, WorkerFacts,
};

use crate::fixtures::{Drive, cold, core, ms, request, with_targets, workers};

const RANKS: u32 = 4;
const LONG: u32 = 30_000;

/// Engines with four ranks each.
pub fn engines(count: u32, lockstep: bool) -> Vec<WorkerFacts> {
    let rank = |facts: WorkerFacts| WorkerFacts {
        engine: (facts.worker.0 / RANKS).into(),
        lockstep,
        ..facts
    };
    workers(count * RANKS).into_iter().map(rank).collect()
}

/// Sends a prompt to one worker.
fn send(routing: &mut Routing, at_ms: u64, worker: u32, tokens: u32, event: RequestEvent<'_>) -> Ticket {
    let excluded = Vec::from_iter((0..2 * RANKS).filter(|other| *other != worker).map(WorkerId));
    let facts = RequestFacts {
        excluded: &excluded,
        ..request(tokens)
    };
    match routing.handle_request(ms(at_ms), &facts, &cold, event) {
        Action::Send(Sent { ticket, .. }) => ticket,
        other => panic!("the request wasn't sent: {other:?}"),
    }
}

/// Starts a response with targets.
pub fn respond(routing: &mut Routing, at_ms: u64, worker: u32) -> Ticket {
    let mut ticket = send(routing, at_ms, worker, 10, RequestEvent::Arrived(with_targets()));
    routing.handle_response(ms(at_ms), &mut ticket, ResponseEvent::FirstTokenDue);
    ticket
}

fn tell(from: &mut Routing, to: &mut Routing, at_ms: u64) {
    let mut frame = from.frame(ms(at_ms));
    frame.router = RouterName("first".to_owned());
    to.handle_frame(ms(at_ms), &frame);
}

/// The worker for a long prompt, and whether that has to wait there for responses.
fn placed(routing: &mut Routing, at_ms: u64, reuse: &impl Fn(WorkerId) -> Reuse) -> (u32, bool) {
    let (decision, fits) = (routing.explain(ms(at_ms), &request(LONG), reuse, with_targets())).unwrap();
    let worker = decision.prefill_worker();
    (worker.0, fits[&worker] == Fit::Later(Obstacle::Responses))
}

#[test]
fn long_prompt_avoids_the_group_of_young_responses_through_any_router() {
    // Without harm, a little cached prefix decides.
    let cached = |worker: WorkerId| Reuse {
        gpu: if worker.0 == 1 { 4_000 } else { 0 },
        ..Reuse::default()
    };
    for (lockstep, expected) in [(true, 1), (false, 0)] {
        let (mut routing, mut other) = (core(1, &engines(2, lockstep)), core(2, &engines(2, lockstep)));
        let _young = respond(&mut routing, 60_000, 0);
        tell(&mut routing, &mut other, 60_000);
        for routing in [&mut routing, &mut other] {
            assert_eq!(placed(routing, 60_000, &cached).0 / RANKS, expected, "{lockstep}");
        }
    }
}

#[test]
fn prompt_waits_less_for_the_small_steps_of_other_ranks() {
    let queue_us = |lockstep, step_tokens| {
        let ranks = engines(1, lockstep).into_iter();
        let mut routing = core(
            1,
            &Vec::from_iter(ranks.map(|facts| WorkerFacts { step_tokens, ..facts })),
        );
        let _long = [0, 1, 2, 3].map(|rank| {
            let tokens = if rank == 0 { LONG } else { 2_000 };
            send(
                &mut routing,
                60_000,
                rank,
                tokens,
                RequestEvent::Arrived(Claim::default()),
            )
        });
        let (decision, _) = (routing.explain(ms(60_000), &request(100), &cold, Claim::default())).unwrap();
        decision.terms.queue_us
    };
    assert!(queue_us(true, 512) < queue_us(true, 0) * 2 / 3);
    assert_eq!(queue_us(true, 8_192), queue_us(true, 0));
    assert_eq!(queue_us(false, 512), queue_us(false, 0));
}

#[test]
fn prompt_that_would_wait_goes_at_once_beside_a_longer_one() {
    let (mut routing, mut other) = (core(1, &engines(2, true)), core(2, &engines(2, true)));
    let _young = [0, RANKS].map(|worker| respond(&mut routing, 60_000, worker));
    assert!(placed(&mut routing, 60_000, &cold).1);

    let _first = send(&mut routing, 60_000, RANKS + 1, LONG + 1_000, RequestEvent::Light);
    tell(&mut routing, &mut other, 60_000);
    for routing in [&mut routing, &mut other] {
        let (worker, _) = placed(routing, 60_000, &cold);
        assert!(worker / RANKS == 1 && worker != RANKS + 1, "{worker}");
        let (decision, _) = (routing.explain(ms(60_000), &request(LONG), &cold, with_targets())).unwrap();
        let paused = |worker| decision.candidate(WorkerId(worker)).unwrap().inputs.risk.paused;
        assert!(10 * paused(worker) < paused(1), "{} and {}", paused(worker), paused(1));
    }
}

#[test]
fn fetch_waits_for_the_steps_of_a_busy_group() {
    for (lockstep, waits) in [(true, true), (false, false)] {
        let mut routing = core(1, &engines(1, lockstep));
        let _long = send(&mut routing, 60_000, 0, LONG, RequestEvent::Arrived(Claim::default()));
        let reuse = |worker: WorkerId| Reuse {
            cpu: if worker.0 == 1 { 24_000 } else { 0 },
            peer: if worker.0 == 2 { 24_000 } else { 0 },
            ..Reuse::default()
        };
        let choice = routing.choose(ms(60_000), &request(24_100), &reuse).unwrap();
        let [none, tier, peer] = [3, 1, 2].map(|worker| {
            let candidate = choice.candidate(WorkerId(worker)).unwrap();
            let mut without_steps = candidate.inputs;
            without_steps.group = None;
            candidate.terms.fetch_us - without_steps.terms().fetch_us
        });
        assert_eq!((none, tier > 100_000, peer), (0, waits, 2 * tier), "{lockstep}");
    }
}

#[test]
fn lower_class_spends_no_slack_from_another_rank() {
    let mut routing = core(1, &engines(1, true));
    let _young = respond(&mut routing, 60_000, 0);
    let lower = Claim {
        class: -1,
        ..Claim::default()
    };
    let (_, fits) = routing.explain(ms(60_000), &request(3_800), &cold, lower).unwrap();
    assert!(
        fits.values().all(|fit| *fit == Fit::Later(Obstacle::Responses)),
        "{fits:?}"
    );
}

#[test]
fn rank_that_leaves_its_group_steps_alone() {
    let mut routing = core(1, &engines(1, true));
    let _young = respond(&mut routing, 60_000, 0);
    routing.register(ms(60_000), engines(1, false).remove(2));
    assert_eq!(placed(&mut routing, 60_000, &cold), (2, false));
    routing.handle_worker(ms(60_000), WorkerId(2), WorkerEvent::Removed);
    routing.handle_worker(ms(60_000), WorkerId(0), WorkerEvent::Removed);
    assert!(
        !placed(&mut routing, 60_000, &cold).1,
        "the response has left with its rank"
    );
    assert_eq!(routing.status(ms(60_000)).load(WorkerId(1)).group.ranks, 2);
}

#[test]
fn first_tokens_that_wait_for_a_siblings_steps_make_no_group_slow() {
    let mut routing = core(1, &engines(2, true));
    for at_ms in (0..20_000).step_by(1_000) {
        let mut ticket = send(&mut routing, at_ms, at_ms as u32 / 1_000 % 8, 100, RequestEvent::Light);
        routing.handle_response(ms(at_ms + 27), &mut ticket, ResponseEvent::FirstToken);
        routing.end(ms(at_ms + 30), ticket, AttemptResult::Cancelled);
    }
    let _long = send(&mut routing, 20_000, 0, LONG, RequestEvent::Light);
    let mut short = [1, 2, 3].map(|rank| send(&mut routing, 20_100, rank, 40, RequestEvent::Light));
    routing.choose(ms(21_000), &request(10), &cold).unwrap();
    for ticket in &mut short {
        let watch = ResponseEvent::Watch {
            shown: Shown::default(),
            reach: &|_| Reach::Answers,
            movable: None,
        };
        routing.handle_response(ms(21_000), ticket, watch);
    }
    routing.choose(ms(21_200), &request(10), &cold).unwrap();
    assert_eq!(routing.status(ms(21_200)).condition(WorkerId(1)).slowdown, None);
}

#[test]
fn rank_that_waits_for_a_siblings_prompt_has_not_stalled() {
    let stalls = |lockstep: bool, sibling_gets_on: bool| {
        let (mut routing, mut other) = (core(1, &engines(1, lockstep)), core(2, &engines(1, lockstep)));
        let _response = respond(&mut routing, 0, 0);
        let _prompt = send(&mut other, 0, 1, 200_000, RequestEvent::Light);
        for at_ms in (250..10_000).step_by(250) {
            tell(&mut other, &mut routing, at_ms);
            // Each chunk takes a second.
            for (worker, tokens) in [(0, 0), (1, u64::from(sibling_gets_on) * (at_ms / 1_000))] {
                let (counters, age) = (Counters { tokens, kv_usage: 0.1 }, Micros(0));
                routing.handle_worker(ms(at_ms), WorkerId(worker), WorkerEvent::Counters { counters, age });
            }
        }
        routing.status(ms(10_000)).condition(WorkerId(0)).stalled.is_some()
    };
    assert_eq!(
        [stalls(true, true), stalls(true, false), stalls(false, true)],
        [false, true, true]
    );
}
