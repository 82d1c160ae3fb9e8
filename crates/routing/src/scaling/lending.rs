//! The workers that a pool's other requests need while [background](crate::Claim::is_background) requests want the rest (ADR 41).
//!
//! The estimate is the autoscaler's. A request may still use a lent worker, so only DP groups need a reserve for bursts.

mod reuse;
mod sample;

use cairn_index::Role;

use self::reuse::HitHistory;
pub(crate) use self::reuse::PromptUse;
use self::sample::{LendingSample, RoleDemand};
use super::arrivals::Workload;
use super::seen::Punctuality;
use super::sizer::{Sizer, Slots};
use super::sizing::size;
use crate::average::{self, DecayingSum, MovingMean, RecentPeak};
use crate::fleet::loans::short_prompt_tokens;
use crate::load::class_load::Need;
use crate::model::speeds::time_us;
use crate::{Claim, Micros, Speeds, TargetShare, Targets, Times};

/// Time between two estimates, and the time over which they are averaged. Rare long prompts make single ones jump.
const INTERVAL: Micros = Micros::from_ms(250);
const MEMORY: Micros = Micros::from_ms(15_000);
/// A rate counts as measured from this number of recent responses.
const RESPONSES_MIN: f64 = 20.0;
/// The margin approaches this multiple of the share of late responses beyond [`LATE_TOLERATED`], with the time constant
/// [`MARGIN_MEMORY`]. So it is negative while fewer are late. Beyond [`LATE_MAX`], the estimate is taken for wrong.
const MARGIN_PER_LATE: f64 = 8.0;
const LATE_TOLERATED: f64 = 0.02;
const LATE_MAX: f64 = 0.2;
const MARGIN_MEMORY: Micros = Micros::from_ms(60_000);
/// With a larger mean margin over this time, short prompts get engines of their own too. Headroom learns from the first late burst.
const SHARING_MARGIN_MAX: f64 = 0.4;
const SHARING_MARGIN_MAX_IN_GROUP: f64 = 0.01;
const SHARING_MEMORY: Micros = Micros::from_ms(240_000);
/// No headroom prevents slow tokens. So sharing ends if more than this share of the responses, and more than one, miss their TPOT SLO.
const SHARING_SLOW_MAX: f64 = 0.01;
/// A prompt of the background may take this share of the others' slack. The rest is for errors of the model, and for their last step.
const SLACK_SHARE: f64 = 0.85;
/// An SLO of hours is none.
const URGENCY_MIN: f64 = 1e-4;
/// Long prompts of up to this number of concurrent requests get an engine each. Means say little about so few.
const FEW: f64 = 3.0;
/// Room for such prompts, or for conversations to grow, takes at most this share of a role. Requests that need less are light.
const LIGHT_SHARE: f64 = 0.5;
/// Long prompts arrive at random. They get this number of standard deviations more DP groups than they stall on average.
const STALL_DEVIATIONS: f64 = 2.0;

/// Values for the workers that only prefill, and for the others.
type ByRole = [f64; 2];

/// This router's view of the requests that [lend](crate::load::class_load::Background::borrows_from) workers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lenders {
    /// The inverses of the latest requests' TTFT SLOs and TPOT SLOs in seconds; 0 without an SLO.
    urgency: [MovingMean<32>; 2],
    responses: DecayingSum<30>,
    late: DecayingSum<30>,
    /// The responses that have missed their TPOT SLO, less [`SHARING_SLOW_MAX`] of all.
    too_slow: DecayingSum<120>,
    reuse: HitHistory,
    /// The share by which the need exceeds the estimate.
    margin: f64,
    mean_margin: f64,
    in_progress: RecentPeak,
    estimate: Option<ByRole>,
    latest: Option<(Micros, Need)>,
    lowest_class: Option<i32>,
}

impl Lenders {
    pub(crate) fn on_sent(&mut self, now: Micros, claim: &Claim, prompt: &PromptUse<'_>) {
        self.reuse.add(now, prompt);
        self.lowest_class = Some(claim.class.min(self.lowest_class.unwrap_or(i32::MAX)));
        for (mean, slo) in self.urgency.iter_mut().zip([claim.ttft_slo, claim.tpot_slo]) {
            mean.add(slo.map_or(0.0, |slo| 1e6 / slo.0.max(1) as f64));
        }
    }

