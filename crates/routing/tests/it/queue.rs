//! The queue's reservations and charges. The simulated fleet tests the dispatch order.

use cairn_index::{WorkerId, WorkerOverlap};
use cairn_routing::{
    Action, AttemptReport, AttemptResult, Claim, Fit, IneligibleReason, Micros, Obstacle, RequestEvent, RequestFacts,
    ResponseEvent, Routing, Sent, Shown,
};

use crate::fixtures::{Drive, core, keep, request, served, workers};

const NOTHING_CACHED: &[WorkerOverlap] = &[];

fn of_tenant(tenant: u64, weight: u32) -> Claim {
    Claim {
        tenant,
        owner: tenant,
        weight,
        ..Claim::default()
    }
}

fn offer(routing: &mut Routing, now: Micros, tokens: u32, claim: Claim) -> Action {
    routing.handle_request(now, &request(tokens), NOTHING_CACHED, RequestEvent::Arrived(claim))
}

/// Whether tenant 0 overtakes tenant 1 while both wait for the only engine.
fn is_tenant_1_overtaken(routing: &mut Routing, now: Micros) -> bool {
    let [Action::Send(sent), Action::Wait(..), Action::Wait(later, _)] =
        [2, 1, 0].map(|tenant| offer(routing, now, 20_000, of_tenant(tenant, 1)))
    else {
        panic!("the engine takes one long prompt")
    };
    let now = now.plus(Micros::from_ms(2_000));
    routing.handle_end(now, sent.ticket, served(1));
    routing.next_turn(now).unwrap().id == later
}

#[test]
fn long_prompt_reserves_one_worker_against_those_that_would_delay_it() {
    let routing = &mut core(1, &workers(4));
    for worker in (0..4).map(WorkerId) {
        routing.change(worker, |facts| {
            (facts.capacity_tokens, facts.draining) = (24_000, worker.0 == 3)
        });
    }
    let now = Micros::from_ms(1_300);
    for action in [(); 3].map(|()| offer(routing, Micros(1), 13_000, Claim::default())) {
        let Action::Send(mut sent) = action else {
            panic!("three engines are idle")
        };
        routing.handle_response(now, &mut sent.ticket, ResponseEvent::FirstToken);
        keep(sent.ticket);
    }
    let fits = |routing: &mut Routing, now, tokens, class| {
        let explained = routing.explain(
            now,
            &request(tokens),
            NOTHING_CACHED,
            Claim {
                class,
                ..Claim::default()
            },
        );
        Vec::from_iter(explained.unwrap().1.into_values())
    };
    let (memory, never) = (Fit::Later(Obstacle::Memory), Fit::Never(IneligibleReason::Draining));
    assert_eq!(fits(routing, now, 13_000, 0), [memory, memory, memory, never]);
    assert!(matches!(
        offer(routing, now, 13_000, Claim::default()),
        Action::Wait(..)
    ));
    let now = now.plus(cairn_routing::DISPATCH_INTERVAL);
    assert!(routing.next_turn(now).is_none());
    for (tokens, class, reserved) in [(8_000, 0, 1), (8_000, -1, 1), (8_000, 1, 0), (100, -1, 0)] {
        let found = fits(routing, now, tokens, class);
        let count = |fit| found.iter().filter(|found| **found == fit).count();
        assert_eq!(
            [Fit::Later(Obstacle::Reserved), Fit::Now].map(count),
            [reserved, 3 - reserved]
        );
    }
}

#[test]
fn tenant_pays_for_retries_and_for_responses_that_it_leaves() {
    // Streamed or not, events, seconds, and attempts. The other tenant has one complete response of 200 tokens.
    for (streamed, events, seconds, attempts, has_used_more) in [
        (true, 100, 2, 1, false),
        (true, 400, 2, 1, true),
        (true, 100, 2, 3, true),
        (false, 0, 1, 1, false),
        (false, 0, 10, 1, true),
    ] {
        let (routing, mut now) = (&mut core(1, &workers(1)), Micros(1));
        let facts = RequestFacts {
            streamed,
            ..request(100)
        };
        for (tenant, is_retry) in (0..=attempts).map(|attempt| (attempt.min(1), attempt > 1)) {
            let claim = Claim {
                is_retry,
                ..of_tenant(tenant, 1)
            };
            let Action::Send(Sent { ticket, .. }) =
                routing.handle_request(now, &facts, NOTHING_CACHED, RequestEvent::Arrived(claim))
            else {
                panic!("the engine is idle")
            };
            if tenant == 0 {
                now = now.plus(Micros::from_ms(3_200));
                routing.handle_end(now, ticket, served(200));
            } else {
                now = now.plus(Micros::from_ms(seconds * 1_000));
                routing.handle_end(
                    now,
                    ticket,
                    AttemptReport {
                        shown: Shown::of_events(events),
                        ..AttemptResult::Cancelled.into()
                    },
                );
            }
        }
        assert_eq!(
            is_tenant_1_overtaken(routing, now),
            has_used_more,
            "{events} {seconds} {attempts}"
        );
    }
}

