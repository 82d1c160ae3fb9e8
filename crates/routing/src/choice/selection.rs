//! Selects the worker for a request, or a prefill and a decode worker if splitting the request costs less.

use std::num::NonZeroU64;

use cairn_index::WorkerId;

use crate::choice::cost::sum;
use crate::choice::policy::{Candidate, Leg, Policy, PolicyInput, Reason, Score};
use crate::choice::policy_pair::policy_pair;
use crate::choice::ranking::{Pick, pick};
use crate::{IneligibleReason, Micros, Plan, Terms};

/// Why no worker was selected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChoiceError {
    /// The pool has no workers.
    #[error("the pool has no workers; start engines and their agents, or wait until they have registered")]
    EmptyPool,
    /// No worker is eligible.
    #[error("none of the {workers} workers can serve this request; most frequent reason: {}", explain(*.most))]
    NoneEligible {
        /// Number of workers in the pool.
        workers: usize,
        /// The most frequent reason.
        most: IneligibleReason,
    },
}

fn explain(reason: IneligibleReason) -> String {
    let advice = if reason == IneligibleReason::Role {
        "; it needs an engine that serves whole requests, or a prefill and a decode engine of one revision and transfer domain"
    } else {
        ""
    };
    format!("{}{advice}", reason.as_str())
}

/// The selected workers, with the reason and the cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Selection {
    pub(crate) plan: Plan,
    pub(crate) runner_up: Option<WorkerId>,
    pub(crate) reason: Reason,
    pub(crate) terms: Terms,
}

impl Selection {
    pub(super) fn whole(set: &[Candidate], picked: Pick, reason: Reason) -> Self {
        let Candidate { worker, terms, .. } = set[picked.chosen];
        Self {
            plan: Plan::Whole { worker },
            runner_up: picked.runner_up.map(|at| set[at].worker),
            reason,
            terms,
        }
    }
}

/// Whether a worker with this reason may still be used if no other worker is eligible.
pub(crate) fn is_last_resort(reason: IneligibleReason) -> bool {
    use IneligibleReason::{AtLimit, Backpressure, BreakerOpen, FailsChecks, NotLent, Stalled, TransfersFail};
    [
        BreakerOpen,
        Backpressure,
        AtLimit,
        TransfersFail,
        Stalled,
        FailsChecks,
        NotLent,
    ]
    .contains(&reason)
}

/// Number of best prefill workers to combine with decode workers. The cost of a pair is a sum, so others hardly ever
/// win.
pub(super) const PAIR_WIDTH: usize = 8;

/// In the choice for or against disaggregation, 32 s of decode stalls cost as much as 1 s of TTFT. With 16, long prompts
/// queue at scarce prefill workers. With 128, decode workers compute prompts for hardly any gain in TTFT.
const STALLS_PER_TTFT: u64 = 32;
/// Replaces [`STALLS_PER_TTFT`] while decode workers are near a TPOT SLO. The risk of misses then counts the stalls already.
const STALLS_PER_TTFT_AT_RISK: u64 = 128;
/// Replaces both while a prefill worker is idle, unless the split would cost much TTFT. Decode workers would otherwise compute most prompts of a fleet with ample prefill workers.
const STALLS_PER_TTFT_WHILE_IDLE: u64 = 4;

/// The rules of a selection that aren't the policy's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Rules {
    /// How a pair is chosen; `None` if the request can't be split.
    pub(crate) split: Option<PairRule>,
    /// See [`PolicyInput::turn`].
    pub(crate) turn: Option<u64>,
}

impl Rules {
    /// The weight of decode stalls; `None` if the policy chooses the pair, or if the request can't be split.
    pub(crate) fn stalls_per_ttft(self) -> Option<NonZeroU64> {
        match self.split? {
            PairRule::BothQueues { stalls_per_ttft } => NonZeroU64::new(stalls_per_ttft),
            PairRule::ByPolicy => None,
        }
    }
}

/// How a pair of a prefill and a decode worker is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PairRule {
    /// The cheapest pair, with the decode worker's own prefills. Pairs whose costs differ by less than the policy's
    /// tolerance are equal.
    BothQueues { stalls_per_ttft: u64 },
    /// The policy chooses each of the two workers (see `policy_pair.rs`).
    ByPolicy,
}

impl PairRule {
    /// The rules of `kv`, by the weight of decode stalls.
    pub(crate) const HEAVY_STALLS: Self = Self::BothQueues {
        stalls_per_ttft: STALLS_PER_TTFT,
    };
    pub(crate) const LIGHT_STALLS: Self = Self::BothQueues {
        stalls_per_ttft: STALLS_PER_TTFT_AT_RISK,
    };
    pub(crate) const NEEDLESS_STALLS: Self = Self::BothQueues {
        stalls_per_ttft: STALLS_PER_TTFT_WHILE_IDLE,
    };
}