    /// `waited` is the queue time, which `times` excludes.
    pub(crate) fn on_response(&mut self, now: Micros, claim: &Claim, waited: Micros, times: &Times) {
        let targets = Targets {
            first_token: claim.ttft_slo,
            output_token: claim.tpot_slo,
            ..Targets::default()
        };
        if let Some(punctuality) = Punctuality::of(waited, times, targets) {
            self.responses.add(now, 1.0);
            self.late.add(now, f64::from(punctuality != Punctuality::InTime));
            let is_slow = punctuality == Punctuality::SlowTokens;
            self.too_slow.add(now, f64::from(is_slow) - SHARING_SLOW_MAX);
        }
    }

    /// The harmonic means of the SLOs, in which tight ones count most.
    fn targets(&self, share: TargetShare) -> Targets {
        let slo = |mean: MovingMean<32>| Some(Micros((1e6 / mean.get().filter(|mean| *mean > URGENCY_MIN)?) as u64));
        let [first_token, output_token] = self.urgency.map(slo);
        Targets {
            first_token,
            output_token,
            share,
        }
    }

    /// Requests that were sent before the background came count as having an SLO.
    fn has_slo(&self) -> bool {
        (self.urgency.iter()).any(|mean| mean.get().is_none_or(|mean| mean > URGENCY_MIN))
    }

    /// The need that follows from a sample.
    fn update(&mut self, now: Micros, sample: &LendingSample) -> Need {
        let span = self.latest.map_or(Micros(0), |(at, _)| now.since(at));
        let [late, all] = [self.late.get(now), self.responses.get(now)];
        let excess = (late - LATE_TOLERATED * all) / all.max(RESPONSES_MIN);
        let wanted = MARGIN_PER_LATE * excess.min(LATE_MAX - LATE_TOLERATED);
        self.margin = wanted + (self.margin - wanted) * average::weight(span, MARGIN_MEMORY);
        // Only a lack of compute shows at once in late responses, so the other terms never fall.
        let raised = 1.0 + self.margin.max(0.0);
        self.mean_margin += (raised - 1.0 - self.mean_margin) * (1.0 - average::weight(span, SHARING_MEMORY));
        let kept = average::weight(span, MEMORY);
        let averaged = |new: ByRole, old: ByRole| [0, 1].map(|role| kept * old[role] + (1.0 - kept) * new[role]);
        self.estimate = sample.estimate.map(|new| averaged(new, self.estimate.unwrap_or(new)));
        let is_refuted = excess > LATE_MAX - LATE_TOLERATED;
        let estimate = self.estimate.filter(|_| !is_refuted);
        let few = self.in_progress.add(now, sample.in_progress).min(FEW);
        let demands = [0, 1].map(|role| {
            // Without an estimate, each request keeps an engine.
            let for_each = raised * sample.in_progress * sample.ranks[role];
            RoleDemand {
                compute: estimate.map_or(for_each, |workers| {
                    (1.0 + self.margin) * sample.for_compute(role, workers[role])
                }),
                caches: sample.caches[role],
                stalled: sample.stalled[role],
                for_few: f64::from(!sample.is_short()) * few * sample.ranks[role],
                workers: sample.workers[role],
            }
        });
        let before = self.latest.map_or([0; 2], |(_, need)| need.workers);
        let lasting = (self.estimate).map(|workers| workers.map(|workers| (1.0 + self.mean_margin) * workers));
        let is_punctual = self.too_slow.get(now) <= 1.0 && self.mean_margin < sample.sharing_margin_max();
        let shares = is_punctual && !is_refuted;
        let need = Need {
            workers: sample.kept(demands, raised, before),
            shared_prompt_tokens: match (self.has_slo() || sample.caches != [0.0; 2], shares) {
                (false, _) => u32::MAX,
                (true, true) => sample.shared_tokens(lasting),
                (true, false) => 0,
            },
        };
        self.latest = Some((now, need));
        need
    }
}

