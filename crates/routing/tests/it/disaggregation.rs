//! P/D disaggregation: when a request gets a pair of workers, and what happens when a pair fails.

use crate::fixtures::{self, Drive, core, ms, request, workers};
use cairn_index::{Role, WorkerId};
use cairn_routing::{
    AttemptReport, AttemptResult, Failure, LoadReport, Micros, Plan, Reach, Reason, RequestFacts, ResponseEvent, Reuse,
    Shown, WorkerEvent, WorkerFacts,
};

const NONE: fn(WorkerId) -> Reuse = |_| Reuse::default();

fn split_fleet() -> Vec<WorkerFacts> {
    let mut fleet = workers(4);
    for facts in &mut fleet {
        facts.role = if facts.worker.0 < 2 {
            Role::Prefill
        } else {
            Role::Decode
        };
    }
    fleet
}

fn splittable<'a>(tokens: u32) -> RequestFacts<'a> {
    RequestFacts {
        may_split: true,
        ..request(tokens)
    }
}

#[test]
fn request_is_split_only_if_that_costs_less() {
    let mut routing = core(1, &split_fleet());
    // A short prompt on idle decode workers: the transfer would take longer than the prefill.
    let short = routing.choose(ms(0), &splittable(64), &NONE).unwrap();
    assert!(
        matches!(short.plan, Plan::Whole { worker } if worker.0 >= 2),
        "{short:?}"
    );
    // Busy decode workers: a long prefill would delay the running responses more than the transfer takes.
    for _ in 0..40 {
        let (_, mut ticket) = routing.send(ms(0), &request(200), &NONE);
        routing.handle_response(ms(1), &mut ticket, ResponseEvent::FirstTokenDue);
        fixtures::keep(ticket);
    }
    let long = routing.choose(ms(2), &splittable(16_000), &NONE).unwrap();
    assert!(
        matches!(long.plan, Plan::Split { prefill, decode } if prefill.0 < 2 && decode.0 >= 2),
        "{long:?}"
    );
    assert_eq!(long.reason, Reason::Split);
    // A decode worker has all but the end of the prompt cached, and so serves the whole request.
    let held = |w: WorkerId| Reuse {
        gpu: if w.0 == 3 { 15_984 } else { 0 },
        ..Reuse::default()
    };
    let warm = routing.choose(ms(3), &splittable(16_000), &held).unwrap();
    assert_eq!(warm.plan, Plan::Whole { worker: WorkerId(3) });
    let record = routing.status(ms(3)).record(&warm, &splittable(16_000));
    assert_eq!(record.verify(), Ok(()));
}

#[test]
fn split_releases_both_workers_for_every_outcome() {
    let mut fleet = split_fleet();
    for facts in &mut fleet {
        facts.decode_serves_whole = false;
    }
    for ending in [
        AttemptResult::Done { cached_tokens: Some(0) },
        AttemptResult::Cancelled,
        AttemptResult::Failed(Failure::Unreachable),
        AttemptResult::Failed(Failure::Overloaded { after: None }),
        AttemptResult::Refused,
    ] {
        for stage in 0..3 {
            let mut routing = core(1, &fleet);
            let facts = splittable(4_000);
            let (choice, mut ticket) = routing.send(ms(0), &facts, &NONE);
            let Plan::Split { prefill, decode } = choice.plan else {
                panic!("the request must be split, since decode workers can't serve whole requests")
            };
            let load = |routing: &cairn_routing::Routing| {
                (
                    routing.status(ms(0)).load(prefill).in_flight(),
                    routing.status(ms(0)).load(decode).in_flight(),
                )
            };
            assert_eq!(load(&routing), (1, 1));
            if stage > 0 {
                routing.handle_response(ms(1), &mut ticket, ResponseEvent::PrefillDone);
                assert_eq!(load(&routing), (0, 1));
            }
            if stage > 1 {
                routing.handle_response(ms(2), &mut ticket, ResponseEvent::FirstToken);
            }
            let blamed = Some(decode);
            routing.handle_end(
                ms(3),
                ticket,
                AttemptReport {
                    blamed,
                    ..ending.into()
                },
            );
            assert_eq!(load(&routing), (0, 0), "{ending:?} at {stage}");
            assert_eq!(routing.status(Micros(0)).released_twice(), 0);
        }
    }
}

/// vLLM reports a request as waiting during its transfer.
#[test]
fn split_without_a_stream_runs_once_its_decode_worker_has_room() {
    let mut fleet = split_fleet()[1..3].to_vec();
    fleet[1].decode_serves_whole = false;
    let decode = fleet[1].worker;
    let mut routing = core(1, &fleet);
    let facts = RequestFacts {
        streamed: false,
        ..splittable(4_000)
    };
    let [mut first, mut second] = [0, 1].map(|at| routing.send(ms(at), &facts, &NONE).1);
    routing.handle_response(ms(2), &mut first, ResponseEvent::PrefillDone);
    for (at, running, waiting) in [(500, 1, 1), (1_000, 1, 1), (1_500, 2, 0)] {
        let report = LoadReport {
            running,
            waiting,
            ..LoadReport::default()
        };
        routing.handle_worker(ms(at), decode, WorkerEvent::Load(report));
        if at == 500 {
            routing.handle_response(ms(at), &mut second, ResponseEvent::PrefillDone);
        }
        let watch = ResponseEvent::Watch {
            shown: Shown::default(),
            reach: &|_| Reach::Answers,
            movable: None,
        };
        routing.handle_response(ms(at), &mut second, watch);
        assert_eq!(routing.status(ms(at)).load(decode).running(), running, "{at}");
    }
    fixtures::keep(first);
    fixtures::keep(second);
}

