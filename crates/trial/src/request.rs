//! One request, and whether it met its SLOs.

use serde::{Deserialize, Serialize};

use crate::design::Slo;
use crate::schedule::Side;

/// Without a TTFT SLO, a request hangs after this wait.
const HANG_TTFT_MS: f64 = 30_000.0;
/// Without a TPOT SLO, a response hangs below this pace.
const HANG_TPOT_MS: f64 = 200.0;
/// A stream that is this far behind its TPOT SLO hardly ever catches up.
const STREAM_BEHIND_MS: f64 = 10_000.0;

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
    /// The TPOT of a stream with more than one token.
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

impl Request {
    /// `long_output` is the number of tokens that an open request of unknown length is given time for.
    pub(crate) fn judge(&self, slo: Slo, long_output: u64) -> Judgement {
        match self.outcome {
            Outcome::Failed | Outcome::Abandoned => Judgement::Missed,
            Outcome::Open if self.is_overdue(slo, long_output) => Judgement::Missed,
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
        let (age_ms, token_ms) = (self.end_to_end_ms, slo.tpot_ms.unwrap_or(HANG_TPOT_MS));
        let first_ms = slo.ttft_ms.unwrap_or(HANG_TTFT_MS);
        match self.ttft_ms {
            None if self.streamed => age_ms > first_ms,
            None => age_ms > first_ms + long_output as f64 * token_ms,
            Some(ttft_ms) => {
                let tokens = Some(self.output_tokens).filter(|tokens| *tokens > 0);
                slo.ttft_ms.is_some_and(|limit| ttft_ms > limit)
                    || age_ms - ttft_ms > STREAM_BEHIND_MS + tokens.unwrap_or(long_output) as f64 * token_ms
            }
        }
    }

    /// The time until the client got anything of a good response.
    pub(crate) fn wait_ms(&self) -> Option<f64> {
        self.ttft_ms
            .or((self.outcome == Outcome::Done).then_some(self.end_to_end_ms))
    }
}
