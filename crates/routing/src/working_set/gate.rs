//! Admits new conversations while a pool's working set fits into the caches, if such a limit raises throughput (ADR
//! 19).

use super::controller::{Supply, WorkingSetPlan, plan};
use super::first_hold::{FirstHold, Situation};
use super::pauses::BUCKET;
use super::retention::Retention;
use super::set::WorkingSet;
use super::traffic::Traffic;
use crate::cache::conversations::{Prompt, Turn};
use crate::{Micros, WorkerFacts};

/// The first hold ends sooner when later turns have repeated this share of the caches. Engines would be idle, and
/// little more would be learned.
const SEEN_ENOUGH: f64 = 1.0 / 8.0;
/// Head start at each admission for the router whose new conversations have waited longest. The other routers learn of
/// the admission within this time.
const HEAD_START: Micros = Micros(2 * BUCKET.0);
/// A prompt below this share of a mean conversation bypasses the gate.
const SMALL_SHARE: f64 = 1.0 / 8.0;
/// Cost of new tokens on a worker whose cache is full of conversations, in percent of the prefill time.
const EVICTION_PERCENT: f64 = 3_000.0;
/// Caches lose nothing while more than this share of the prefill time is for new tokens. Some pauses are too long for any cache.
const LOSSLESS_FROM: f64 = 0.98;
/// Assumed size of an unknown cache, in tokens. Any number would do, because the retention is relative to this size.
const UNKNOWN_CAPACITY: u64 = 1 << 20;

/// The size of a worker's GPU cache, in tokens.
pub(crate) fn capacity_of(facts: &WorkerFacts) -> u64 {
    match facts.capacity_tokens {
        0 => UNKNOWN_CAPACITY,
        tokens => tokens,
    }
}

/// The estimators and the limit of one pool.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    set: WorkingSet,
    traffic: Traffic,
    retention: Retention,
    /// When a tier or a kept worker was last added or removed. Earlier turns say nothing about the present caches.
    retention_since: Micros,
    /// Total GPU cache of the workers at the last update.
    capacity_tokens: u64,
    /// The part of that cache which isn't lent; `None` unless the conversations have workers of their own.
    kept_tokens: Option<u64>,
    /// `None` if the caches hardly matter for throughput, or nothing is known.
    plan: Option<WorkingSetPlan>,
    is_repeated: bool,
    next_update: Micros,
    /// No conversation begins before this time.
    next_begin: Micros,
    first_hold: FirstHold,
    /// When the set was last larger than the caches or a conversation began without admission. Cleared once the set is
    /// within the limit again.
    overrun: Option<Micros>,
}

impl Gate {
    /// A turn starts with `prompt`, which takes the place of `replaced`. `was_kept`: only an eviction can have removed
    /// the replaced prompts.
    pub(crate) fn on_start(&mut self, turn: &Turn, prompt: &Prompt, replaced: [Option<Prompt>; 2], was_kept: bool) {
        let now = prompt.started;
        match replaced.iter().flatten().next() {
            Some(previous) => {
                let is_telling = was_kept && previous.started >= self.retention_since;
                if let Some((ended, lost)) = previous.ended.zip(turn.lost_tokens)
                    && is_telling
                {
                    let used = self.used_since(ended);
                    self.retention.observe(used, lost > previous.own_tokens / 2);
                }
            }
            None => {
                if let Some(plan) = self.limit() {
                    let next = self
                        .next_begin
                        .max(now.since(BUCKET))
                        .plus(plan.spacing(self.set.tokens()));
                    self.next_begin = next.min(now.plus(plan.pause));
                }
            }
        }
        if !turn.is_admitted {
            self.overrun = Some(now);
        }
        for previous in replaced.iter().flatten() {
            self.traffic.on_return(now, turn.waited, previous);
            self.set.remove(previous);
        }
        self.traffic.on_start(turn, prompt);
        self.set.add(prompt);
    }

    /// The tokens of the conversations that were in use since a pause `began`, as a multiple of the GPU caches.
    fn used_since(&self, began: Micros) -> f64 {
        let used = self.set.running_tokens() + self.traffic.paused_since(began);
        used as f64 / self.kept_tokens.unwrap_or(self.capacity_tokens).max(1) as f64
    }

    /// Whether more than the caches keep was in use since the turn before `prompt`. A loss of such a turn leaves the retention alone.
    pub(crate) fn expects_loss(&self, prompt: &Prompt) -> bool {
        let used = prompt.previous_ended.map(|ended| self.used_since(ended));
        used.zip(self.retention.factor())
            .is_some_and(|(used, retention)| used >= retention)
    }