/// Leaves half of the [`PAIR_WIDTH`] to prefill workers that aren't `cut_off`. Cut-off workers are idle, and would
/// otherwise take every place.
pub(crate) fn limit_cut_off(candidates: &mut [Candidate], cut_off: impl Fn(WorkerId) -> bool) {
    if candidates.iter().filter(|c| c.prefill_leg).count() > PAIR_WIDTH {
        let mut found = Vec::from_iter(candidates.iter_mut().filter(|c| c.prefill_leg && cut_off(c.worker)));
        found.sort_by_key(|c| (c.terms.cost(), !c.inputs.since_chosen));
        (found.into_iter().skip(PAIR_WIDTH / 2)).for_each(|c| c.prefill_leg = false);
    }
}

/// The arguments are the fields of a record, so `DecisionRecord::verify` repeats the decision from nothing else. `path`
/// is the time that a pair's transfer takes beyond the usual time, or `None` if the pair is avoided.
pub(crate) fn choose(
    policy: &dyn Policy,
    candidates: &[Candidate],
    Rules { split, turn }: Rules,
    draw: u64,
    identity: u64,
    path: impl Fn(WorkerId, &Candidate) -> Option<u64>,
) -> Result<Selection, ChoiceError> {
    if candidates.is_empty() {
        return Err(ChoiceError::EmptyPool);
    }
    let scores = &mut Vec::new();
    let whole = &mut Vec::new();
    let mut pick_for = |leg: Leg, set: &[Candidate]| {
        let input = PolicyInput {
            candidates: set,
            leg,
            turn,
            draw,
            identity,
        };
        let picked = pick(policy, &input, scores);
        let reason = if set.len() == 1 {
            Reason::Only
        } else {
            policy.reason(&input, picked.chosen)
        };
        (picked, reason)
    };
    if split == Some(PairRule::ByPolicy)
        && let Some(selection) = policy_pair(candidates, &path, &mut pick_for)
    {
        return Ok(selection);
    }
    let mut pick_among = |set: &[Candidate]| pick_for(Leg::Whole, set);
    let all_eligible = candidates.iter().all(|c| c.ineligible_reason.is_none());
    let set: &[Candidate] = if all_eligible {
        candidates
    } else {
        whole.extend(candidates.iter().filter(|c| c.ineligible_reason.is_none()));
        whole
    };
    let aggregated = (!set.is_empty()).then(|| {
        let (picked, reason) = pick_among(set);
        (Selection::whole(set, picked, reason), &set[picked.chosen])
    });
    if let Some(PairRule::BothQueues { stalls_per_ttft }) = split {
        let split = best_pair(candidates, &path, &|cost| policy.tolerance(cost), &mut pick_among);
        match (split, &aggregated) {
            (Some(split), None) => return Ok(split),
            (Some(split), Some((_, c))) => {
                // In the comparison with disaggregation, decode stalls have a separate weight.
                let own_cost = c.terms.cost().0.saturating_sub(c.inputs.pause_penalty_us(&c.terms));
                let stalls_us = c.inputs.decode_delay_us(c.terms.prefill_us);
                let whole_cost = sum([own_cost, stalls_us / stalls_per_ttft]);
                if split.terms.cost().0 < whole_cost {
                    return Ok(split);
                }
            }
            (None, _) => {}
        }
    }
    if let Some((selection, _)) = aggregated {
        return Ok(selection);
    }
    choose_last_resort(candidates, split, &mut pick_for)
}

/// The split that [`PairRule::NEEDLESS_STALLS`] would `select`, if the `usual` selection leaves the prompt to a decode worker while a
/// prefill worker is idle. The split may have 1.5 times the TTFT.
pub(crate) fn spare_stalls(
    usual: &Selection,
    rules: Rules,
    candidates: &[Candidate],
    select: impl Fn(Rules) -> Result<Selection, ChoiceError>,
) -> Option<Selection> {
    let weighs_stalls = matches!(rules.split, Some(PairRule::BothQueues { .. }));
    let is_whole = |selection: &Selection| matches!(selection.plan, Plan::Whole { .. });
    if !weighs_stalls || !is_whole(usual) || !candidates.iter().any(|c| c.prefill_leg && c.inputs.queued_work == 0) {
        return None;
    }
    let split = Some(PairRule::NEEDLESS_STALLS);
    let other = select(Rules { split, ..rules }).ok()?;
    (!is_whole(&other) && other.terms.ttft().0 / 3 <= usual.terms.ttft().0 / 2).then_some(other)
}

