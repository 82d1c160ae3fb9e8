//! Speeds that are too low reject no prompt for good.

use cairn_routing::{Action, Claim, Micros, RequestEvent, RequestFacts, ResponseEvent, Routing, Sent, Setting};

use crate::fixtures::{Drive, cold, core, keys, ms, request, served, workers};

/// Offers a prompt every second, for which a new router predicts about 1.6 s. Returns which ones were sent.
fn sent(routing: &mut Routing, deadline: Micros, prefill: Micros) -> Vec<bool> {
    let claim = Claim {
        deadline: Some(deadline),
        ..Claim::default()
    };
    let mut now = Micros(0);
    let offer = |number| {
        now = now.plus(ms(1_000));
        let prompt = keys(number, 1_250);
        let facts = RequestFacts {
            keys: &prompt,
            ..request(20_000)
        };
        let action = routing.handle_request(now, &facts, &cold, RequestEvent::Arrived(claim));
        let Action::Send(Sent { mut ticket, .. }) = action else {
            return false;
        };
        now = now.plus(prefill);
        routing.handle_response(now, &mut ticket, ResponseEvent::FirstToken);
        routing.handle_end(now, ticket, served(1));
        true
    };
    (0..200).map(offer).collect()
}

fn count(sent: &[bool]) -> usize {
    sent.iter().filter(|is_sent| **is_sent).count()
}

#[test]
fn prompts_that_meet_their_deadline_are_soon_served() {
    let sent = sent(&mut core(1, &workers(2)), ms(800), ms(400));
    assert_eq!(sent[..4], [false; 4]);
    assert_eq!(count(&sent[60..]), 140, "{sent:?}");
}

#[test]
fn prompts_that_miss_their_deadline_take_little_time() {
    let sent = sent(&mut core(1, &workers(2)), ms(800), ms(2_000));
    assert!((1..=25).contains(&count(&sent)), "{sent:?}");
}

#[test]
fn no_probe_is_sent_if_it_could_not_help() {
    assert_eq!(count(&sent(&mut core(1, &workers(2)), ms(50), ms(400))), 0);

    let routing = &mut core(1, &workers(2));
    routing.configure(Setting::LearnSpeeds(false)).unwrap();
    assert_eq!(count(&sent(routing, ms(800), ms(400))), 0);
}

#[test]
fn no_probe_delays_the_requests_of_others() {
    let routing = &mut core(1, &workers(1));
    let claim = Claim {
        deadline: Some(ms(800)),
        ..Claim::default()
    };
    for second in 1..100 {
        let now = ms(1_000 * second);
        let (_, mut ticket) = routing.send(now, &request(50), &cold);
        routing.handle_response(now.plus(ms(20)), &mut ticket, ResponseEvent::FirstToken);
        routing.handle_end(now.plus(ms(20)), ticket, served(1));

        let action = routing.handle_request(now.plus(ms(500)), &request(30_000), &cold, RequestEvent::Arrived(claim));
        assert!(matches!(action, Action::Refuse(_)), "{second}");
    }
}
