//! Trials with made-up requests.

use cairn_trial::{Design, Forecast, Outcome, Report, Request, Schedule, Side, Trial, TrialState};

pub const SLICE_MS: u64 = 60_000;

pub fn design() -> Design {
    Design {
        pool: "chat".into(),
        rival: "http://old-router:8000".into(),
        rival_is_router: true,
        engines: 12,
        spare: 3,
        slo_ttft_ms: Some(10_000.0),
        slo_tpot_ms: Some(25.0),
        ..Design::default()
    }
}

pub fn priced() -> Design {
    Design {
        gpus_per_engine: Some(4.0),
        gpu_hour_price: Some(2.5),
        currency: ("$".into(), String::new()),
        forecast: Some(Forecast {
            engines: 9,
            attainment: 0.96,
        }),
        ..design()
    }
}

pub fn trial(design: Design, seed: u64, pairs: u64) -> Trial {
    Trial::new(design, Schedule::new(seed, SLICE_MS, 2 * pairs * SLICE_MS).unwrap())
}

/// A complete stream on the scheduled side.
pub fn request(trial: &Trial, arrival_ms: u64, is_in_time: bool) -> Request {
    waiting(trial, arrival_ms, if is_in_time { 500 } else { 12_000 })
}

/// Like [`request`], with this TTFT.
pub fn waiting(trial: &Trial, arrival_ms: u64, ttft_ms: u64) -> Request {
    let ttft_ms = ttft_ms as f64;
    Request {
        arrival_ms,
        side: side_at(trial, arrival_ms),
        outcome: Outcome::Done,
        streamed: true,
        ttft_ms: Some(ttft_ms),
        tpot_ms: Some(20.0),
        end_to_end_ms: ttft_ms + 2_000.0,
        prompt_tokens: 1_000,
        cached_tokens: Some(250),
        output_tokens: 101,
        class: None,
        slo: None,
    }
}

pub fn side_at(trial: &Trial, ms: u64) -> Side {
    trial.schedule().slice_at(ms).map_or(Side::Rival, |(_, side)| side)
}

/// What a router sees of a request at `now_ms`; `None` once it has ended.
pub fn open(request: &Request, now_ms: u64) -> Option<Request> {
    let age_ms = (now_ms - request.arrival_ms) as f64;
    (age_ms < request.end_to_end_ms).then(|| Request {
        outcome: Outcome::Open,
        ttft_ms: request.ttft_ms.filter(|ms| *ms <= age_ms),
        tpot_ms: None,
        end_to_end_ms: age_ms,
        output_tokens: 0,
        ..request.clone()
    })
}

/// Sends 20 requests a second. Of each 100, `percent` gives those in time, for a side and a time within its slice.
pub fn filled(mut trial: Trial, percent: impl Fn(Side, u64) -> u64) -> Trial {
    for number in 0..trial.schedule().duration_ms() / 50 {
        let at = number * 50;
        let is_in_time = number * 37 % 100 < percent(side_at(&trial, at), at % SLICE_MS);
        trial.observe(request(&trial, at, is_in_time));
    }
    trial
}

pub fn steady(design: Design, pairs: u64, cairn: u64, rival: u64) -> Trial {
    filled(
        trial(design, 1, pairs),
        |side, _| if side == Side::Cairn { cairn } else { rival },
    )
}

pub fn complete(trial: &Trial) -> Report {
    trial.report(trial.schedule().duration_ms(), &TrialState::Complete, &[])
}
