//! The probability that a response misses the TPOT SLO, and the risk that a further request adds (ADR 26).

use super::lengths::Lengths;
use crate::Micros;

/// One missed SLO, in the unit of [`Harm`] and [`crate::Risk`].
pub const ONE_MISS: u32 = 10_000;
/// Number of stall durations for which the harm is computed. The durations double.
const PAUSES: usize = 10;
const SHORTEST_PAUSE_US: u64 = 62_500;
/// The harm of slower steps is computed for steps that are longer by this share.
const SLOWER_SHARE: f64 = 1.0 / 16.0;
/// A response may count on this share of the slack gained with each step. The rest is left for later prefills.
const OWN_GAIN: f64 = 0.7;
/// This share of the responses counts as short.
const SHORT_SHARE: f32 = 0.25;
/// The largest factor by which a late response counts as too slow.
const LATENESS_MAX: f64 = 4.0;

/// The TPOT SLO of a response, with the token limit and priority class.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TpotSlo {
    /// Mean time for each token after the first.
    pub(crate) token: Micros,
    /// The client's limit in tokens; 0 if there is none.
    pub(crate) limit: u32,
    pub(crate) class: i32,
    /// Whether the response has no SLO, and borrows the SLO and the protection of a lower class. Otherwise, all
    /// requests that must not stall the lower class would stall the higher class.
    pub(crate) is_borrowed: bool,
}

impl TpotSlo {
    /// The longest stall right after the first token that even a short response makes up for, with steps of `step_us`;
    /// `None` if such steps already miss the SLO.
    pub(crate) fn bearable_stall(&self, lengths: &Lengths, step_us: f64) -> Option<Micros> {
        let limit = if self.limit > 0 { self.limit } else { u32::MAX };
        let gain_us = self.token.0 as f64 - step_us;
        let tokens = lengths.shortest(SHORT_SHARE).min(limit.into());
        (gain_us > 0.0).then_some(Micros((OWN_GAIN * gain_us * tokens) as u64))
    }

    /// Responses of one kind share a [`Slack`].
    pub(crate) fn kind(&self) -> (i32, bool) {
        (self.class, self.is_borrowed)
    }
}

/// The expected lengths and step times of a worker's responses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepForecast<'a> {
    pub(crate) lengths: &'a Lengths,
    pub(crate) usual_tokens: f64,
    /// The expected time of future steps, and the time of an empty step.
    pub(crate) step_us: f64,
    pub(crate) empty_step_us: f64,
}

/// The progress of a running response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseProgress {
    pub(crate) tpot_slo: TpotSlo,
    /// Output tokens so far; at least 1.
    pub(crate) tokens: f64,
    /// Time since the first token, plus the stalls that are certain to come.
    pub(crate) spent_us: f64,
}

impl ResponseProgress {
    /// The probability of missing the SLO after a stall of `stall_us`, with further steps of `step_us`.
    pub(crate) fn risk(&self, lengths: &Lengths, stall_us: f64, step_us: f64) -> f64 {
        let target_us = self.tpot_slo.token.0 as f64;
        let debt_us = self.spent_us + stall_us - target_us * (self.tokens - 1.0);
        let gain_us = (target_us - step_us) * OWN_GAIN;
        if debt_us * gain_us <= 0.0 {
            return f64::from(debt_us > 0.0 || gain_us < 0.0);
        }
        // The break-even length, at which the response catches up with the SLO or falls behind.
        let even = self.tokens + debt_us / gain_us;
        let outlasts = match self.tpot_slo.limit {
            limit if limit > 0 && even > limit.into() => 0.0,
            _ => lengths.longer_than(even) / lengths.longer_than(self.tokens),
        };
        if gain_us > 0.0 { 1.0 - outlasts } else { outlasts }
    }

