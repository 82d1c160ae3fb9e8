//! The head of the screen: the router, and what happened in the last minute.

use cairn_router::pages::fleet::Fleet;
use cairn_router::pages::history::{Counts, Samples};
use cairn_router::pages::status::ViewState;
use serde::Serialize;

/// One line about the router.
pub fn summary(fleet: &Fleet, last_minute: &LastMinute) -> String {
    let ready = fleet.workers.iter().filter(|worker| worker.state == "ready").count();
    let optional = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
    let part = match fleet.other_routers {
        0 => String::new(),
        others => format!(" (1 of {} routers)", others + 1),
    };
    format!(
        "{}{part}  {ready} of {} workers ready  {} in flight  {:.1} requests/s  {} tokens reused  TTFT p95 {}",
        fleet.router,
        fleet.workers_total,
        fleet.in_flight,
        last_minute.requests_per_s,
        optional(last_minute.reused_share.map(percent)),
        optional(last_minute.ttft_p95_ms.map(|ms| format!("{ms:.0} ms"))),
    )
}

/// The problem with the router's copy of the index; empty if there is none.
pub fn view_problem(fleet: &Fleet) -> &'static str {
    match fleet.view.state {
        ViewState::Current => "",
        // Also if none is configured.
        ViewState::Absent => "without an index",
        ViewState::Last | ViewState::Other(_) => "the index doesn't respond",
    }
}

/// A share as text.
pub fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

/// Sums over the samples of a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LastMinute {
    /// Responses per second.
    pub requests_per_s: f64,
    /// Responses with status 429 or a server error.
    pub failures: f64,
    /// Share of prompt tokens that engines reused by the engines' reports, or by the router's prediction if none
    /// reported.
    pub reused_share: Option<f64>,
    /// The highest 95th percentile of the time to first token of all samples.
    pub ttft_p95_ms: Option<f64>,
}

impl LastMinute {
    /// Adds up the samples.
    pub fn of(history: &Samples) -> Self {
        let samples = &history.samples;
        let sum = |count: fn(&Counts) -> u64| samples.iter().map(|sample| count(&sample.counts) as f64).sum::<f64>();
        let seconds = samples.len() as f64 * history.step_ms as f64 / 1e3;
        let share = |part: f64, whole: f64| (whole > 0.0).then(|| part / whole);
        let reported = share(sum(|c| c.reported_cached_tokens), sum(|c| c.reported_prompt_tokens));
        let predicted = share(sum(|c| c.predicted_tokens), sum(|c| c.prompt_tokens));
        Self {
            requests_per_s: share(sum(|c| c.requests), seconds).unwrap_or(0.0),
            failures: sum(|c| c.failures),
            reused_share: reported.or(predicted),
            ttft_p95_ms: samples
                .iter()
                .filter_map(|sample| sample.ttft_p95_ms)
                .max_by(f64::total_cmp),
        }
    }
}
