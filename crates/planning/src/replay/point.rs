//! Judges one simulation: whether the fleet is enough.

use cairn_page::percent;
use cairn_replay::trace::Trace;
use cairn_replay::{Latency, Options, Run};
use serde::Serialize;

/// A fleet keeps up if the work that is left at the end of the trace takes at most this share of the trace's time, or
/// `BACKLOG_S_MAX` seconds. Bursts leave such a backlog.
const BACKLOG_SHARE_MAX: f64 = 0.05;
const BACKLOG_S_MAX: f64 = 20.0;
/// The share for a stretch, which is smaller, because the load goes on afterwards.
const STRETCH_BACKLOG_SHARE_MAX: f64 = 0.02;

/// The result of a choice on one number of engines.
#[derive(Clone, Copy, Serialize)]
pub struct Point {
    pub engines: u32,
    /// The number of engines that only prefill.
    pub prefill: u32,
    /// Share of the requests in time.
    pub share: f64,
    /// Set if the fleet falls behind: the seconds from the last request to the last first token.
    pub behind_s: Option<f64>,
    pub is_enough: bool,
    pub hit: f64,
    pub ttft_ms: Latency,
    tpot_ms: Option<Latency>,
    /// Whether the simulation ended early, because the fleet is too small. The figures then mean nothing.
    #[serde(skip)]
    pub is_given_up: bool,
    #[serde(skip)]
    simulated: f64,
    /// The position of the point's sample among the search's samples.
    #[serde(skip)]
    pub sample: usize,
}

impl Point {
    pub fn of(run: &Run, trace: &Trace, options: &Options) -> Self {
        let (share, is_given_up) = (run.goodput.map_or(0.0, |good| good.request_share), run.simulated < 1.0);
        let behind_s = behind_s(run, trace, options).filter(|_| !is_given_up);
        Self {
            engines: options.engines,
            prefill: options.prefill,
            share,
            behind_s,
            is_enough: !is_given_up && behind_s.is_none() && share >= f64::from(options.target_share),
            hit: run.hit,
            ttft_ms: run.ttft_ms,
            tpot_ms: run.tpot_ms,
            is_given_up,
            simulated: run.simulated,
            sample: 0,
        }
    }

    pub fn in_sample(self, sample: usize) -> Self {
        Self { sample, ..self }
    }

    /// Higher is better, and 1 is the most. Fleets that fall behind have less than 0, and fleets that were given up
    /// less than -1.
    pub fn score(&self) -> f64 {
        match self.behind_s {
            _ if self.is_given_up => self.simulated - 2.0,
            Some(seconds) => 1.0 / (1.0 + seconds) - 1.0,
            None => self.share,
        }
    }

    /// The share in percent, rounded down, so that a miss never looks like the goal.
    pub fn percent(&self) -> String {
        match self.is_given_up {
            true => "too few".into(),
            false => percent((self.share * 1e3 + 1e-9).floor() / 1e3),
        }
    }
}

/// A fleet that is too small can serve most requests in time by putting off the longest until the trace ends. Real traffic doesn't end.
fn behind_s(run: &Run, trace: &Trace, options: &Options) -> Option<f64> {
    let sent = options.stretch.as_ref().map(|stretch| stretch.sent.clone());
    let rows = &trace.rows[sent.unwrap_or(0..trace.rows.len())];
    let duration_s = rows.last()?.at.since(rows.first()?.at).as_seconds();
    let longest = rows.iter().map(|row| row.input).max()?;
    let timing = options.for_trace(trace).model_config(longest).timing;
    let own_s = (timing.prefill_s(0, longest.into()) + timing.expert_token_s * f64::from(longest))
        .max(options.slo_ttft.unwrap_or_default().as_seconds());
    let allowed_s = match options.stretch {
        Some(_) => STRETCH_BACKLOG_SHARE_MAX * duration_s,
        None => BACKLOG_S_MAX.max(BACKLOG_SHARE_MAX * duration_s),
    };
    (options.users == 0 && run.backlog_s > own_s + allowed_s).then_some(run.backlog_s)
}