    /// The penalty for delaying a late response, in misses per second. A delay as long as the SLO allows for the whole
    /// response counts as one miss, and more with growing lateness. Without this penalty, a worker whose responses are
    /// all late would get every further request.
    fn misses_per_s(&self, forecast: &StepForecast<'_>) -> f64 {
        let limit = if self.tpot_slo.limit > 0 {
            self.tpot_slo.limit
        } else {
            u32::MAX
        };
        let tokens = forecast.usual_tokens.min(limit.into()).max(self.tokens);
        let allowed_us = tokens * forecast.empty_step_us.max(self.tpot_slo.token.0 as f64).max(1.0);
        let lateness = (self.spent_us + (tokens - self.tokens) * forecast.step_us) / allowed_us;
        lateness.clamp(1.0, LATENESS_MAX).powi(2) * 1e6 / allowed_us
    }
}

/// The expected SLO misses on a worker: first from slower steps, then from each of ten stall durations. The size is
/// independent of the number of responses, and the values of several routers add up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Harm(pub [u32; 1 + PAUSES]);

/// The responses of one class that have a TPOT SLO, on one worker. In a frame, an entry that is borrowed and has no `token` instead names
/// the highest class of the responses without a TPOT SLO.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Slack {
    /// The priority class.
    pub class: i32,
    /// The SLO misses that a further request would cause.
    pub harm: Harm,
    /// The penalty per second of delay for responses that are late anyway, in units of 1/[`ONE_MISS`].
    pub late: u32,
    /// The tightest TPOT SLO; `None` if unknown.
    pub token: Option<Micros>,
    /// Whether the responses belong to higher classes without an SLO, and borrow the SLO of `class`.
    pub is_borrowed: bool,
}

impl Slack {
    /// The entry for responses of this class that have no TPOT SLO. It has no harm, so a router that can't read it delays nothing.
    pub(crate) fn without_slo(class: i32) -> Self {
        Self {
            class,
            is_borrowed: true,
            ..Self::default()
        }
    }

    /// False for an entry from [`Slack::without_slo`].
    pub(crate) fn has_slo(&self) -> bool {
        !self.is_borrowed || self.token.is_some()
    }

    /// Adds `count` responses with the same `progress`.
    pub(crate) fn add(&mut self, count: f64, progress: &ResponseProgress, forecast: &StepForecast<'_>) {
        let lengths = forecast.lengths;
        let step_us = forecast.step_us;
        let before = progress.risk(lengths, 0.0, step_us);
        if before > 0.0 {
            let late = count * before * progress.misses_per_s(forecast) * f64::from(ONE_MISS);
            self.late = self.late.saturating_add(late as u32);
        }
        for (at, sum) in self.harm.0.iter_mut().enumerate() {
            let after = match at {
                0 => progress.risk(lengths, 0.0, step_us * (1.0 + SLOWER_SHARE)),
                _ => progress.risk(lengths, (SHORTEST_PAUSE_US << (at - 1)) as f64, step_us),
            };
            *sum = sum.saturating_add((count * (after - before) * f64::from(ONE_MISS)) as u32);
        }
    }
}

impl Harm {
    /// Combines two harms number by number.
    #[must_use]
    pub fn combine(self, other: &Self, with: impl Fn(u32, u32) -> u32) -> Self {
        Self(std::array::from_fn(|at| with(self.0[at], other.0[at])))
    }

    pub(crate) fn of_stall(&self, stall_us: u64) -> u32 {
        if stall_us == 0 {
            return 0;
        }
        let at = (stall_us / SHORTEST_PAUSE_US)
            .checked_ilog2()
            .map_or(0, |log| log as usize + 1);
        if at >= PAUSES {
            return self.0[PAUSES];
        }
        // Each span is as long as all earlier spans together.
        let doublings = at.saturating_sub(1);
        let (from_us, from) = if at == 0 {
            (0, 0)
        } else {
            (SHORTEST_PAUSE_US << doublings, self.0[at])
        };
        let rise = u64::from(self.0[at + 1].saturating_sub(from)) * (stall_us - from_us);
        from + ((rise >> doublings) / SHORTEST_PAUSE_US) as u32
    }

    /// The harm of steps that take this `share` longer.
    pub(crate) fn of_slower_steps(&self, share: f64) -> u32 {
        (f64::from(self.0[0]) * share / SLOWER_SHARE) as u32
    }
}