impl Sizer<'_> {
    /// The need of a pool's other requests; `None` if this router has none.
    pub(crate) fn need(&mut self, pool: &str) -> Option<Need> {
        let now = self.now;
        if !self.fleet.has_own_lenders(pool) {
            return None;
        }
        let background = self.fleet.background(pool);
        let lenders = &mut self.arrivals(pool)?.lenders;
        // A class below the job was counted before the job came.
        if lenders
            .lowest_class
            .is_some_and(|class| !background.borrows_from(class))
        {
            *lenders = Lenders::default();
        }
        if let Some((_, need)) = lenders.latest.filter(|(at, _)| now.since(*at) < INTERVAL) {
            return Some(need);
        }
        let sample = self.sample(pool)?;
        Some(self.arrivals.get_mut(pool)?.lenders.update(now, &sample))
    }

    fn sample(&mut self, pool: &str) -> Option<LendingSample> {
        let load = self.workload(pool);
        let arrivals = self.arrivals.get(pool)?;
        let targets = arrivals.lenders.targets(self.targets(pool).unwrap_or_default().share);
        let states = self.fleet.states(self.fleet.pool(pool));
        let (_, ranks) = self.engines(pool);
        let splits = Slots::of(states.clone()).splits;
        let prefill = self.mean_worker(pool, true, ranks).filter(|_| splits);
        let worker = self.mean_worker(pool, false, ranks)?;
        let sizing = load.as_ref().map(|load| size(load, &worker, prefill.as_ref(), targets));
        let mut workers = [0.0; 2];
        let mut dependable = [0.0; 2];
        let mut shares_prompts = prefill.is_some();
        for state in states.filter(|state| state.is_usable()) {
            shares_prompts &= state.facts.role != Role::Decode || state.facts.decode_serves_whole;
            let role = usize::from(state.facts.role != Role::Prefill);
            workers[role] += 1.0;
            dependable[role] += f64::from(state.is_dependable());
        }
        let computing = prefill.unwrap_or(worker);
        let (background, speeds) = (self.fleet.background(pool), computing.speeds);
        let mut stalled = [0.0; 2];
        if let Some((load, slo)) = load.zip(targets.first_token).filter(|_| computing.ranks > 1.0) {
            stalled[usize::from(prefill.is_none())] = computing.ranks * stalled_groups(&load, &speeds, slo);
        }
        let of_lenders = |workers: ByRole| workers.map(|workers| (1.0 - background.outranked_share) * workers);
        let hits = arrivals.lenders.reuse.demand(self.now);
        let own_tokens = arrivals.weighted_own_tokens().max(hits.usual_tokens);
        let conversations = of_lenders(self.fleet.filled_caches(pool));
        let is_quick = |tokens: u32| {
            let prefill_us = speeds.prefill_us(speeds.work(tokens, 0));
            targets.first_token.is_some_and(|slo| prefill_us <= slo.0 / 2)
        };
        // The SLO of a class is unknown while its first request waits.
        let bearable_tokens = match (background.lenders_ttft_slo, arrivals.lenders.lowest_class) {
            (Some(slo), _) => bearable_prompt_tokens(&speeds, slo, own_tokens as u32),
            (None, None) if background.lenders > 0 => 0,
            (None, _) => u32::MAX,
        };
        Some(LendingSample {
            workers,
            dependable,
            ranks: [prefill.map_or(0.0, |prefill| prefill.ranks), worker.ranks],
            estimate: sizing.map(|sizing| of_lenders(sizing.by_role.unwrap_or([0.0, sizing.workers]))),
            caches: [0, 1].map(|role| conversations[role].max(hits.caches[role])),
            stalled: of_lenders(stalled),
            in_progress: background.lenders as f64,
            shares_prompts,
            may_overflow: targets.output_token.is_none() && is_quick(background.prompt_tokens),
            may_recompute: is_quick(own_tokens as u32),
            own_tokens,
            short_tokens: short_prompt_tokens(&speeds, targets.first_token),
            bearable_tokens,
        })
    }
}

/// The DP groups that prefills of over half the TTFT `slo` may occupy concurrently. Such a prefill slows the steps of all ranks so much
/// that other prompts are late there. The autoscaler's estimate assumes that prompts share a group at little cost.
fn stalled_groups(load: &Workload, speeds: &Speeds, slo: Micros) -> f64 {
    let time = |work: f64| Micros(speeds.prefill_us(work as u64));
    let long = load.prefills.iter().filter(|(_, work)| time(*work).0 > slo.0 / 2);
    let mean = load.per_s * long.map(|(share, work)| share * time(*work).as_seconds()).sum::<f64>();
    mean + STALL_DEVIATIONS * mean.sqrt()
}

/// The longest prompt of the background after which a prompt of `own_tokens` meets its TTFT `slo`, even without a cache hit.
fn bearable_prompt_tokens(speeds: &Speeds, slo: Micros, own_tokens: u32) -> u32 {
    let experts_us = time_us(own_tokens.into(), speeds.expert_ns_per_token);
    let own_us = speeds.prefill_us(speeds.work(own_tokens, 0)).saturating_add(experts_us);
    let slack_us = slo
        .0
        .saturating_sub(own_us.saturating_add(speeds.prefill_start_us.into()));
    speeds.tokens_within(Micros((SLACK_SHARE * slack_us as f64) as u64))
}

#[cfg(test)]
mod tests;
