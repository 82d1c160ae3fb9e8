//! The requests of one class can have different SLOs, and lower classes have to respect the tightest.

use cairn_routing::{Action, AttemptResult, Claim, RequestEvent};

use crate::fixtures::{Drive, cold, core, ms, request, workers};

#[test]
fn class_has_the_tightest_ttft_slo_of_its_last_minute() {
    let mut routing = core(1, &workers(1));
    for (at_ms, slo_ms, tightest_ms) in [
        (0, 20_000, 20_000),
        (1_000, 1_500, 1_500),
        (2_000, 20_000, 1_500),
        (55_000, 7_000, 1_500),
        (80_000, 20_000, 7_000),
        (130_000, 20_000, 20_000),
    ] {
        let now = ms(at_ms);
        let arrived = RequestEvent::Arrived(Claim {
            ttft_slo: Some(ms(slo_ms)),
            ..Claim::default()
        });
        let Action::Send(sent) = routing.handle_request(now, &request(100), &cold, arrived) else {
            panic!("the engine is idle")
        };
        assert_eq!(routing.frame(now).classes[0].ttft_slo, Some(ms(tightest_ms)), "{at_ms}");
        routing.end(now, sent.ticket, AttemptResult::Cancelled);
    }
}