    /// A turn has lost a part of its prefix in the engine, although the prefix was cached at the start.
    pub(crate) fn on_loss(&mut self, prompt: &Prompt) {
        if let Some(ended) = prompt.previous_ended
            && ended >= self.retention_since
            && prompt.lost_tokens > prompt.own_tokens / 2
        {
            self.retention.observe(self.used_since(ended), true);
        }
    }

    /// A turn has ended, or the next turn has begun to wait.
    pub(crate) fn on_change(&mut self, [before, after]: &[Prompt; 2]) {
        match (after.returned, after.ended) {
            (Some(now), _) => self.traffic.on_return(now, Micros(0), before),
            (None, Some(now)) => self.traffic.on_end(now, after),
            (None, None) => {}
        }
        self.set.remove(before);
        self.set.add(after);
    }

    /// A conversation has moved to another gate.
    pub(crate) fn forget(&mut self, prompt: &Prompt) {
        self.set.remove(prompt);
    }

    /// Whether [`Gate::update`] is due.
    pub(crate) fn is_due(&self, now: Micros) -> bool {
        now >= self.next_update
    }

    /// Computes the limit again. `waiting` is the number of new conversations that wait in all routers.
    pub(crate) fn update(&mut self, now: Micros, supply: &Supply, kept_tokens: Option<u64>, waiting: u64) {
        self.next_update = now.plus(BUCKET);
        let is_bounded = supply.is_capacity_known && !supply.has_tier;
        if supply.workers > 0 {
            self.capacity_tokens = supply.capacity_tokens;
            // A turn that began before a worker came back had less cache, and its loss would make all caches seem small.
            let is_divided_anew = std::mem::replace(&mut self.kept_tokens, kept_tokens) != kept_tokens;
            if self.retention.set_bounded(is_bounded) || is_divided_anew {
                self.retention_since = now;
            }
        }
        let shape = self.traffic.shape(now);
        let running = self.set.running_tokens();
        self.is_repeated = shape.is_some_and(|shape| shape.unrepeated.last() < Some(&0.5));
        let was_limited = self.limit().is_some();
        if was_limited && waiting > 0 && self.useful_share() > LOSSLESS_FROM {
            self.retention.probe();
        }
        self.plan = shape.zip(self.retention.factor()).and_then(|(shape, retention)| {
            let conversations = (running as f64 + shape.returning_tokens) / shape.own_tokens + waiting as f64;
            plan(&shape, retention, supply, conversations, was_limited)
        });
        let long_pause = shape.filter(|_| self.is_confined()).map(|shape| shape.long_pause());
        let pause = self.plan.map(|plan| plan.pause).or(long_pause);
        self.set.set_pause(now, pause.unwrap_or_default());
        let situation = Situation {
            is_filled: shape.is_none() && is_bounded && running > supply.capacity_tokens / 2,
            has_queue: waiting > 0,
            is_computing: 2 * supply.in_long_step >= supply.workers.max(1),
            has_plan: self.plan.is_some(),
            has_seen_enough: self.traffic.repeated_tokens() > SEEN_ENOUGH * supply.capacity_tokens as f64,
        };
        self.first_hold.update(now, situation);
        let limit = self.limit();
        let tokens = self.set.tokens() as f64;
        if limit.is_some_and(|plan| tokens > plan.retention * self.capacity_tokens as f64) {
            self.overrun = Some(now);
        }
        self.overrun
            .take_if(|at| limit.is_none_or(|plan| now.since(*at) > plan.pause && tokens <= plan.tokens_max));
    }

    pub(crate) fn plan(&self) -> Option<WorkingSetPlan> {
        self.plan
    }

    /// Whether most prompt tokens are repeated by a later turn, or the caches decide how much the pool serves.
    pub(crate) fn has_valuable_caches(&self) -> bool {
        self.is_repeated || self.plan.is_some()
    }

    /// Whether conversations depend on caches of which some may be lent.
    fn is_confined(&self) -> bool {
        self.is_repeated && self.kept_tokens.is_some()
    }

    /// The share of a worker's caches that the working set fills; 0 if the caches hardly matter. Losses on a crowded worker lower
    /// the retention, and don't count.
    pub(crate) fn fill(&self, facts: &WorkerFacts) -> f64 {
        let retention = self.retention.factor().filter(|_| self.has_valuable_caches());
        retention.map_or(0.0, |retention| {
            self.set.on(facts.worker) as f64 / (retention.max(1.0) * capacity_of(facts) as f64)
        })
    }

    fn limit(&self) -> Option<WorkingSetPlan> {
        self.plan.filter(|plan| plan.is_limited)
    }

