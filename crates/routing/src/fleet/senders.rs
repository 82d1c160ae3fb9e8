//! The routers that send requests to a pool, and how much. A router that serves only other pools doesn't count.

use std::collections::BTreeMap;
use std::ops::Range;

use cairn_index::WorkerId;

use super::Fleet;
use crate::average::{DecayingSum, MovingMean};
use crate::ids::{RouterName, Slot};
use crate::load::ledger::{FRAME_TTL, MAX_FRAME_QUEUES, MAX_WORKERS_PER_FRAME};
use crate::units::PrefillSize;
use crate::{Micros, PromptTokens, RouterFrame, Work};

/// The typical prefill until a router has sent one.
const ASSUMED_TOKENS: f64 = 512.0;

/// The prefill work that a router has recently sent.
type SentWork = DecayingSum<30>;

/// Another router.
#[derive(Debug, Default)]
struct Sender {
    work: SentWork,
    /// The time of the router's last frame with requests for the pool.
    heard: Micros,
}

/// The routers of one pool.
#[derive(Debug, Default)]
pub(super) struct Senders {
    own_work: SentWork,
    /// The means of this router's latest prefills.
    typical_tokens: MovingMean<16>,
    typical_work: MovingMean<16>,
    others: BTreeMap<RouterName, Sender>,
}

impl Senders {
    /// The number of other routers.
    pub(super) fn others(&self, now: Micros) -> u64 {
        self.present(now).count() as u64
    }

    fn present(&self, now: Micros) -> impl Iterator<Item = (&RouterName, &Sender)> {
        (self.others.iter()).filter(move |(_, sender)| now.since(sender.heard) <= FRAME_TTL)
    }

    fn on_sent(&mut self, now: Micros, prefill: PrefillSize) {
        self.own_work.add(now, prefill.work.0 as f64);
        self.typical_tokens.add(prefill.tokens.0 as f64);
        self.typical_work.add(prefill.work.0 as f64);
    }

    /// Another router has requests for the pool, and has sent `work` since its last frame.
    fn on_heard(&mut self, now: Micros, router: &RouterName, work: Work) {
        if !self.others.contains_key(router) {
            self.others.retain(|_, sender| now.since(sender.heard) <= FRAME_TTL);
            self.others.insert(router.clone(), Sender::default());
        }
        if let Some(sender) = self.others.get_mut(router) {
            sender.heard = now;
            if work > Work(0) {
                sender.work.add(now, work.0 as f64);
            }
        }
    }

    fn share(&self, now: Micros, name: &RouterName) -> Range<f64> {
        let own = self.own_work.get(now) + 1.0;
        let mut before = 0.0;
        let mut all = own;
        for (other, sender) in self.present(now) {
            let work = sender.work.get(now);
            all += work;
            if other < name {
                before += work;
            }
        }
        before / all..(before + own) / all
    }
}

impl Fleet {
    /// The number of other routers that have requests for a pool.
    pub(crate) fn other_routers(&self, now: Micros, pool: &str) -> u64 {
        self.pools.get(pool).map_or(0, |pool| pool.senders.others(now))
    }

    /// The seats of the workers that the router with this `name` prefers. In the order of their names, routers get parts of 0 to 1 by their
    /// recent prefill work in the pool. All routers see about the same work, so their shares hardly overlap (ADR 40).
    pub(crate) fn share(&self, now: Micros, pool: &str, name: &RouterName) -> Range<f64> {
        self.pools
            .get(pool)
            .map_or(0.0..1.0, |pool| pool.senders.share(now, name))
    }

    /// The estimate for a prefill that no router has reserved.
    pub(crate) fn typical_prefill(&self, pool: &str) -> PrefillSize {
        let mean = |of: fn(&Senders) -> Option<f64>| {
            let known = self.pools.get(pool).and_then(|pool| of(&pool.senders));
            known.unwrap_or(ASSUMED_TOKENS) as u64
        };
        PrefillSize {
            tokens: PromptTokens(mean(|senders| senders.typical_tokens.get())),
            work: Work(mean(|senders| senders.typical_work.get())),
        }
    }

    /// This router has sent a prefill to a worker.
    pub(crate) fn note_prefill(&mut self, now: Micros, slot: Slot, prefill: PrefillSize) {
        if let Some((_, pool)) = self.with_pool(slot) {
            pool.senders.on_sent(now, prefill);
        }
    }

    /// Notes the pools for which another router has requests.
    pub(crate) fn note_sender(&mut self, now: Micros, frame: &RouterFrame) {
        let reserved = frame.workers.iter().take(MAX_WORKERS_PER_FRAME);
        let reserved = reserved.map(|entry| (entry.worker, entry.bounded_sent_work()));
        // Prefixes outlast short requests by two seconds, so a router doesn't come and go with each of them.
        let recent = frame.prefixes.iter().take(MAX_WORKERS_PER_FRAME);
        let pool_of = |worker: WorkerId| self.slots[self.by_id.get(&worker)?.at()].as_ref();
        let mut sums: Vec<(&str, Work)> = Vec::new();
        for (worker, work) in reserved.chain(recent.map(|prefix| (prefix.worker, Work(0)))) {
            let Some(state) = pool_of(worker) else { continue };
            match sums.last_mut() {
                Some((pool, sum)) if *pool == state.facts.pool => *sum += work,
                Some(_) | None => sums.push((&state.facts.pool, work)),
            }
        }
        let queues = frame.queues.iter().take(MAX_FRAME_QUEUES);
        for (pool, work) in sums
            .into_iter()
            .chain(queues.map(|queue| (queue.pool.as_str(), Work(0))))
        {
            if let Some(pool) = self.pools.get_mut(pool) {
                pool.senders.on_heard(now, &frame.router, work);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_follows_the_routers_and_their_work() {
        let name = |name: &str| RouterName(name.to_owned());
        let mut senders = Senders::default();
        let percents = |senders: &Senders, ms| {
            let share = senders.share(Micros::from_ms(ms), &name("b"));
            [share.start, share.end].map(|part| (100.0 * part).round())
        };
        assert_eq!(percents(&senders, 0), [0.0, 100.0]);
        let prefill = PrefillSize {
            tokens: PromptTokens(8_000),
            work: Work(10_000),
        };
        senders.on_sent(Micros(0), prefill);
        senders.on_heard(Micros(0), &name("a"), Work(10_000));
        assert_eq!(percents(&senders, 0), [50.0, 100.0]);
        senders.on_heard(Micros(0), &name("c"), Work(80_000));
        assert_eq!(percents(&senders, 0), [10.0, 20.0]);
        assert_eq!(percents(&senders, 1_001), [0.0, 100.0]);
        assert_eq!([1_000, 1_001].map(|ms| senders.others(Micros::from_ms(ms))), [2, 0]);
    }
}