#[test]
fn tenant_pays_only_for_the_time_that_its_choices_can_have_taken() {
    // The other tenant has one complete response of 3.2 s.
    for (choices, ending, seconds, has_used_more) in [
        (1, AttemptResult::Refused, 10, false),
        (20_000, AttemptResult::Refused, 10, false),
        (u32::MAX, AttemptResult::Refused, 1, false),
        (20_000, AttemptResult::Cancelled, 1, false),
        (u32::MAX, AttemptResult::Done { cached_tokens: None }, 1, false),
        (20_000, AttemptResult::Cancelled, 60, true),
    ] {
        let (routing, mut now) = (&mut core(1, &workers(1)), Micros(1));
        for (tenant, choices, time_ms, ended) in
            [(0, 1, 3_200, served(200)), (1, choices, seconds * 1_000, ending.into())]
        {
            let facts = RequestFacts {
                streamed: false,
                choices,
                ..request(100)
            };
            let arrived = RequestEvent::Arrived(of_tenant(tenant, 1));
            let Action::Send(sent) = routing.handle_request(now, &facts, NOTHING_CACHED, arrived) else {
                panic!("the engine is idle")
            };
            now = now.plus(Micros::from_ms(time_ms));
            routing.handle_end(now, sent.ticket, ended);
        }
        let is_later = is_tenant_1_overtaken(routing, now);
        assert_eq!(is_later, has_used_more, "{choices} {ending:?} {seconds}");
    }
}

#[test]
fn requests_for_a_busy_adapter_cause_no_decisions_and_delay_no_others() {
    let mut routing = core(1, &workers(500));
    routing.change(WorkerId(0), |facts| facts.adapters = vec!["sql".to_owned()]);
    let pinned = RequestFacts {
        adapter: "sql",
        ..request(8_000)
    };
    for tenant in 0..1_000 {
        if let Action::Send(sent) = routing.handle_request(
            Micros(1),
            &pinned,
            NOTHING_CACHED,
            RequestEvent::Arrived(of_tenant(tenant, 1)),
        ) {
            keep(sent.ticket);
        }
    }
    assert!(routing.status(Micros(0)).waiting() > 990);
    for ms in 1..200 {
        assert!(routing.next_turn(Micros::from_ms(ms)).is_none());
    }
    let now = Micros::from_ms(200);
    if let Action::Wait(id, _) = routing.handle_request(
        now,
        &request(600),
        NOTHING_CACHED,
        RequestEvent::Arrived(of_tenant(999, 1)),
    ) {
        let turn = routing.next_turn(now).filter(|turn| turn.id == id).unwrap();
        assert!(matches!(
            routing.handle_request(now, &request(600), NOTHING_CACHED, RequestEvent::Turn(&turn)),
            Action::Send(_)
        ));
    }
}

/// The position of the request that goes first, of requests with these claims that wait for the only engine.
fn first_of(claims: &[Claim]) -> usize {
    let routing = &mut core(1, &workers(1));
    let now = Micros(1);
    let Action::Send(sent) = offer(routing, now, 20_000, of_tenant(9, 1)) else {
        panic!("the engine is idle")
    };
    let ids = claims.iter().map(|claim| match offer(routing, now, 20_000, *claim) {
        Action::Wait(id, _) => id,
        other => panic!("{other:?}"),
    });
    let ids = Vec::from_iter(ids);
    let now = now.plus(Micros::from_ms(2_000));
    routing.handle_end(now, sent.ticket, served(1));
    let turn = routing.next_turn(now).unwrap();
    ids.iter().position(|id| *id == turn.id).unwrap()
}

#[test]
fn urgency_orders_only_the_requests_of_its_tenant() {
    let of = |tenant, urgency| Claim {
        urgency,
        ..of_tenant(tenant, 1)
    };
    assert_eq!(first_of(&[of(0, i64::MIN), of(0, -10), of(0, 5), of(0, 5)]), 2);
    assert_eq!(first_of(&[of(1, -10), of(0, i64::MAX)]), 0);
}
