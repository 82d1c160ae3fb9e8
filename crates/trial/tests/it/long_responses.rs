//! The floor judges long responses by their pace, before they end.

use cairn_trial::{Decoding, Outcome, Request, Schedule, Side, Trial};

use crate::support::{complete, design, open, request};

/// A response takes five minutes at the usual TPOT of 20 ms. The SLO is 25 ms.
const TOKENS: f64 = 15_000.0;
const DURATION_S: u64 = 1_200;

/// Cairn has the first slice or the second one, of five minutes each.
fn trial(first: Side) -> Trial {
    let mut schedules = (0..).map(|seed| Schedule::new(seed, 300_000, DURATION_S * 1_000).unwrap());
    let schedule = schedules.find(|schedule| schedule.slice_at(0) == Some((0, first)));
    Trial::new(design(), schedule.unwrap())
}

fn long(trial: &Trial, arrival_ms: u64, streamed: bool) -> Request {
    Request {
        streamed,
        ttft_ms: streamed.then_some(0.0),
        tpot_ms: streamed.then_some(20.0),
        end_to_end_ms: 20.0 * TOKENS,
        output_tokens: TOKENS as u64,
        ..request(trial, arrival_ms, true)
    }
}

fn standby(streamed: bool) -> Trial {
    let mut trial = Trial::new(design(), Schedule::new(1, 900_000, 7_200_000).unwrap());
    (0..7_200).for_each(|second| trial.observe(long(&trial, second * 1_000, streamed)));
    Trial::standby(&complete(&trial), 7_200_000, None).unwrap()
}

/// The second at which a run with one request a second stops. `tpot_ms` gives the pace of all responses in a second.
fn stop_s(mut run: Trial, streamed: bool, tpot_ms: impl Fn(u64) -> f64) -> Option<u64> {
    let mut running: Vec<(Request, f64)> = Vec::new();
    let mut generated = 0.0;
    (1..=600).find(|second| {
        let now_ms = second * 1_000;
        running.push((long(&run, now_ms - 1_000, streamed), 0.0));
        for (request, tokens) in &mut running {
            *tokens += 1e3 / tpot_ms(*second);
            generated += 1e3 / tpot_ms(*second);
            request.end_to_end_ms = (now_ms - request.arrival_ms) as f64;
            request.tpot_ms = streamed.then_some(request.end_to_end_ms / *tokens);
        }
        let decoding = Decoding {
            tokens: generated as u64,
            running: running.len() as u64,
        };
        run.observe_decoding(now_ms, Some(decoding));
        (running.extract_if(.., |(_, tokens)| *tokens >= TOKENS)).for_each(|(request, _)| run.observe(request));
        let so_far = |(request, tokens): &(Request, f64)| Request {
            outcome: Outcome::Open,
            output_tokens: if streamed { *tokens as u64 } else { 0 },
            ..request.clone()
        };
        let open = Vec::from_iter(running.iter().map(so_far));
        run.check_floor(now_ms, &open).is_some()
    })
}

#[test]
fn slow_tokens_stop_a_run_within_a_minute() {
    for streamed in [true, false] {
        for run in [standby(streamed), trial(Side::Rival)] {
            let stop = stop_s(run, streamed, |second| if second < 400 { 20.0 } else { 28.0 });
            assert!((Some(400)..Some(460)).contains(&stop), "{streamed}: {stop:?}");
        }
    }
}

#[test]
fn open_responses_of_the_rival_keep_the_floor_up() {
    let stop = stop_s(
        trial(Side::Rival),
        true,
        |second| if second < 300 { 20.0 } else { 28.0 },
    );
    assert!((Some(300)..Some(360)).contains(&stop), "{stop:?}");
}

#[test]
fn long_responses_and_short_stalls_stop_nothing() {
    for streamed in [true, false] {
        let with_stalls = |second| if second % 100 < 3 { 1_000.0 } else { 20.0 };
        assert_eq!(stop_s(standby(streamed), streamed, with_stalls), None);
    }
}

#[test]
fn response_without_a_stream_may_use_its_ttft_slo() {
    assert_eq!(stop_s(standby(false), false, |_| 25.4), None);
}

#[test]
fn unknown_or_reset_counters_stop_nothing() {
    let counters: [fn(u64) -> Option<u64>; 3] = [|_| None, |_| Some(7), |second| Some(second % 9 * 100)];
    for tokens in counters {
        let mut run = trial(Side::Cairn);
        run.observe_before(&long(&run, 0, false));
        let requests = Vec::from_iter((0..90).map(|second| long(&run, second * 1_000, false)));
        for second in 0..90 {
            let decoding = tokens(second).map(|tokens| Decoding { tokens, running: 90 });
            run.observe_decoding(second * 1_000, decoding);
        }
        let open = Vec::from_iter(requests.iter().filter_map(|one| open(one, 90_000)));
        assert_eq!(run.check_floor(90_000, &open), None);
    }
}
