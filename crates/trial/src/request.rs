//! One request, and whether it met its SLOs.

use serde::{Deserialize, Serialize};

use crate::design::Slo;
use crate::schedule::Side;

/// Without a TTFT SLO, a request hangs after this wait.
const HANG_TTFT_MS: f64 = 30_000.0;
/// Without a TPOT SLO, a response hangs below this pace.
const HANG_TPOT_MS: f64 = 200.0;
/// A stream hangs if it outlasts a long response by this time.
const HANG_STREAM_MS: f64 = 10_000.0;
/// The pace of an open response says little before this time, because one long prefill can stall it.
const PACE_MS_MIN: f64 = 10_000.0;
/// An open response may be this far behind its SLOs, because its tokens so far are an estimate.
const BEHIND_MS_MAX: f64 = 1_000.0;

/// How a request has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The client has the whole response.
    Done,
    /// The request was rejected, or ended with an error.
    Failed,
    /// The client left.
    Abandoned,
    /// The request is still waiting or running.
    Open,
}

/// What a router has measured of a request. All times include its wait in any queue.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Request {
    /// When it arrived.
    pub arrival_ms: u64,
    /// The side that the router gave it at its arrival.
    pub side: Side,
    /// How it has ended.
    pub outcome: Outcome,
    /// Whether the client asked for a stream. An open stream without a TTFT is still waiting for its first token.
    pub streamed: bool,
    /// The TTFT of a stream.
    pub ttft_ms: Option<f64>,
    /// The TPOT of a stream with more than one token. For an open request, the TPOT so far.
    pub tpot_ms: Option<f64>,
    /// The time until its end, or its age if it is open.
    pub end_to_end_ms: f64,
    /// The length of its prompt.
    pub prompt_tokens: u64,
    /// The prompt tokens that the engine found in its cache, if it says so.
    pub cached_tokens: Option<u64>,
    /// Output tokens so far; 0 if unknown.
    pub output_tokens: u64,
    /// The name of the priority class.
    pub class: Option<String>,
    /// SLOs from the class or the headers, which replace the SLOs of the trial.
    pub slo: Option<Slo>,
}

/// Whether a request has met its SLOs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Judgement {
    Met,
    Missed,
    /// The request is done, and no SLO applies to what was measured.
    Unchecked,
    /// The request is open, and in time so far.
    Pending,
}

/// The output tokens that are assumed for an open request, whose own length is unknown.
#[derive(Clone, Copy, Default)]
pub(crate) struct OutputLengths {
    pub(crate) typical: u64,
    pub(crate) long: u64,
}

impl Request {
    pub(crate) fn judge(&self, slo: Slo, lengths: OutputLengths) -> Judgement {
        match self.outcome {
            Outcome::Failed | Outcome::Abandoned => Judgement::Missed,
            Outcome::Open if self.is_overdue(slo, lengths.long) || self.is_slow(slo, lengths.typical) => {
                Judgement::Missed
            }
            Outcome::Open => Judgement::Pending,
            Outcome::Done => match self.is_in_time(slo) {
                Some(true) => Judgement::Met,
                Some(false) => Judgement::Missed,
                None => Judgement::Unchecked,
            },
        }
    }

    fn is_in_time(&self, slo: Slo) -> Option<bool> {
        let Some(ttft_ms) = self.ttft_ms else {
            let decode_ms = match self.output_tokens {
                0 | 1 => 0.0,
                tokens => (tokens - 1) as f64 * slo.tpot_ms?,
            };
            return Some(self.end_to_end_ms <= slo.ttft_ms? + decode_ms);
        };
        let first = slo.ttft_ms.map(|limit| ttft_ms <= limit);
        let later = slo.tpot_ms.map(|limit| self.tpot_ms.is_none_or(|ms| ms <= limit));
        first.into_iter().chain(later).reduce(|first, later| first && later)
    }

    fn is_overdue(&self, slo: Slo, long_output: u64) -> bool {
        let age_ms = self.end_to_end_ms;
        let first_ms = slo.ttft_ms.unwrap_or(HANG_TTFT_MS);
        let decode_ms = long_output.max(self.output_tokens) as f64 * slo.tpot_ms.unwrap_or(HANG_TPOT_MS);
        match self.ttft_ms {
            None if self.streamed => age_ms > first_ms,
            None => age_ms > first_ms + decode_ms,
            Some(ttft_ms) => {
                slo.ttft_ms.is_some_and(|limit| ttft_ms > limit) || age_ms - ttft_ms > HANG_STREAM_MS + decode_ms
            }
        }
    }

    /// Whether an open response will be late if it keeps its pace.
    fn is_slow(&self, slo: Slo, typical_output: u64) -> bool {
        let Some((tpot_ms, limit_ms)) = self.tpot_ms.zip(slo.tpot_ms) else {
            return false;
        };
        if self.output_tokens as f64 * tpot_ms < PACE_MS_MIN {
            return false;
        }
        let lost_ms = |tokens: u64| tokens as f64 * (tpot_ms - limit_ms) - BEHIND_MS_MAX;
        if self.streamed {
            return lost_ms(self.output_tokens) > 0.0;
        }
        // A response without a stream may also use up the time of its TTFT SLO.
        let tokens = self.output_tokens.max(typical_output);
        slo.ttft_ms.is_some_and(|first_ms| lost_ms(tokens) > first_ms)
    }

    /// The time until the client got anything of a good response.
    pub(crate) fn wait_ms(&self) -> Option<f64> {
        self.ttft_ms
            .or((self.outcome == Outcome::Done).then_some(self.end_to_end_ms))
    }
}
