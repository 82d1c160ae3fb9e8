//! Requests go where running responses have slack, and wait for it within their own targets.

use cairn_index::WorkerId;
use cairn_routing::{
    Action, AttemptReport, AttemptResult, Claim, Fit, ONE_MISS, Obstacle, Reach, RequestEvent, RequestFacts,
    ResponseEvent, Reuse, RouterName, Routing, Sent, Shown, Ticket,
};

use crate::fixtures::{Drive, cold, core, ms, request, served, with_targets, workers};

const LONG: u32 = 30_000;

/// Starts three responses on worker 0 or 1. A step takes 16 ms.
pub fn start(routing: &mut Routing, at_ms: u64, worker: u32, streamed: bool) -> Vec<Ticket> {
    let facts = RequestFacts {
        excluded: &[WorkerId(1 - worker)],
        streamed,
        ..request(10)
    };
    let one = |_| {
        let Action::Send(Sent { mut ticket, .. }) =
            routing.handle_request(ms(at_ms), &facts, &cold, RequestEvent::Arrived(with_targets()))
        else {
            panic!("a short prompt waits")
        };
        if streamed {
            routing.handle_response(ms(at_ms), &mut ticket, ResponseEvent::FirstTokenDue);
        }
        ticket
    };
    (0..3).map(one).collect()
}

fn chosen(routing: &mut Routing, at_ms: u64) -> u32 {
    let (decision, _) = routing
        .explain(ms(at_ms), &request(LONG), &cold, with_targets())
        .unwrap();
    decision.prefill_worker().0
}

/// Long responses have time to catch up after a stall. But those of a batch job say nothing about the others.
#[test]
fn long_responses_of_a_job_give_no_slack_to_others() {
    let seen_after_long_responses = |class: i32| {
        let mut routing = core(1, &workers(2));
        let claim = Claim {
            class,
            ..Claim::default()
        };
        for (claim, tokens, first_ms) in [(with_targets(), 100, 0), (claim, 3_000, 10_000)] {
            for at in (0..100).map(|number| ms(first_ms + 100 * number)) {
                let Action::Send(sent) = routing.handle_request(at, &request(10), &cold, RequestEvent::Arrived(claim))
                else {
                    panic!("a short prompt waits")
                };
                // A client that leaves teaches a length, but no speed.
                let report = AttemptReport {
                    ending: AttemptResult::Cancelled,
                    ..served(tokens)
                };
                routing.handle_end(at, sent.ticket, report);
            }
        }
        let _young = start(&mut routing, 600_000, 0, true);
        let (decision, _) = (routing.explain(ms(600_000), &request(4 * LONG), &cold, with_targets())).unwrap();
        let inputs = &decision.candidate(WorkerId(0)).unwrap().inputs;
        (
            inputs.expected_output,
            f64::from(inputs.risk.paused) / f64::from(ONE_MISS),
        )
    };
    let [(tokens, misses), (long_tokens, long_misses)] = [-1, 0].map(seen_after_long_responses);
    assert!(tokens == 100 && misses > 2.8, "{tokens}, {misses}");
    assert!(long_tokens > 2_000 && long_misses < 2.0, "{long_tokens}, {long_misses}");
}

#[test]
fn long_prompt_pauses_many_old_responses_rather_than_few_young_ones() {
    for streamed in [true, false] {
        let (mut routing, mut other) = (core(1, &workers(2)), core(2, &workers(2)));
        let _old = [0, 200, 400].map(|at| start(&mut routing, at, 0, streamed));
        let _young = start(&mut routing, 9_800, 1, streamed);
        assert_eq!(chosen(&mut routing, 10_000), 0);

        let mut frame = routing.frame(ms(10_000));
        frame.router = RouterName("first".to_owned());
        other.handle_frame(ms(10_000), &frame);
        assert_eq!(chosen(&mut other, 10_000), 0);
        // The load alone gives the other choice.
        frame.workers.iter_mut().for_each(|load| load.slack.clear());
        frame.n += 1;
        other.handle_frame(ms(10_000), &frame);
        assert_eq!(chosen(&mut other, 10_000), 1);
    }
}

#[test]
fn events_of_a_stream_correct_the_model() {
    for behind in [0, 1] {
        let mut routing = core(1, &workers(2));
        let mut tickets = [0, 1].map(|worker| start(&mut routing, 0, worker, true));
        for ticket in &mut tickets[behind] {
            let watch = ResponseEvent::Watch {
                shown: Shown::of_events(250),
                reach: &|_| Reach::Answers,
                movable: None,
            };
            routing.handle_response(ms(10_000), ticket, watch);
        }
        assert_eq!(chosen(&mut routing, 10_000), 1 - behind as u32);
    }
}