#[test]
fn pair_with_failing_transfers_is_avoided_for_a_while() {
    let mut fleet = split_fleet();
    fleet.truncate(3);
    let mut routing = core(1, &fleet);
    for _ in 0..40 {
        let (_, mut ticket) = routing.send(ms(0), &request(200), &NONE);
        routing.handle_response(ms(1), &mut ticket, ResponseEvent::FirstTokenDue);
        fixtures::keep(ticket);
    }
    let facts = splittable(16_000);
    let mut avoided = std::collections::BTreeSet::new();
    let mut whole_at = None;
    for i in 0..20u64 {
        let now = ms(10 + i * 250);
        let choice = routing.choose(now, &facts, &NONE).unwrap();
        let Plan::Split { prefill, .. } = choice.plan else {
            whole_at = Some(now);
            break;
        };
        avoided.insert(prefill);
        let mut ticket = routing.send(now, &facts, &NONE).1;
        routing.handle_response(now, &mut ticket, ResponseEvent::TransferFailed);
        routing.end(now, ticket, AttemptResult::Cancelled);
    }
    assert_eq!(avoided.len(), 2, "both prefill workers were tried");
    let at = whole_at.expect("a decode worker serves the whole request once both pairs are avoided");
    let record = {
        let c = routing.choose(at, &facts, &NONE).unwrap();
        routing.status(at).record(&c, &facts)
    };
    assert_eq!(record.avoided.len(), 2);
    assert_eq!(record.verify(), Ok(()));
    let later = routing.choose(at.plus(ms(31_000)), &facts, &NONE).unwrap();
    assert!(
        matches!(later.plan, Plan::Split { .. }),
        "a probe is due after 30 s: {later:?}"
    );
}

/// Two prefill and two decode workers. The decode workers stream 40 responses, so a long prompt is split.
fn busy_split_fleet() -> cairn_routing::Routing {
    let mut routing = core(1, &split_fleet());
    for _ in 0..40 {
        let (_, mut ticket) = routing.send(ms(0), &request(200), &NONE);
        routing.handle_response(ms(1), &mut ticket, ResponseEvent::FirstTokenDue);
        fixtures::keep(ticket);
    }
    routing
}

/// Offers a long prompt every 10 s. Returns for each round whether the prompt was split.
fn splits_with(routing: &mut cairn_routing::Routing, rounds: std::ops::Range<u64>, transfer: Micros) -> Vec<bool> {
    let facts = splittable(16_000);
    let split = |round: u64| {
        let now = ms(2 + round * 10_000);
        let choice = routing.choose(now, &facts, &NONE).unwrap();
        assert_eq!(routing.status(now).record(&choice, &facts).verify(), Ok(()));
        if let Plan::Whole { .. } = choice.plan {
            return false;
        }
        let mut ticket = routing.send(now, &facts, &NONE).1;
        let prefilled = now.plus(ms(1_300));
        routing.handle_response(prefilled, &mut ticket, ResponseEvent::PrefillDone);
        routing.handle_response(prefilled.plus(transfer), &mut ticket, ResponseEvent::FirstToken);
        routing.end(
            prefilled.plus(ms(6_000)),
            ticket,
            AttemptResult::Done { cached_tokens: None },
        );
        true
    };
    rounds.map(split).collect()
}

#[test]
fn slow_transfers_stop_splits_until_they_are_quick_again() {
    let mut routing = busy_split_fleet();
    let slow = splits_with(&mut routing, 0..30, ms(5_000));
    let probes = slow[9..].iter().filter(|is_split| **is_split).count();
    assert!(slow[0] && probes == 7, "only a probe every 30 s is split: {slow:?}");
    let quick = splits_with(&mut routing, 30..45, ms(100));
    assert!(quick[3..].iter().all(|is_split| *is_split), "{quick:?}");
}

#[test]
fn pair_uses_doubted_workers_if_their_role_has_no_other() {
    for (doubted, prefill, decode) in [([0, 1], 0..2, 2..4), ([2, 3], 0..2, 2..4), ([0, 2], 1..2, 3..4)] {
        let mut fleet = split_fleet();
        for (at, facts) in fleet.iter_mut().enumerate() {
            (facts.decode_serves_whole, facts.fails_checks) = (false, doubted.contains(&at));
        }
        let (mut routing, facts) = (core(1, &fleet), splittable(4_000));
        let choice = routing.choose(ms(0), &facts, &NONE).unwrap();
        assert!(prefill.contains(&choice.prefill_worker().0) && decode.contains(&choice.answering_worker().0));
        assert_eq!(routing.status(ms(0)).record(&choice, &facts).verify(), Ok(()));
    }
}

#[test]
fn prefill_workers_serve_whole_requests_without_decoders() {
    for serves_whole in [true, false] {
        let mut fleet = split_fleet();
        fleet
            .iter_mut()
            .for_each(|facts| facts.decode_serves_whole = serves_whole);
        (fleet[2].healthy, fleet[3].draining) = (false, true);
        let (mut routing, facts) = (core(1, &fleet), splittable(4_000));
        assert!(routing.status(ms(0)).lacks_decoders(fixtures::POOL));
        let choice = routing.choose(ms(0), &facts, &NONE);
        assert_eq!(choice.is_ok(), serves_whole);
        if let Ok(choice) = choice {
            assert!(
                matches!(choice.plan, Plan::Whole { worker } if worker.0 < 2),
                "{choice:?}"
            );
            assert_eq!(routing.status(ms(0)).record(&choice, &facts).verify(), Ok(()));
        }
        // A paused decode worker will be back.
        (fleet[3].draining, fleet[3].asleep) = (false, true);
        assert!(core(1, &fleet).choose(ms(0), &facts, &NONE).is_err());
    }
}
