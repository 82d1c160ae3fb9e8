//! Sums over requests.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::{Add, AddAssign, Sub};

use serde::{Deserialize, Serialize};

use crate::histogram::{Histogram, Percentiles};
use crate::request::{Judgement, Outcome, Request};

/// Requests, and those of them that haven't missed their SLOs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Count {
    pub(crate) requests: u64,
    pub(crate) met: u64,
}

impl Count {
    pub(crate) fn one(judgement: Judgement) -> Self {
        Self {
            requests: 1,
            met: (judgement != Judgement::Missed).into(),
        }
    }

    pub(crate) fn share(self) -> Option<f64> {
        (self.requests > 0).then(|| self.met as f64 / self.requests as f64)
    }
}

impl Add for Count {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            requests: self.requests + other.requests,
            met: self.met + other.met,
        }
    }
}

impl Sub for Count {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            requests: self.requests - other.requests,
            met: self.met - other.met,
        }
    }
}

impl AddAssign for Count {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sum for Count {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), Add::add)
    }
}

/// What one side did with some requests.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The requests that count.
    pub requests: u64,
    /// The requests within their SLOs.
    pub met: u64,
    /// The SLO attainment: `met` divided by `requests`.
    pub attainment: Option<f64>,
    /// Requests that were rejected or ended with an error.
    pub failed: u64,
    /// Requests whose client left.
    pub abandoned: u64,
    /// Requests that haven't ended, judged by their progress.
    pub open: u64,
    /// Complete responses without a TTFT, judged by their end-to-end time.
    pub not_streamed: u64,
    /// Complete responses to which no SLO applied, counted as met.
    pub unchecked: u64,
    /// The share of cached prompt tokens, where engines reported them.
    pub cached_share: Option<f64>,
    /// TTFT. A stream that was abandoned or is open before its first token counts with its wait.
    pub ttft_ms: Option<Percentiles>,
    /// TPOT.
    pub tpot_ms: Option<Percentiles>,
    /// End-to-end time, without failed and abandoned requests. Open ones count with their age.
    pub end_to_end_ms: Option<Percentiles>,
}

/// The sums behind a [`Summary`].
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) count: Count,
    failed: u64,
    abandoned: u64,
    open: u64,
    not_streamed: u64,
    unchecked: u64,
    /// Only of requests whose cached tokens are known.
    prompt_tokens: u64,
    cached_tokens: u64,
    ttft: Histogram,
    tpot: Histogram,
    end_to_end: Histogram,
}

impl Tally {
    pub(crate) fn add(&mut self, request: &Request, judgement: Judgement) {
        self.count += Count::one(judgement);
        self.unchecked += u64::from(judgement == Judgement::Unchecked);
        match request.outcome {
            Outcome::Done => self.not_streamed += u64::from(request.ttft_ms.is_none()),
            Outcome::Failed => self.failed += 1,
            Outcome::Abandoned => self.abandoned += 1,
            Outcome::Open => self.open += 1,
        }
        if let Some(cached) = request.cached_tokens {
            let prompt = request.prompt_tokens.min(u32::MAX.into());
            self.prompt_tokens += prompt;
            self.cached_tokens += cached.min(prompt);
        }
        // Leaving out those who waited in vain would flatter the side that starves requests.
        let waited = request.streamed && matches!(request.outcome, Outcome::Abandoned | Outcome::Open);
        self.ttft
            .add(request.ttft_ms.or(waited.then_some(request.end_to_end_ms)));
        self.tpot.add(request.tpot_ms);
        let is_served = matches!(request.outcome, Outcome::Done | Outcome::Open);
        self.end_to_end.add(is_served.then_some(request.end_to_end_ms));
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.failed += other.failed;
        self.abandoned += other.abandoned;
        self.open += other.open;
        self.not_streamed += other.not_streamed;
        self.unchecked += other.unchecked;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.ttft.merge(&other.ttft);
        self.tpot.merge(&other.tpot);
        self.end_to_end.merge(&other.end_to_end);
    }

    pub(crate) fn summary<'a>(tallies: impl Iterator<Item = &'a Self>) -> Summary {
        let mut all = Self::default();
        tallies.for_each(|tally| all.merge(tally));
        Summary {
            requests: all.count.requests,
            met: all.count.met,
            attainment: all.count.share(),
            failed: all.failed,
            abandoned: all.abandoned,
            open: all.open,
            not_streamed: all.not_streamed,
            unchecked: all.unchecked,
            cached_share: (all.prompt_tokens > 0).then(|| all.cached_tokens as f64 / all.prompt_tokens as f64),
            ttft_ms: all.ttft.percentiles(),
            tpot_ms: all.tpot.percentiles(),
            end_to_end_ms: all.end_to_end.percentiles(),
        }
    }
}

/// The requests of one side in one pair, after the warm-up.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Slice {
    /// By their arrival in the earlier or the later half of the time that counts.
    pub(crate) halves: [Count; 2],
    /// By the greatest power of two that their prompt's length reaches.
    pub(crate) by_length: BTreeMap<u64, Tally>,
    pub(crate) by_class: BTreeMap<String, Tally>,
    /// Requests that arrived in the other side's slice.
    pub(crate) off_schedule: u64,
    /// Open requests that may still meet their SLOs.
    pub(crate) pending: u64,
    /// How often the engines were counted, and the sum of these counts.
    pub(crate) engine_samples: [u64; 2],
}

impl Slice {
    /// The mean number of engines that took requests.
    pub(crate) fn engines(&self) -> Option<f64> {
        let [samples, sum] = self.engine_samples;
        (samples > 0).then(|| sum as f64 / samples as f64)
    }

    pub(crate) fn count(&self) -> Count {
        self.halves[0] + self.halves[1]
    }
}
