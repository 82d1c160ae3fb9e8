//! Requests with several prompts or choices.

use cairn_routing::{Action, Claim, Micros, RequestEvent, RequestFacts, Routing};

use crate::fixtures::{cold, named, request, workers};

fn arrive(routing: &mut Routing, request: &RequestFacts<'_>, claim: Claim) -> Action {
    routing.handle_request(Micros(0), request, &cold, RequestEvent::Arrived(claim))
}

fn with_sequences<'a>(tokens: u32, (prompts, choices): (u32, u32)) -> RequestFacts<'a> {
    RequestFacts {
        prompts,
        choices,
        streamed: false,
        max_output: 1,
        expected_output: 1,
        ..request(tokens)
    }
}

/// The predicted TTFT of a short prompt behind such a request, at that request's router and at another router.
fn ttfts_behind(sequences: (u32, u32)) -> [u64; 2] {
    let [mut own, mut other] = ["own", "other"].map(|name| named(name, 1, &workers(1)));
    let first = arrive(&mut own, &with_sequences(4_096, sequences), Claim::default());
    assert!(matches!(first, Action::Send(_)));
    other.handle_frame(Micros(0), &own.frame(Micros(0)));
    [own, other].map(|mut routing| {
        let explained = routing.explain(Micros(0), &request(12), &cold, Claim::default());
        explained.unwrap().0.terms.ttft().0
    })
}

#[test]
fn sequences_of_a_request_share_one_prefill() {
    let single = ttfts_behind((1, 1));
    for sequences in [(256, 1), (1, 8), (16, 16), (u32::MAX, u32::MAX)] {
        let several = ttfts_behind(sequences);
        let is_close = |at: usize| several[at] < single[at] + single[at] / 10;
        assert!(is_close(0) && is_close(1), "{sequences:?}: {several:?}, not {single:?}");
    }
}

#[test]
fn choices_do_not_keep_prompts_from_an_engine() {
    let sent_at_once = |tokens, choices| {
        let (mut routing, request) = (named("own", 1, &workers(1)), with_sequences(tokens, (1, choices)));
        let is_sent = |_: &u32| matches!(arrive(&mut routing, &request, Claim::default()), Action::Send(_));
        (0..48).take_while(is_sent).count()
    };
    for tokens in [300, 3_000, 8_000] {
        assert_eq!(sent_at_once(tokens, 8), sent_at_once(tokens, 1), "{tokens} tokens");
    }
}
