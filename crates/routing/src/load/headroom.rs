//! The sequence slots and the KV memory that lower priority classes leave free for a class with a TTFT SLO.
//!
//! Engines never preempt a response for a waiting request. So a higher class needs room until running requests have
//! freed as much. That *deficit* grows with the class's demand, and shrinks as lower requests end: it is the queue of
//! [Lindley's recursion](https://en.wikipedia.org/wiki/Lindley_equation). The headroom is the largest deficit of the
//! last minute, less what ends while a request may still wait.

use std::collections::BTreeMap;

use super::class_load::ClassLoad;
use crate::Micros;
use crate::average::RecentPeak;

/// The share of a pool that stays free for a burst that nothing has announced.
const FLOOR_SHARE: f64 = 1.0 / 12.0;
/// The next peak may exceed the last one by this number of standard deviations of random arrivals.
const MARGIN_DEVIATIONS: f64 = 2.0;
/// The largest headroom. A single flood would otherwise stop the lower classes for a minute.
const SHARE_MAX: f64 = 0.5;
/// A request may wait for a slot or memory for this share of its TTFT SLO. The rest is for prefills.
const WAITING_SHARE: f64 = 0.5;
/// The share of a pool's running sequences or KV memory that a class with overdue requests gets in any case.
const SERVED_SHARE: f64 = 0.1;
/// Maximum number of classes with a headroom in a pool, the highest first.
const LEVELS_MAX: usize = 16;

/// An amount of both resources.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Room {
    pub(crate) slots: f64,
    pub(crate) tokens: f64,
}

/// The demand of the higher classes for one resource.
#[derive(Clone, Copy, Debug, Default)]
struct ResourceDemand {
    latest: f64,
    deficit: f64,
    demands: RecentPeak,
    deficits: RecentPeak,
    /// The largest demand of the last minute.
    peak: f64,
}

impl ResourceDemand {
    /// Takes a sample after lower classes have `freed` an amount. Returns the largest deficit to expect.
    fn sample(&mut self, now: Micros, demand: f64, freed: f64) -> f64 {
        self.deficit = (self.deficit + demand - self.latest - freed).clamp(0.0, demand);
        self.latest = demand;
        self.peak = self.demands.add(now, demand);
        // The demand that is already running needs no headroom.
        self.deficits.add(now, self.deficit).min(self.peak - demand)
    }
}

/// The headroom that a class and all higher ones have against the classes below.
#[derive(Debug, Default)]
struct HeadroomLevel {
    slots: ResourceDemand,
    tokens: ResourceDemand,
    /// The inverse of the class's TTFT SLO in seconds.
    urgency: RecentPeak,
    /// Whether the pool has had a request of the class.
    has_sent: bool,
    /// The headroom as shares of the pool. Negative if turnover is fast enough for requests to wait in the engines.
    shares: Room,
    /// The sequences of lower classes that end on each worker while a request may wait.
    ending_in_time: f64,
}

/// The headroom of one pool.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    levels: BTreeMap<i32, HeadroomLevel>,
    /// Each class's share of the pool's running sequences, and of the pool's KV memory.
    shares: BTreeMap<i32, Room>,
}

/// What the headroom is computed from.
pub(crate) struct HeadroomSample<'a> {
    pub(crate) now: Micros,
    /// The time since the last sample.
    pub(crate) span: Micros,
    /// The loads of all routers.
    pub(crate) loads: &'a [&'a ClassLoad],
    /// The configured classes that have a TTFT SLO.
    pub(crate) configured: &'a [(i32, Micros)],
    /// The known resources of the workers that generate responses.
    pub(crate) pool: Room,
    /// The number of those workers.
    pub(crate) workers: f64,
}

impl Headroom {
    /// The levels for which a class leaves headroom. A configured class may be meant for other pools. So until its first request, only
    /// negative classes make room for it.
    fn above(&self, class: i32) -> impl Iterator<Item = &HeadroomLevel> {
        let higher = self.levels.iter().rev().take_while(move |(higher, _)| **higher > class);
        higher
            .map(|(_, level)| level)
            .filter(move |level| class < 0 || level.has_sent)
    }

    /// Whether requests of this class leave headroom.
    pub(crate) fn binds(&self, class: i32) -> bool {
        self.above(class).next().is_some()
    }