    /// Whether new conversations may have to wait.
    pub(crate) fn is_limited(&self) -> bool {
        self.first_hold.is_on() || self.limit().is_some()
    }

    /// Whether conversations evict each other despite a limit: the set has outgrown the caches, or conversations have
    /// begun without admission.
    pub(crate) fn is_overrun(&self) -> bool {
        self.overrun.is_some()
    }

    /// Whether a new conversation of this size has to pass the gate.
    pub(crate) fn concerns(&self, tokens: u32) -> bool {
        let mean_tokens = self.plan.map_or(self.traffic.mean_tokens(), |plan| plan.mean_tokens);
        f64::from(tokens) >= SMALL_SHARE * mean_tokens
    }

    /// The tokens of the working set on `workers`, and their capacity.
    pub(crate) fn use_of<'a>(&self, workers: impl Iterator<Item = &'a WorkerFacts>) -> (u64, u64) {
        let add = |(used, all), facts: &WorkerFacts| (used + self.set.on(facts.worker), all + capacity_of(facts));
        workers.fold((0, 0), add)
    }

    /// [`Gate::use_of`] all workers.
    pub(crate) fn use_of_pool(&self) -> (u64, u64) {
        (self.set.tokens(), self.capacity_tokens)
    }

    /// Tokens of new conversations that workers with this [use](Gate::use_of) have room for. `ahead` counts the routers whose new
    /// conversations are older. Such routers get a head start, and then an equal share.
    pub(crate) fn room(&self, now: Micros, ahead: u64, used_and_capacity: (u64, u64)) -> u64 {
        match (used_and_capacity, self.limit()) {
            ((0, _), _) => u64::MAX,
            _ if self.first_hold.is_on() => 0,
            (_, None) => u64::MAX,
            _ if now < self.next_begin.plus(Micros(HEAD_START.0 * ahead.min(1))) => 0,
            ((used, capacity), Some(plan)) => {
                let share = capacity as f64 / self.capacity_tokens.max(1) as f64;
                ((share * plan.tokens_max) as u64).saturating_sub(used) / (1 + ahead)
            }
        }
    }

    /// The eviction cost of new tokens on a worker, in percent of the prefill time. The cost keeps conversations in
    /// place, and sends new conversations to free caches. Only nearly full caches have a notable cost.
    pub(crate) fn eviction_percent(&self, facts: &WorkerFacts, has_tier: bool) -> u32 {
        // A job that has no worker changes no choice.
        let has_lent = self.kept_tokens < Some(self.capacity_tokens);
        let of_confined = self.retention.factor().filter(|_| self.is_confined() && has_lent);
        // A tier keeps what the GPU evicts. Until the tiers overflow, the cost would only drive prompts from prefill to decode workers.
        self.plan
            .filter(|plan| plan.is_limited || !has_tier)
            .map(|plan| plan.retention)
            .or(of_confined)
            .map_or(0, |retention| {
                let full = self.set.on(facts.worker) as f64 / (retention * capacity_of(facts) as f64);
                (EVICTION_PERCENT * full.min(1.25).powi(4)) as u32
            })
    }

    /// The tokens of the conversations that are about to be continued.
    pub(crate) fn tokens(&self) -> u64 {
        self.set.tokens()
    }

    /// The share of prefill time that isn't for lost prefixes.
    pub(crate) fn useful_share(&self) -> f64 {
        self.traffic.useful_share()
    }
}

#[cfg(test)]
mod tests {
    use cairn_blocks::BlockKey;
    use cairn_index::WorkerId;

    use super::*;
    use crate::DEFAULT_SPEEDS;
    use crate::cache::conversations::{Conversations, Phase};

    const SUPPLY: Supply = Supply {
        workers: 1,
        in_long_step: 0,
        capacity_tokens: 2_000_000,
        slots: f64::INFINITY,
        is_capacity_known: true,
        has_tier: false,
        speeds: DEFAULT_SPEEDS,
        output_tokens: 50.0,
    };

    #[test]
    fn loss_before_a_worker_came_back_leaves_the_retention_alone() {
        let retentions = [1_000_000, 2_000_000].map(|kept_later| {
            let (mut gate, mut conversations) = (Gate::default(), Conversations::default());
            for (at, kept) in [(1, 1_000_000), (2, kept_later)] {
                let now = Micros(BUCKET.0 * at);
                let turn = Turn {
                    previous: (at > 1).then_some(BlockKey(1)),
                    tokens: 20_000,
                    own_tokens: 20_000,
                    lost_tokens: Some(20_000),
                    ..Turn::later(BlockKey(at), WorkerId(0), Phase::Started)
                };
                gate.update(now, &SUPPLY, Some(kept), 0);
                let (prompt, replaced) = conversations.start(now, &turn);
                gate.on_start(&turn, &prompt, replaced, true);
                gate.on_change(&conversations.change(now, turn.mark, Phase::Ended).unwrap());
            }
            gate.retention.factor().unwrap()
        });
        assert!(retentions[0] < 1.0 && retentions[1] == 1.0, "{retentions:?}");
    }

