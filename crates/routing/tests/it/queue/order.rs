//! Limits, reservations and charges keep the order of the queue.

use cairn_routing::{Ended, Fit, IneligibleReason, Obstacle, Shown};

use super::*;

fn of_class(class: i32) -> Claim {
    Claim {
        class,
        ..Claim::default()
    }
}

fn fits(bench: &mut Bench, tokens: u32, class: i32) -> Vec<Fit> {
    let explained = bench
        .routing
        .explain(bench.now, &request(tokens), NOTHING_CACHED, of_class(class));
    explained.unwrap().1.into_values().collect()
}

#[test]
fn exceeded_limits_send_nothing_to_a_full_engine() {
    for (requests, max_wait) in [(10, Micros(u64::MAX)), (1_000, Micros::from_ms(500)), (0, Micros(0))] {
        let mut bench = Bench::new(
            1,
            QueueLimits {
                requests,
                ..QueueLimits::default()
            },
        );
        for _ in 0..100 {
            bench.offer(
                2_000,
                Claim {
                    max_wait,
                    ..of_class(-1)
                },
            );
        }
        (0..50).for_each(|_| bench.tick());
        assert!(bench.left.len() < 10, "{}", bench.left.len());
        let urgent = bench.offer(2_000, of_class(1));
        bench.run_until_empty();
        assert!(bench.wait_ms(urgent) <= 200);
        assert!(bench.left.values().all(|(how, _)| *how == Left::Sent));
    }
}

#[test]
fn full_queue_refuses_the_request_that_ranks_last() {
    for other in [
        of_class(1),
        Claim {
            tenant: 1,
            ..Claim::default()
        },
    ] {
        let mut bench = Bench::new(
            1,
            QueueLimits {
                requests: 8,
                refuses: true,
                ..QueueLimits::default()
            },
        );
        let last = (0..20).map(|_| bench.offer(8_000, of_class(0))).last().unwrap();
        assert_eq!(bench.left[&last].0, Left::Full);
        let newest = *bench.waiting.values().max().unwrap();
        let light = bench.offer(8_000, other);
        bench.dispatch();
        assert_eq!((bench.left[&newest].0, bench.waiting.len()), (Left::Full, 6));
        bench.run_until_empty();
        assert_eq!(bench.left[&light].0, Left::Sent);
    }
}

#[test]
fn long_prompt_reserves_one_worker_against_those_that_would_delay_it() {
    let mut bench = Bench::new(4, QueueLimits::default());
    for worker in (0..4).map(WorkerId) {
        let change =
            |facts: &mut cairn_routing::WorkerFacts| (facts.capacity_tokens, facts.draining) = (24_000, worker.0 == 3);
        bench.routing.change(worker, change);
    }
    for _ in 0..3 {
        bench.offer(13_000, Claim::default());
    }
    bench.now = Micros::from_ms(1_300);
    for (_, mut answering) in std::mem::take(&mut bench.engines).into_values().flatten() {
        bench
            .routing
            .handle_response(bench.now, &mut answering, ResponseEvent::FirstToken);
        keep(answering);
    }
    let (memory, never) = (Fit::Later(Obstacle::Memory), Fit::Never(IneligibleReason::Draining));
    assert_eq!(fits(&mut bench, 13_000, 0), [memory, memory, memory, never]);
    bench.offer(13_000, Claim::default());
    bench.tick();
    for (tokens, class, reserved) in [(8_000, 0, 1), (8_000, -1, 1), (8_000, 1, 0), (100, -1, 0)] {
        let found = fits(&mut bench, tokens, class);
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
        let mut bench = Bench::new(1, QueueLimits::default());
        let facts = RequestFacts {
            streamed,
            ..request(100)
        };
        for (tenant, is_retry) in (0..=attempts).map(|attempt| (attempt.min(1), attempt > 1)) {
            let (routing, claim) = (
                &mut bench.routing,
                Claim {
                    is_retry,
                    ..of_tenant(tenant, 1)
                },
            );
            let Action::Send(Sent { ticket, .. }) =
                routing.handle_request(bench.now, &facts, NOTHING_CACHED, RequestEvent::Arrived(claim))
            else {
                panic!("the engine is idle")
            };
            if tenant == 0 {
                bench.now = bench.now.plus(Micros::from_ms(3_200));
                routing.handle_end(bench.now, ticket, crate::fixtures::served(200));
            } else {
                bench.now = bench.now.plus(Micros::from_ms(seconds * 1_000));
                routing.handle_end(
                    bench.now,
                    ticket,
                    Ended {
                        shown: Shown::of_events(events),
                        ..Ending::Cancelled.into()
                    },
                );
            }
        }
        let [_, leaver, reader] = [2, 1, 0].map(|tenant| bench.offer(20_000, of_tenant(tenant, 1)));
        bench.run_until_empty();
        assert_eq!(
            bench.wait_ms(leaver) > bench.wait_ms(reader),
            has_used_more,
            "{events} {seconds} {attempts}"
        );
    }
}

#[test]
fn tenant_pays_only_for_the_time_that_its_choices_can_have_taken() {
    // The other tenant has one complete response of 3.2 s.
    for (choices, ending, seconds, has_used_more) in [
        (1, Ending::Refused, 10, false),
        (20_000, Ending::Refused, 10, false),
        (u32::MAX, Ending::Refused, 1, false),
        (20_000, Ending::Cancelled, 1, false),
        (u32::MAX, Ending::Done { cached_tokens: None }, 1, false),
        (20_000, Ending::Cancelled, 60, true),
    ] {
        let mut bench = Bench::new(1, QueueLimits::default());
        for (tenant, choices, time_ms, ended) in [
            (0, 1, 3_200, crate::fixtures::served(200)),
            (1, choices, seconds * 1_000, ending.into()),
        ] {
            let facts = RequestFacts {
                streamed: false,
                choices,
                ..request(100)
            };
            let (routing, arrived) = (&mut bench.routing, RequestEvent::Arrived(of_tenant(tenant, 1)));
            let Action::Send(sent) = routing.handle_request(bench.now, &facts, NOTHING_CACHED, arrived) else {
                panic!("the engine is idle")
            };
            bench.now = bench.now.plus(Micros::from_ms(time_ms));
            routing.handle_end(bench.now, sent.ticket, ended);
        }
        let [_, chooser, reader] = [2, 1, 0].map(|tenant| bench.offer(20_000, of_tenant(tenant, 1)));
        bench.run_until_empty();
        let is_later = bench.wait_ms(chooser) > bench.wait_ms(reader);
        assert_eq!(is_later, has_used_more, "{choices} {ending:?} {seconds}");
    }
}
