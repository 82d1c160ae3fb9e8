//! Turns one sample of a pool's demand into whole workers of each role.

use super::{ByRole, FEW, LIGHT_SHARE, SHARING_MARGIN_MAX, SHARING_MARGIN_MAX_IN_GROUP};
use crate::scaling::sizing::USE_MAX;

/// A worker is lent again once the need would do without it even if it grew by this factor.
const HYSTERESIS: f64 = 1.05;
/// The share of the estimate that is kept if [lent workers are as good](LendingSample::may_overflow) as others.
const OVERFLOW_SHARE: f64 = 0.7;
/// DP groups get this multiple of the square root of their number as a reserve. A burst can't use a lent group, where the job's prompts
/// stall all ranks.
const GROUP_RESERVE: f64 = 0.25;
/// Conversations grow, and can't move without losing their cache. So they get this multiple of their present size.
const GROWTH: f64 = 2.0;

/// A pool, and its requests other than background.
pub(super) struct LendingSample {
    /// The usable workers, and those of one engine.
    pub(super) workers: ByRole,
    pub(super) ranks: ByRole,
    /// The usable workers that don't fail.
    pub(super) dependable: ByRole,
    /// The workers that meet the SLOs; `None` until some responses have ended.
    pub(super) estimate: Option<ByRole>,
    /// The workers whose caches the conversations fill, or the shared documents.
    pub(super) caches: ByRole,
    /// The ranks of the DP groups that long prompts take out of service.
    pub(super) stalled: ByRole,
    pub(super) in_progress: f64,
    /// The pool has both roles, and decode workers compute prompts too. DP groups get only what prefill workers can't take, because a
    /// prompt stalls the responses of all ranks.
    pub(super) shares_prompts: bool,
    /// A request meets its SLOs on a lent worker too: it has no TPOT SLO, and a prompt of the background takes at most half of its TTFT SLO.
    pub(super) may_overflow: bool,
    /// A conversation that has lost its cache still meets its TTFT SLO: a usual one takes at most half of it to compute again.
    pub(super) may_recompute: bool,
    /// The usual length of what a prompt would lose by an eviction, and the longest short prompt.
    pub(super) own_tokens: f64,
    pub(super) short_tokens: u32,
    /// The longest prompt of the background that the other requests can wait for within their TTFT SLO.
    pub(super) bearable_tokens: u32,
}

/// What the requests ask of the workers of one role, or of both.
#[derive(Clone, Copy)]
pub(super) struct RoleDemand {
    pub(super) compute: f64,
    pub(super) caches: f64,
    pub(super) stalled: f64,
    pub(super) for_few: f64,
    /// The workers that exist.
    pub(super) workers: f64,
}

impl RoleDemand {
    fn and(self, other: Self) -> Self {
        Self {
            compute: self.compute + other.compute,
            caches: self.caches + other.caches,
            stalled: self.stalled + other.stalled,
            for_few: self.for_few.max(other.for_few),
            workers: self.workers + other.workers,
        }
    }
}

impl LendingSample {
    fn has_groups(&self) -> bool {
        self.ranks.iter().any(|ranks| *ranks > 1.0)
    }

    /// Whether the other requests have short prompts.
    pub(super) fn is_short(&self) -> bool {
        self.own_tokens <= f64::from(self.short_tokens)
    }

    /// Whether a job can get half of the pool. Even a trickle of other requests keeps one engine of each role.
    fn is_divisible(&self) -> bool {
        let [prefill, other] = [0, 1].map(|role| (self.dependable[role] - self.ranks[role]).max(0.0));
        let lacks_prefill = self.ranks[0] > 0.0 && prefill == 0.0 && !self.shares_prompts;
        other > 0.0 && !lacks_prefill && prefill + other >= LIGHT_SHARE * (self.dependable[0] + self.dependable[1])
    }