    #[test]
    fn job_makes_evictions_cost_only_while_it_has_a_worker() {
        let mut gate = Gate {
            capacity_tokens: 2 * UNKNOWN_CAPACITY,
            is_repeated: true,
            ..Gate::default()
        };
        (0..100).for_each(|_| gate.retention.observe(1.0, true));
        let turn = Turn {
            own_tokens: UNKNOWN_CAPACITY as u32,
            ..Turn::later(BlockKey(1), WorkerId(0), Phase::Started)
        };
        let (prompt, replaced) = Conversations::default().start(Micros(0), &turn);
        gate.on_start(&turn, &prompt, replaced, true);
        let costs = [1, 2].map(|kept| {
            gate.kept_tokens = Some(kept * UNKNOWN_CAPACITY);
            gate.eviction_percent(&WorkerFacts::new(WorkerId(0), "pool"), false) > 0
        });
        assert_eq!(costs, [true, false]);
    }

    #[test]
    fn first_hold_lets_short_prompts_pass() {
        let mut gate = Gate::default();
        let turn = Turn {
            own_tokens: 1_200_000,
            ..Turn::later(BlockKey(1), WorkerId(0), Phase::Started)
        };
        let (prompt, replaced) = Conversations::default().start(Micros(0), &turn);
        gate.on_start(&turn, &prompt, replaced, true);
        gate.update(Micros(0), &SUPPLY, None, 1);
        assert!(gate.is_limited() && gate.concerns(600_000) && !gate.concerns(300));
    }

    #[test]
    fn evictions_into_a_tier_cost_only_under_a_limit() {
        for (waiting, costs_with_tier) in [(0, false), (500, true)] {
            let (mut gate, mut conversations) = (Gate::default(), Conversations::default());
            for at in 0..240 {
                let now = Micros(BUCKET.0 * at);
                let turn = Turn {
                    previous: at.checked_sub(20).map(BlockKey),
                    tokens: 20_000,
                    own_tokens: 20_000,
                    ..Turn::later(BlockKey(at), WorkerId(0), Phase::Started)
                };
                gate.update(now, &SUPPLY, None, waiting);
                let (prompt, replaced) = conversations.start(now, &turn);
                gate.on_start(&turn, &prompt, replaced, true);
                gate.on_change(&conversations.change(now, turn.mark, Phase::Ended).unwrap());
            }
            let costs = [false, true].map(|has_tier| {
                let facts = WorkerFacts {
                    has_tier,
                    ..WorkerFacts::new(WorkerId(0), "pool")
                };
                gate.eviction_percent(&facts, facts.has_tier) > 0
            });
            assert_eq!(costs, [true, costs_with_tier]);
        }
    }

    #[test]
    fn limit_recovers_after_another_client_has_stopped_evicting() {
        let mut gate = Gate::default();
        let mut conversations = Conversations::default();
        let mut retentions = Vec::new();
        // Eight conversations take turns and fill 8 % of the cache. In the first minute, each turn finds nothing.
        for at in 0..4 * 600 {
            let now = Micros(BUCKET.0 * at);
            let lost = u32::from((8..4 * 60).contains(&at));
            let turn = Turn {
                previous: at.checked_sub(8).map(BlockKey),
                tokens: 20_000,
                own_tokens: 20_000,
                prefill_us: 100_000 + u64::from(lost) * 100_000,
                lost_us: u64::from(lost) * 100_000,
                lost_tokens: Some(lost * 20_000),
                ..Turn::later(BlockKey(at), WorkerId(0), Phase::Started)
            };
            gate.update(now, &SUPPLY, None, 500);
            let (prompt, replaced) = conversations.start(now, &turn);
            gate.on_start(&turn, &prompt, replaced, true);
            gate.on_change(&conversations.change(now, turn.mark, Phase::Ended).unwrap());
            retentions.push(gate.limit().map(|plan| plan.retention));
        }
        assert!(retentions[4 * 60].unwrap() < 0.1, "{:?}", retentions[4 * 60]);
        assert_eq!(retentions.last(), Some(&Some(1.0)));
    }
}