/// The cheapest pair of one of the best prefill workers and any decode worker, without avoided pairs. If the costs of
/// two pairs differ by less than `tolerance`, the policy's order of the prefill workers decides.
pub(super) fn best_pair(
    candidates: &[Candidate],
    path: &impl Fn(WorkerId, &Candidate) -> Option<u64>,
    tolerance: &impl Fn(Score) -> Score,
    pick_among: &mut impl FnMut(&[Candidate]) -> (Pick, Reason),
) -> Option<Selection> {
    let mut prefill: Vec<Candidate> = candidates.iter().filter(|c| c.prefill_leg).copied().collect();
    let decode: Vec<&Candidate> = candidates.iter().filter(|c| c.decode_leg).collect();
    if prefill.is_empty() || decode.is_empty() {
        return None;
    }
    let mut best: Option<Selection> = None;
    for _ in 0..PAIR_WIDTH.min(prefill.len()) {
        // The policy ranks prefill workers. Decode workers are compared by the added time.
        let (picked, _) = pick_among(&prefill);
        let p = prefill[picked.chosen];
        let runner_up = picked.runner_up.map(|at| prefill[at].worker);
        let prefilled_us = p.terms.ttft().0;
        let added_us = |d: &Candidate| {
            let busy_us = d.inputs.prefills_ahead_us().saturating_sub(prefilled_us);
            sum([d.inputs.transfer_us(), d.inputs.decode_us(), busy_us])
        };
        let risk_us = |d: &Candidate, added_us: u64| {
            let first_token = Micros(sum([prefilled_us, added_us]));
            p.inputs.risk.with_decode(d.inputs.risk).cost_us(first_token)
        };
        let cost_us =
            |d: &Candidate, added_us| sum([added_us, risk_us(d, added_us), d.terms.batch_us, d.terms.memory_us]);
        let mut cheapest: Option<(u64, u64, &Candidate)> = None;
        for &d in decode.iter().filter(|d| d.worker != p.worker) {
            let wins = |added_us: &u64| cheapest.is_none_or(|(least_us, ..)| cost_us(d, *added_us) < least_us);
            // A path only adds time, so most paths needn't be looked up.
            let with_path = |usual_us: u64| Some(usual_us.saturating_add(path(p.worker, d)?));
            if let Some(added_us) = Some(added_us(d)).filter(wins).and_then(with_path).filter(wins) {
                cheapest = Some((cost_us(d, added_us), added_us, d));
            }
        }
        if let Some((_, added_us, d)) = cheapest {
            let terms = Terms {
                transfer_us: added_us,
                batch_us: d.terms.batch_us,
                memory_us: d.terms.memory_us,
                token_us: d.terms.token_us,
                risk_us: risk_us(d, added_us),
                ..p.terms
            };
            let cost = terms.cost().0;
            if best.is_none_or(|best| cost.saturating_add(tolerance(cost)) < best.terms.cost().0) {
                let prefill = p.worker;
                let decode = d.worker;
                best = Some(Selection {
                    plan: Plan::Split { prefill, decode },
                    runner_up,
                    reason: Reason::Split,
                    terms,
                });
            }
        }
        prefill.remove(picked.chosen);
    }
    best
}

/// Selects among workers that are only paused, failing or at the request limit, because no worker is eligible (INV-10).
fn choose_last_resort(
    candidates: &[Candidate],
    split: Option<PairRule>,
    pick_for: &mut impl FnMut(Leg, &[Candidate]) -> (Pick, Reason),
) -> Result<Selection, ChoiceError> {
    let is_usable = |c: &&Candidate| c.ineligible_reason.is_some_and(is_last_resort);
    let set = &mut candidates.iter().filter(is_usable).copied().collect::<Vec<_>>();
    // A stalled worker comes last: any other worker at least responds.
    let is_stalled = |c: &Candidate| c.ineligible_reason == Some(IneligibleReason::Stalled);
    if !set.iter().all(is_stalled) {
        set.retain(|c| !is_stalled(c));
    }
    if !set.is_empty() {
        return Ok(Selection::whole(set, pick_for(Leg::Whole, set).0, Reason::LastResort));
    }
    if let Some(rule) = split {
        // Only avoided pairs are left: an unreliable transfer is better than an error.
        let any = |_: WorkerId, _: &Candidate| Some(0);
        let pair = match rule {
            PairRule::ByPolicy => policy_pair(candidates, &any, pick_for),
            PairRule::BothQueues { .. } => best_pair(candidates, &any, &|_| 0, &mut |set| pick_for(Leg::Whole, set)),
        };
        if let Some(mut selection) = pair {
            selection.reason = Reason::LastResort;
            return Ok(selection);
        }
    }
    let most = most_frequent(candidates.iter().filter_map(|c| c.ineligible_reason));
    Err(ChoiceError::NoneEligible {
        workers: candidates.len(),
        most,
    })
}

fn most_frequent(reasons: impl Iterator<Item = IneligibleReason>) -> IneligibleReason {
    let mut counts: Vec<(IneligibleReason, usize)> = Vec::new();
    for reason in reasons {
        match counts.iter_mut().find(|(r, _)| *r == reason) {
            Some((_, n)) => *n += 1,
            None => counts.push((reason, 1)),
        }
    }
    counts
        .into_iter()
        // Report `TooLong` only if the prompt is too long for every worker.
        .max_by_key(|(reason, n)| (*reason != IneligibleReason::TooLong, *n))
        .map_or(IneligibleReason::Unhealthy, |(reason, _)| reason)
}