    /// The longest prompt of the background that may use all workers, while the other requests are punctual and need the `estimate`.
    ///
    /// Short prompts hardly harm light requests. Longer ones slow them down, so they share only a pool that is too small to divide.
    pub(super) fn shared_tokens(&self, estimate: Option<ByRole>) -> u32 {
        let pool = self.workers[0] + self.workers[1];
        let is_light = estimate.is_none_or(|[prefill, other]| prefill + other <= LIGHT_SHARE * pool);
        let short = if is_light && self.is_short() {
            self.short_tokens
        } else {
            0
        };
        let is_light_in_each_role = estimate.map_or(self.in_progress <= FEW, |workers| {
            (0..2).all(|role| workers[role].max(self.caches[role]) <= LIGHT_SHARE * self.dependable[role])
        });
        if is_light_in_each_role && !self.is_divisible() {
            short.max(self.bearable_tokens)
        } else {
            short
        }
    }

    /// The workers of a role that are kept for an `estimate`.
    pub(super) fn for_compute(&self, role: usize, estimate: f64) -> f64 {
        let ranks = self.ranks[role];
        // A job's responses fill the memory of lent decode workers.
        let is_decode = role == 1 && self.ranks[0] > 0.0;
        if ranks > 1.0 {
            estimate + ranks * GROUP_RESERVE * (estimate / ranks).sqrt()
        } else if self.may_overflow && !is_decode {
            OVERFLOW_SHARE * estimate
        } else {
            estimate
        }
    }

    /// Headroom doesn't protect the steps of a DP group. So a job shares one only in a pool that is too small to divide,
    /// and while hardly any response is late.
    pub(super) fn sharing_margin_max(&self) -> f64 {
        match (self.has_groups(), self.is_divisible()) {
            (false, _) => SHARING_MARGIN_MAX,
            (true, false) => SHARING_MARGIN_MAX_IN_GROUP,
            (true, true) => 0.0,
        }
    }

    /// The workers to keep of each role. `raised` is the factor for late responses.
    pub(super) fn kept(&self, demands: [RoleDemand; 2], raised: f64, before: [u32; 2]) -> [u32; 2] {
        let [prefills, others] = self.workers.map(|workers| workers as u32);
        let [prefill, other] = if self.shares_prompts && !self.has_groups() {
            let both = demands[0].and(demands[1]);
            let all = self.workers_for(both, raised, before[0].saturating_add(before[1]));
            // The roles keep their ratio. But only decode workers can run the responses, if need be without a reserve.
            let in_ratio = (f64::from(all) * demands[1].workers / both.workers.max(1.0)) as u32;
            let other = in_ratio.max((USE_MAX * demands[1].compute).ceil() as u32).max(1);
            [all.saturating_sub(other), other]
        } else {
            let prefill = self.workers_for(demands[0], raised, before[0]);
            let moved = f64::from(self.shares_prompts) * f64::from(prefill.saturating_sub(prefills));
            let with_moved = RoleDemand {
                compute: demands[1].compute + moved,
                ..demands[1]
            };
            [prefill, self.workers_for(with_moved, raised, before[1])]
        };
        // A job has no use for prefill workers without a decode engine.
        let lends_decode = f64::from(other) + self.ranks[1] <= f64::from(others);
        [
            prefill.max(if lends_decode { 0 } else { prefills }).max(1),
            other.max(1),
        ]
    }

    fn workers_for(&self, demand: RoleDemand, raised: f64, before: u32) -> u32 {
        let most_room = (LIGHT_SHARE * demand.workers).floor();
        let room = (GROWTH * demand.caches).max(demand.for_few).min(most_room);
        let workers = (demand.compute)
            .max(self.for_caches(raised * demand.caches))
            .max(room + demand.stalled);
        let [least, most] = [1.0, HYSTERESIS].map(|factor| (factor * workers).ceil() as u32);
        // Room is generous as it is.
        before.clamp(least, if workers == most_room { least } else { most })
    }

    /// The workers for conversations that fill this many caches. If losses cost little, the number is rounded, so that a small excess
    /// doesn't take a job's last worker. A single worker gets no excess, because it would be up to half of its cache.
    fn for_caches(&self, caches: f64) -> f64 {
        match self.may_recompute {
            true => (caches - 0.5).max(caches.min(1.5)),
            false => caches,
        }
    }
}
