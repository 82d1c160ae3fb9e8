//! The expected SLO misses of a choice, and the resulting cost (ADR 26).

use serde::{Deserialize, Serialize};

use super::response_cost::Response;
use crate::load::batch::Batch;
use crate::load::slack_budget::{SlackBudget, of_delay};
use crate::load::stall::DecodeStall;
use crate::model::lengths::Lengths;
use crate::model::slack::{ONE_MISS, ResponseProgress, TpotSlo};
use crate::units::PrefillSize;
use crate::{Claim, Load, Micros, RequestFacts, Speeds};

/// A missed SLO costs as much as this wait for a first token.
const MISS_US: u64 = 60_000_000;
/// A choice that would be rejected costs more than any that is served.
const REFUSAL_US: u64 = 1_000_000_000_000;

/// The SLOs of a request at the moment of a decision.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestSlos {
    pub(crate) waited: Micros,
    /// Time left until the TTFT SLO; 0 if there is no such SLO, or after a miss.
    pub(crate) left: Micros,
    /// Time left until the deadline, if any.
    pub(crate) deadline: Option<Micros>,
    pub(crate) class: i32,
    /// See [`Claim::is_background`].
    pub(crate) is_background: bool,
    pub(crate) tpot_slo: Option<TpotSlo>,
}

/// The effect that a request would have on a worker.
pub(crate) struct Effect<'a> {
    pub(crate) load: &'a Load,
    pub(crate) speeds: &'a Speeds,
    /// The prefills of the queued requests that go to the worker first.
    pub(crate) ahead: PrefillSize,
    /// The prefill of this request.
    pub(crate) work: u64,
    pub(crate) new_tokens: u32,
    pub(crate) first_token: Micros,
    /// The worker's batch without this request.
    pub(crate) batch: &'a Batch,
    pub(crate) lengths: Option<&'a Lengths>,
    /// `None` if the worker only computes the prompt.
    pub(crate) response: Option<&'a Response>,
}

impl RequestSlos {
    pub(crate) fn of(request: &RequestFacts<'_>, claim: &Claim, waited: Micros) -> Self {
        let limit = request.max_output;
        let class = claim.class;
        Self {
            waited,
            left: claim.ttft_slo.unwrap_or_default().since(waited),
            // A retry is never rejected for the deadline.
            deadline: if claim.is_retry {
                None
            } else {
                claim.deadline.map(|all| all.since(waited))
            },
            class,
            is_background: claim.is_background(),
            tpot_slo: match claim.tpot_slo {
                Some(token) if limit != 1 => Some(TpotSlo {
                    token,
                    limit,
                    class,
                    is_borrowed: false,
                }),
                Some(_) | None => None,
            },
        }
    }

    /// The risk of a worker on which no response has an SLO.
    pub(crate) fn risk(&self) -> Risk {
        Risk {
            left_us: u32::try_from(self.left.0).unwrap_or(0),
            deadline_us: self.deadline.map_or(0, |left| left.0.max(1)),
            ..Risk::default()
        }
    }

    /// The risk of a worker with this `slack_budget`.
    pub(crate) fn risk_of(&self, effect: &Effect<'_>, slack_budget: &SlackBudget) -> Risk {
        let speeds = effect.speeds;
        let mut risk = self.risk();
        // Count a DP group's late responses per rank. Otherwise, long prompts would avoid this group, and make another
        // group's responses late too.
        let harm = slack_budget.harm();
        let late = slack_budget.late.div_ceil(effect.load.group.ranks.max(1));
        let stall = DecodeStall::at(speeds, effect.load);
        let step_us = effect.batch.later_step_us;
        let before_us = stall.us(effect.ahead.work.0, effect.ahead.tokens.0);
        let after_us = (stall.us(
            effect.ahead.work.0 + effect.work,
            effect.ahead.tokens.0 + u64::from(effect.new_tokens),
        ))
        .max(before_us);
        risk.paused = harm.of_stall(after_us).saturating_sub(harm.of_stall(before_us));

        risk.late_paused = of_delay(late, (after_us - before_us) as f64);
        let Some(response) = effect.response else { return risk };
        let added_us = effect.batch.added_us(speeds, response.context);
        risk.slowed = harm.of_slower_steps(added_us / step_us.max(1.0));

        risk.late_slowed = of_delay(late, response.steps * added_us);
        risk.own = self.risk_in_group(effect, step_us + added_us).unwrap_or(0);
        if let Some(target_us) = self.tpot_slo.map(|tpot_slo| tpot_slo.token.0 as f64)
            && step_us + added_us > target_us
        {
            let lateness = (step_us + added_us) / target_us.max(speeds.step_us.into()).max(1.0);
            risk.own = ONE_MISS;
            risk.late_slowed = (risk.late_slowed).saturating_add(((lateness - 1.0) * f64::from(ONE_MISS)) as u32);
        }
        risk
    }

