//! Judges one simulation: whether the fleet is enough.

use cairn_page::percent;
use cairn_replay::trace::{Row, Trace};
use cairn_replay::{Latency, Options, Run};
use serde::Serialize;

/// A fleet keeps up if the work that is left at the end of the trace takes at most this share of the trace's time, or
/// `BACKLOG_S_MAX` seconds. Bursts leave such a backlog.
const BACKLOG_SHARE_MAX: f64 = 0.05;
const BACKLOG_S_MAX: f64 = 20.0;
/// The share for a stretch, which is smaller, because the load goes on afterwards.
const STRETCH_BACKLOG_SHARE_MAX: f64 = 0.02;
/// A fleet is enough only if its TTFT p99 is within this multiple of the SLO.
pub const WAIT_PER_SLO_MAX: f64 = 6.0;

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
    /// Set if the late requests wait too long: the highest TTFT p99 that would do.
    pub ttft_p99_max_ms: Option<f64>,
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
        let ttft_p99_max_ms = (!is_given_up).then(|| exceeded_wait_ms(run, trace, options)).flatten();
        let keeps_up = !is_given_up && behind_s.is_none() && ttft_p99_max_ms.is_none();
        Self {
            ttft_p99_max_ms,
            engines: options.engines,
            prefill: options.prefill,
            share,
            behind_s,
            is_enough: keeps_up && share >= f64::from(options.target_share),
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

    /// Higher is better, and 1 is the most. Fleets whose late requests wait too long have less than 0.5, fleets that fall behind less
    /// than 0, and fleets that were given up less than -1.
    pub fn score(&self) -> f64 {
        match self.behind_s {
            _ if self.is_given_up => self.simulated - 2.0,
            Some(seconds) => 1.0 / (1.0 + seconds) - 1.0,
            None => self.share * self.ttft_p99_max_ms.map_or(1.0, |most| most / self.ttft_ms.p99 / 2.0),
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

/// The limit of the TTFT p99, if the run exceeds it. A saturated fleet can meet most SLOs by letting the longest prompts wait for minutes.
/// Prompts that take about that long on an idle engine may wait for one SLO.
fn exceeded_wait_ms(run: &Run, trace: &Trace, options: &Options) -> Option<f64> {
    let slo_s = options.slo_ttft?.as_seconds();
    let p99_s = run.ttft_ms.p99 / 1e3;
    if p99_s <= WAIT_PER_SLO_MAX * slo_s {
        return None;
    }
    let mut inputs: Vec<u32> = sent_rows(trace, options).iter().map(|row| row.input).collect();
    inputs.sort_unstable();
    let own_s = prefill_s(*inputs.get(inputs.len() * 99 / 100)?, trace, options);
    let most_s = (WAIT_PER_SLO_MAX * slo_s).max(own_s + slo_s);
    (p99_s > most_s).then_some(most_s * 1e3)
}

fn sent_rows<'a>(trace: &'a Trace, options: &Options) -> &'a [Row] {
    let sent = options.stretch.as_ref().map(|stretch| stretch.sent.clone());
    &trace.rows[sent.unwrap_or(0..trace.rows.len())]
}

/// The time of an uncached prompt on an idle engine.
fn prefill_s(tokens: u32, trace: &Trace, options: &Options) -> f64 {
    let timing = options.for_trace(trace).model_config(tokens).timing;
    timing.prefill_s(0, tokens.into()) + timing.expert_token_s * f64::from(tokens)
}

/// A fleet that is too small can serve most requests in time by putting off the longest until the trace ends. Real traffic doesn't end.
fn behind_s(run: &Run, trace: &Trace, options: &Options) -> Option<f64> {
    let rows = sent_rows(trace, options);
    let duration_s = rows.last()?.at.since(rows.first()?.at).as_seconds();
    let longest = rows.iter().map(|row| row.input).max()?;
    let own_s = prefill_s(longest, trace, options).max(options.slo_ttft.unwrap_or_default().as_seconds());
    let allowed_s = match options.stretch {
        Some(_) => STRETCH_BACKLOG_SHARE_MAX * duration_s,
        None => BACKLOG_S_MAX.max(BACKLOG_SHARE_MAX * duration_s),
    };
    (options.users == 0 && run.backlog_s > own_s + allowed_s).then_some(run.backlog_s)
}