    /// Whether a class has to approach unknown slots in small steps. That delays bursts by seconds. So it never applies to a class with a
    /// TTFT SLO, and to ordinary requests only while a higher class has recent ones.
    pub(crate) fn must_probe(&self, class: i32) -> bool {
        !self.levels.contains_key(&class) && self.above(class).any(|level| class < 0 || level.slots.peak > 0.0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.levels.is_empty()
    }

    pub(crate) fn update(&mut self, sample: &HeadroomSample<'_>) {
        let seen = sample
            .loads
            .iter()
            .filter_map(|load| Some((load.class, load.ttft_slo?)));
        for (class, slo) in seen.chain(sample.configured.iter().copied()) {
            let urgency = 1e6 / slo.0.max(1) as f64;
            self.levels.entry(class).or_default().urgency.add(sample.now, urgency);
            if self.levels.len() > LEVELS_MAX {
                self.levels.pop_first();
            }
        }
        self.levels.retain(|class, level| level.update(*class, sample));
        self.shares.clear();
        let running: f64 = sample.loads.iter().map(|load| f64::from(load.running)).sum();
        for load in sample.loads {
            let shares = self.shares.entry(load.class).or_default();
            shares.slots += f64::from(load.running) / running.max(1.0);
            shares.tokens += load.tokens as f64 / sample.pool.tokens.max(1.0);
        }
    }

    /// What a class leaves free on a worker with these `resources`. `rounding` is from 0 to 1, and evenly spread over
    /// the workers, so that small workers keep only their share of a slot on average.
    pub(crate) fn on_worker(&self, class: i32, resources: Room, rounding: f64, is_lent: bool) -> Room {
        // The higher classes' usual bursts go to their own workers.
        let most = if is_lent { FLOOR_SHARE } else { SHARE_MAX };
        let mut kept = Room {
            slots: f64::MIN,
            tokens: 0.0,
        };
        for level in self.above(class) {
            kept.slots = kept
                .slots
                .max((level.shares.slots.min(most) * resources.slots + rounding).floor());
            kept.tokens = kept.tokens.max(level.shares.tokens.min(most) * resources.tokens);
        }
        kept
    }

    /// The sequences that may wait in a worker's engine, because as many end in time for the classes above this one.
    pub(crate) fn ending_in_time(&self, class: i32) -> f64 {
        self.above(class)
            .map(|level| level.ending_in_time)
            .fold(f64::MAX, f64::min)
    }

    /// The share of the pool's KV memory that the classes above this one use.
    pub(crate) fn memory_share_above(&self, class: i32) -> f64 {
        let higher = self.shares.iter().filter(|(higher, _)| **higher > class);
        higher.map(|(_, shares)| shares.tokens).sum()
    }

    /// Whether a class has `SERVED_SHARE` of the pool. Its overdue requests then leave the headroom free too.
    pub(crate) fn is_served(&self, class: i32) -> bool {
        (self.shares.get(&class)).is_some_and(|shares| shares.slots.max(shares.tokens) >= SERVED_SHARE)
    }
}

impl HeadroomLevel {
    /// Returns whether the class is still in sight.
    fn update(&mut self, class: i32, sample: &HeadroomSample<'_>) -> bool {
        let now = sample.now;
        let urgency = self.urgency.add(now, 0.0);
        if urgency == 0.0 {
            return false;
        }
        self.has_sent |= sample.loads.iter().any(|load| load.class == class);
        let mut demand = Room::default();
        let mut freed_per_s = Room::default();
        for load in sample.loads {
            if load.class < class {
                freed_per_s.slots += load.ended_per_hour as f64 / 3_600.0;
                freed_per_s.tokens += load.freed_tokens_per_s as f64;
            } else if load.ttft_slo.is_some() {
                let requests = f64::from(load.running) + f64::from(load.waiting);
                demand.slots += requests;
                demand.tokens += requests * load.tokens as f64 / f64::from(load.running.max(1));
            }
        }
        let span_s = sample.span.as_seconds();
        let slots = self.slots.sample(now, demand.slots, freed_per_s.slots * span_s);
        let tokens = self.tokens.sample(now, demand.tokens, freed_per_s.tokens * span_s);
        let request_tokens = self.tokens.peak / self.slots.peak.max(1.0);
        let margin = MARGIN_DEVIATIONS * self.slots.peak.sqrt();
        let wait_s = WAITING_SHARE / urgency;
        self.ending_in_time = freed_per_s.slots * wait_s / sample.workers.max(1.0);
        let share = |needed: f64, freed_per_s: f64, pool: f64| {
            let in_time = freed_per_s * wait_s;
            ((needed.max(FLOOR_SHARE * pool) - in_time) / pool.max(1.0)).clamp(-1.0, SHARE_MAX)
        };
        self.shares = Room {
            slots: share(slots + margin, freed_per_s.slots, sample.pool.slots),
            tokens: share(tokens + margin * request_tokens, freed_per_s.tokens, sample.pool.tokens),
        };
        true
    }
}