    /// The probability that prefills on other ranks make this response late: prefills that outlast the first token, and
    /// new prefills at the group's recent rate. `None` outside DP groups.
    fn risk_in_group(&self, effect: &Effect<'_>, step_us: f64) -> Option<u32> {
        let group = Some(&effect.load.group).filter(|group| group.exists())?;
        // A remainder of less than half a step is more likely computed in the step of the first token.
        let shared_us = effect.first_token.0.saturating_add(group.step_us(effect.speeds) / 2);
        let progress = ResponseProgress {
            tpot_slo: self.tpot_slo?,
            tokens: 1.0,
            spent_us: group.backlog_us(effect.speeds).saturating_sub(shared_us) as f64,
        };
        let token_us = step_us / (1.0 - effect.batch.prefill_share).max(0.05);
        Some((progress.risk(effect.lengths?, 0.0, token_us) * f64::from(ONE_MISS)) as u32)
    }
}

/// The expected number of missed SLOs if a worker gets a request, in units of 1/[`ONE_MISS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Risk {
    /// Misses of other responses that the request's prefill stalls.
    pub paused: u32,
    /// Misses of other responses whose steps the request slows down.
    pub slowed: u32,
    /// Probability that the request misses its own TPOT SLO.
    pub own: u32,
    /// Time left until the TTFT SLO; 0 if there is no such SLO, or after a miss.
    pub left_us: u32,
    /// Penalty for stalling responses that are late anyway.
    pub late_paused: u32,
    /// Penalty for slowing the steps of responses that are late anyway, including the request's own response.
    pub late_slowed: u32,
    /// Time left until the deadline; 0 without a deadline.
    pub deadline_us: u64,
}

impl Risk {
    pub(crate) fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// The risk of a disaggregated request with this prefill worker.
    pub(crate) fn with_decode(self, decode: Self) -> Self {
        Self {
            paused: self.paused,
            late_paused: self.late_paused,
            ..decode
        }
    }

    /// The chance of a late first token. An estimate can be wrong by a quarter.
    fn late(&self, first_token: Micros) -> u32 {
        let left_us = u64::from(self.left_us);
        let beyond_us = first_token.0.saturating_sub(left_us / 4 * 3).min(left_us / 2);
        (beyond_us * u64::from(ONE_MISS)).checked_div(left_us / 2).unwrap_or(0) as u32
    }

    /// The expected misses of other responses, and this request's probability of a miss, at a TTFT of `first_token`.
    #[must_use]
    pub fn misses(&self, first_token: Micros) -> [f64; 2] {
        let all = [
            self.paused.saturating_add(self.slowed),
            self.own.max(self.late(first_token)),
        ];
        all.map(|misses| f64::from(misses) / f64::from(ONE_MISS))
    }

    pub(crate) fn cost_us(&self, first_token: Micros) -> u64 {
        let own = [self.own, self.late(first_token)];
        let others = [self.paused, self.slowed, self.late_paused, self.late_slowed];
        let misses: u64 = own.into_iter().chain(others).map(u64::from).sum();
        let is_refused = (1..first_token.0).contains(&self.deadline_us);
        misses * (MISS_US / u64::from(ONE_MISS)) + if is_refused { REFUSAL_US } else { 0 }
    }
}