#[test]
fn harmful_prompt_waits_only_within_its_own_target() {
    let mut routing = core(1, &workers(1));
    let tickets = start(&mut routing, 60_000, 0, true);
    let waits = |routing: &mut Routing, at_ms, tokens, claim| {
        let (_, fits) = routing.explain(ms(at_ms), &request(tokens), &cold, claim).unwrap();
        fits[&WorkerId(0)] == Fit::Later(Obstacle::Responses)
    };
    let background = Claim {
        class: -10,
        waited: ms(20_000),
        ..Claim::default()
    };
    for (tokens, claim, expected) in [
        (LONG, with_targets(), true),
        (1_000, with_targets(), false),
        (
            LONG,
            Claim {
                waited: ms(6_000),
                ..with_targets()
            },
            false,
        ),
        (
            LONG,
            Claim {
                deadline: Some(ms(3_000)),
                ..with_targets()
            },
            false,
        ),
        (LONG, background, true),
        (LONG, Claim { class: 0, ..background }, false),
    ] {
        assert_eq!(
            waits(&mut routing, 60_000, tokens, claim),
            expected,
            "{tokens} tokens, {claim:?}"
        );
    }
    assert!(!waits(&mut routing, 65_000, LONG, background), "they have gained slack");
    for ticket in tickets.into_iter().chain(start(&mut routing, 65_000, 0, true)) {
        routing.end(ms(65_000), ticket, AttemptResult::Cancelled);
    }
    assert!(!waits(&mut routing, 65_000, LONG, with_targets()), "they have ended");
}

/// Why a new request can't go to worker 0; `None` if it can.
fn obstacle(routing: &mut Routing, at_ms: u64, request: &RequestFacts<'_>, claim: Claim) -> Option<Obstacle> {
    let (_, fits) = routing.explain(ms(at_ms), request, &cold, claim).unwrap();
    match fits[&WorkerId(0)] {
        Fit::Later(obstacle) => Some(obstacle),
        Fit::Now | Fit::Never(_) => None,
    }
}

#[test]
fn slack_binds_lower_classes_and_never_higher_ones() {
    let (mut routing, mut other) = (core(1, &workers(1)), core(2, &workers(1)));
    let _young = start(&mut routing, 60_000, 0, true);
    let mut frame = routing.frame(ms(60_000));
    frame.router = RouterName("first".to_owned());
    other.handle_frame(ms(60_000), &frame);
    let late = Claim {
        ttft_slo: Some(ms(1)),
        ..with_targets()
    };
    for routing in [&mut routing, &mut other] {
        for claim in [Claim::default(), with_targets(), late] {
            for tokens in [3_800, LONG] {
                let mut of_class = |class| obstacle(routing, 60_000, &request(tokens), Claim { class, ..claim });
                assert_eq!([of_class(-1), of_class(1)], [Some(Obstacle::Responses), None]);
            }
        }
        let higher = Claim {
            class: 1,
            ..Claim::default()
        };
        let (decision, _) = routing.explain(ms(60_000), &request(LONG), &cold, higher).unwrap();
        assert_eq!(decision.terms.risk_us, 0);
    }
}

#[test]
fn targets_of_one_pool_change_nothing_in_another() {
    let terms = |has_targets: bool| {
        let mut fleet = workers(4);
        (fleet[2].pool, fleet[3].pool) = ("other".to_owned(), "other".to_owned());
        let mut routing = core(1, &fleet);
        let _tickets = has_targets.then(|| start(&mut routing, 0, 0, true));
        let facts = RequestFacts {
            pool: "other",
            ..request(LONG)
        };
        let sent = [0, 1_000, 2_000, 3_000].map(|at| routing.send(ms(at), &facts, &cold));
        let mut costs = Vec::from_iter(sent.map(|(decision, _)| decision.terms));
        costs.push(routing.choose(ms(4_000), &facts, &cold).unwrap().terms);
        costs
    };
    assert_eq!(terms(true), terms(false));
}

#[test]
fn choice_that_would_be_refused_loses() {
    let mut routing = core(1, &workers(2));
    let _young: Vec<_> = (0..8).map(|_| start(&mut routing, 60_000, 0, true)).collect();
    let cached = |worker: WorkerId| Reuse {
        gpu: if worker.0 == 0 { LONG - 3_000 } else { 0 },
        ..Reuse::default()
    };
    for (deadline, expected) in [(None, 1), (Some(ms(60_000)), 1), (Some(ms(2_000)), 0)] {
        let claim = Claim {
            deadline,
            ..with_targets()
        };
        let (decision, _) = routing.explain(ms(60_000), &request(LONG), &cached, claim).unwrap();
        assert_eq!(decision.prefill_worker().0, expected, "{deadline:?}");
    }
}

#[test]
fn target_out_of_reach_holds_no_lower_class() {
    let mut routing = core(1, &workers(1));
    let claim = Claim {
        tpot_slo: Some(ms(1)),
        ..Claim::default()
    };
    let Action::Send(Sent { mut ticket, .. }) =
        routing.handle_request(ms(0), &request(10), &cold, RequestEvent::Arrived(claim))
    else {
        panic!("a short prompt waits")
    };
    routing.handle_response(ms(30), &mut ticket, ResponseEvent::FirstTokenDue);
    let lower = Claim {
        class: -1,
        ..Claim::default()
    };
    assert_eq!(obstacle(&mut routing, 500, &request(LONG), lower), None);
    let (decision, _) = routing.explain(ms(500), &request(LONG), &cold, lower).unwrap();
    assert!(decision.terms.risk_us > 0, "delaying it further still costs something");
}
