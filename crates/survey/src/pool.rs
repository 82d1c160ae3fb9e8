//! Counts what the workers of one model have stored, and how much was avoidable.

use std::collections::{BTreeMap, HashSet, VecDeque};

use cairn_ingest::{EngineEvent, EngineHash, EventBatch, Medium, Stored};
use xxhash_rust::xxh3::xxh3_64;

use crate::content::EventTails;
use crate::coverage::Coverage;
use crate::hybrid::{Groups, HitEnds, Stretch};
use crate::observation::{Counters, Worker};
use crate::reuse::{Found, Reuse};

/// Shares of the wasted memory that better routing puts to use: the lowest, the expected and the highest.
const FREED: [f64; 3] = [0.5, 1.0, 1.25];
/// Sizes of a tier, as multiples of all GPU caches.
pub(crate) const TIERS: [u64; 4] = [2, 4, 8, 16];
/// Maximum number of periods. Beyond this limit, neighbouring periods are merged in pairs.
const PERIODS_MAX: usize = 240;
/// Messages that are compared with each new message, to find an engine with two names.
const RECENT_MAX: usize = 32;
/// Smaller blocks are SGLang's, whose hashes are equal in all engines.
const CONTENT_BLOCK_MIN: u32 = 8;

/// Time after which a worker's load counts half.
const LOAD_HALF_LIFE_S: f64 = 45.0;

/// Tokens in a period.
#[derive(Clone, Copy, Default)]
pub(crate) struct Period {
    pub(crate) stored: u64,
    /// Avoidable with each of [`FREED`].
    pub(crate) by_routing: [u64; FREED.len()],
    /// Avoidable with routing and each of [`TIERS`].
    pub(crate) by_tier: [u64; TIERS.len()],
    /// Tokens matched by content after a new block, so the prefixes may differ.
    pub(crate) doubtful: u64,
}

impl Period {
    pub(crate) fn sum(periods: &[Self]) -> Self {
        periods.iter().fold(Self::default(), |sum, period| Self {
            stored: sum.stored + period.stored,
            doubtful: sum.doubtful + period.doubtful,
            by_routing: std::array::from_fn(|at| sum.by_routing[at] + period.by_routing[at]),
            by_tier: std::array::from_fn(|at| sum.by_tier[at] + period.by_tier[at]),
        })
    }
}

/// The results with one kind of keys.
#[derive(Default)]
pub(crate) struct Method {
    pub(crate) reuse: Reuse,
    pub(crate) periods: Vec<Period>,
    /// Tokens whose blocks had a key.
    pub(crate) known: u64,
    hit_ends: HitEnds,
}

/// What is equal for all blocks of an event.
#[derive(Clone, Copy)]
struct Event<'a> {
    worker: u32,
    block_tokens: u64,
    capacity_tokens: u64,
    /// The memory that an even load would add for this worker.
    spare_tokens: f64,
    /// The blocks at which a hit can end from now on; `None` if a hit can end at any block.
    ends: Option<&'a HashSet<EngineHash>>,
}

impl Method {
    /// Counts a block that a worker has stored. Returns whether the block is new.
    fn store(&mut self, event: Event<'_>, stretch: &mut Stretch, hash: u64, key: u64, is_doubtful: bool) -> bool {
        let found = self.reuse.store(event.worker, hash, key);
        self.known += event.block_tokens;
        let mut avoidable = self.avoidable(found, event, is_doubtful);
        if let Some(ends) = event.ends {
            let is_end = ends.contains(&EngineHash(hash));
            avoidable = self.hit_ends.next(stretch, key, found, avoidable, is_end);
        }
        if let Some(period) = self.periods.last_mut() {
            *period = Period::sum(&[*period, avoidable]);
        }
        found == Found::New
    }

    /// What would have been saved if the block had been a hit.
    fn avoidable(&self, found: Found, event: Event<'_>, is_doubtful: bool) -> Period {
        let later = match found {
            Found::Nowhere | Found::New => return Period::default(),
            Found::Elsewhere => 0,
            Found::Evicted(later) => later,
        };
        let (reuse, size) = (&self.reuse, event.block_tokens);
        let tokens = reuse.weight() * size;
        let wasted = (reuse.duplicates() as f64 + event.spare_tokens / size as f64).max(0.0);
        // A tier also has the blocks that the GPUs have.
        let gpu = (event.capacity_tokens / size).max(reuse.distinct() + reuse.duplicates());
        Period {
            stored: 0,
            by_routing: FREED.map(|share| tokens * u64::from(later as f64 <= share * wasted)),
            by_tier: TIERS.map(|multiple| tokens * u64::from(reuse.distinct() + later <= multiple.saturating_mul(gpu))),
            doubtful: tokens * u64::from(is_doubtful),
        }
    }

    fn entries(&self) -> usize {
        self.reuse.entries() + self.hit_ends.entries()
    }

    /// Shrinks the larger table.
    fn shrink(&mut self) {
        if self.hit_ends.entries() > self.reuse.entries() {
            self.hit_ends.shrink();
        } else {
            self.reuse.shrink();
        }
    }
}

/// Recent tokens.
#[derive(Clone, Copy, Default)]
struct Load {
    prompts: f64,
    stored: f64,
}

#[derive(Default)]
struct WorkerState {
    capacity_tokens: u64,
    next_seq: Option<u64>,
    load: Load,
    groups: Groups,
}

/// The workers that could serve each other's requests.
#[derive(Default)]
pub(crate) struct Pool {
    pub(crate) model: String,
    pub(crate) engine: &'static str,
    reported_block_tokens: u32,
    /// As in the events.
    pub(crate) block_tokens: u64,
    workers: BTreeMap<u32, WorkerState>,
    pub(crate) capacity_tokens: u64,
    /// Highest number of workers at one time.
    pub(crate) most_workers: usize,
    pub(crate) by_hash: Method,
    pub(crate) by_content: Method,
    ends: EventTails,
    /// The load of all workers, and the time of the next halving.
    load: Load,
    next_half_s: f64,
    /// Length of a period.
    pub(crate) period_s: f64,
    pub(crate) coverage: Coverage,
    /// Received messages, and events with stored blocks.
    pub(crate) messages: u64,
    pub(crate) stores: u64,
    /// Messages that were lost, or had events that can't be read.
    pub(crate) lost_messages: u64,
    pub(crate) has_tier: bool,
    /// Hash and worker of the latest messages. Each hash covers the message's timestamp.
    recent: VecDeque<(u64, u32)>,
    pub(crate) has_twins: bool,
}

impl Pool {
    pub(crate) fn new(worker: &Worker) -> Self {
        Self {
            model: worker.model.clone(),
            engine: worker.engine,
            reported_block_tokens: worker.block_tokens,
            block_tokens: worker.block_tokens.max(1).into(),
            period_s: 1.0,
            ..Self::default()
        }
    }

    pub(crate) fn takes(&self, worker: &Worker) -> bool {
        (&self.model, self.engine, self.reported_block_tokens) == (&worker.model, worker.engine, worker.block_tokens)
    }

    pub(crate) fn add_worker(&mut self, at_s: f64, id: u32, worker: Worker) {
        let state = WorkerState {
            capacity_tokens: worker.capacity_tokens.min(1 << 40),
            groups: Groups::new(worker.block_tokens, worker.hides_states),
            ..WorkerState::default()
        };
        self.capacity_tokens += state.capacity_tokens;
        self.workers.insert(id, state);
        self.coverage.add_worker(at_s, id, worker);
        self.most_workers = self.most_workers.max(self.workers.len());
    }

    pub(crate) fn remove_worker(&mut self, at_s: f64, id: u32) {
        self.coverage.remove_worker(at_s, id);
        self.capacity_tokens -= self.workers.remove(&id).map_or(0, |state| state.capacity_tokens);
        self.clear(id);
    }

    fn clear(&mut self, id: u32) {
        self.by_hash.reuse.clear(id);
        self.by_content.reuse.clear(id);
    }

    pub(crate) fn add_counters(&mut self, at_s: f64, id: u32, counters: &Counters) {
        self.coverage.add_counters(at_s, id, counters);
        // The cache of a busy worker isn't spare, even if its events don't arrive.
        if let Some(state) = self.workers.get_mut(&id).filter(|state| state.capacity_tokens > 0) {
            state.load.prompts += counters.prompt_tokens as f64;
            self.load.prompts += counters.prompt_tokens as f64;
        }
    }

    pub(crate) fn add_events(&mut self, at_s: f64, id: u32, batch: &EventBatch) {
        let Some(state) = self.workers.get_mut(&id) else { return };
        if batch.content != 0
            && self
                .recent
                .iter()
                .any(|(content, other)| *content == batch.content && *other != id)
        {
            self.remove_worker(at_s, id);
            (self.has_twins, self.most_workers) = (true, self.most_workers.saturating_sub(1));
            return;
        }
        self.messages += 1;
        self.recent.truncate(RECENT_MAX);
        self.recent.push_front((batch.content, id));
        let expected = state.next_seq.replace(batch.seq.saturating_add(1)).unwrap_or(batch.seq);
        let mut groups = std::mem::take(&mut state.groups);
        let lost = batch
            .seq
            .saturating_sub(expected)
            .max((!batch.refused.is_empty()).into());
        self.lost_messages = self.lost_messages.saturating_add(lost);
        if batch.seq < expected {
            // The engine has restarted.
            self.ends.seeds.restart(id);
            self.clear(id);
        }
        self.begin_period(at_s);
        let ends = groups.ends_in(&batch.events);
        for event in &batch.events {
            match event {
                EngineEvent::Stored(stored) if stored.medium != Medium::Gpu => self.has_tier = true,
                EngineEvent::Stored(stored) if groups.counts(stored) => self.store(at_s, id, stored, ends.as_ref()),
                EngineEvent::Removed(removed) if removed.medium != Medium::Gpu => {}
                // A state or a window was there, perhaps since before the survey.
                EngineEvent::Removed(removed) if removed.group.or(groups.primary) != groups.primary => {
                    let hashes = removed.hashes.iter().filter(|_| ends.is_some());
                    hashes.for_each(|hash| self.by_hash.hit_ends.add(key_of(hash.0)));
                }
                EngineEvent::Removed(removed) => {
                    for hash in &removed.hashes {
                        self.by_hash.reuse.remove(id, hash.0, Some(key_of(hash.0)));
                        self.by_content.reuse.remove(id, hash.0, None);
                    }
                }
                EngineEvent::Cleared => self.clear(id),
                EngineEvent::Stored(_) => {}
            }
        }
        // The ends may be older than the blocks of the events.
        ends.iter()
            .flatten()
            .for_each(|end| self.by_hash.hit_ends.add(key_of(end.0)));
        self.workers.entry(id).and_modify(|state| state.groups = groups);
    }

    fn store(&mut self, at_s: f64, id: u32, stored: &Stored, ends: Option<&HashSet<EngineHash>>) {
        if stored.block_size > 0 {
            self.block_tokens = stored.block_size.min(1 << 16).into();
        }
        let tokens = self.block_tokens * stored.hashes.len() as u64;
        self.load.stored += tokens as f64;
        self.workers
            .entry(id)
            .and_modify(|state| state.load.stored += tokens as f64);
        self.coverage.add_stored(at_s, id, tokens);
        self.stores += 1;
        let event = Event {
            worker: id,
            block_tokens: self.block_tokens,
            capacity_tokens: self.capacity_tokens,
            spare_tokens: self.spare_tokens(id),
            ends,
        };
        for method in [&mut self.by_hash, &mut self.by_content] {
            if let Some(period) = method.periods.last_mut() {
                period.stored += tokens;
            }
        }
        let mut stretch = self.by_hash.hit_ends.resume(id, stored);
        for hash in &stored.hashes {
            self.by_hash.store(event, &mut stretch, hash.0, key_of(hash.0), false);
        }
        self.by_hash.hit_ends.suspend(id, stored, stretch);
        if stored.block_size >= CONTENT_BLOCK_MIN {
            let (mut stretch, mut is_behind_new) = (self.by_content.hit_ends.resume(id, stored), false);
            self.ends.keys(id, stored, |hash, key| {
                is_behind_new |= self.by_content.store(event, &mut stretch, hash, key, is_behind_new);
            });
            self.by_content.hit_ends.suspend(id, stored, stretch);
        }
    }

    /// How much larger the pool's memory is than this worker's, if that is scaled to the pool's load. A router that sends everything
    /// to one worker leaves the caches of all others unused.
    fn spare_tokens(&self, id: u32) -> f64 {
        let Some(state) = self.workers.get(&id) else { return 0.0 };
        let (own, all) = match state.load.prompts > 0.0 {
            true => (state.load.prompts, self.load.prompts),
            false => (state.load.stored, self.load.stored),
        };
        self.capacity_tokens as f64 - state.capacity_tokens as f64 * all / own.max(1.0)
    }

    fn begin_period(&mut self, at_s: f64) {
        if at_s >= self.next_half_s {
            self.next_half_s = at_s + LOAD_HALF_LIFE_S;
            for load in self
                .workers
                .values_mut()
                .map(|state| &mut state.load)
                .chain([&mut self.load])
            {
                (load.prompts, load.stored) = (load.prompts / 2.0, load.stored / 2.0);
            }
        }
        while at_s >= self.period_s * PERIODS_MAX as f64 {
            self.period_s *= 2.0;
            for method in [&mut self.by_hash, &mut self.by_content] {
                method.periods = method.periods.chunks(2).map(Period::sum).collect();
            }
        }
        for method in [&mut self.by_hash, &mut self.by_content] {
            let count = method.periods.len().max((at_s / self.period_s) as usize + 1);
            method.periods.resize(count, Period::default());
        }
    }

    /// Whether the events of a worker omit states or windows.
    pub(crate) fn hides_states(&self) -> bool {
        self.workers.values().any(|worker| worker.groups.hides_states)
    }

    /// Whether equal blocks have other hashes in any worker.
    pub(crate) fn hashes_differ(&self) -> bool {
        self.ends.seeds.differ()
    }

    /// The results with keys that all workers share.
    pub(crate) fn method(&self) -> &Method {
        if self.hashes_differ() {
            &self.by_content
        } else {
            &self.by_hash
        }
    }

    pub(crate) fn stored_tokens(&self) -> f64 {
        Period::sum(&self.by_hash.periods).stored as f64
    }

    /// Whether metrics have counted the prompts whose events were received.
    pub(crate) fn has_metrics(&self) -> bool {
        self.coverage.followed.computed_tokens > 0
    }

    /// The computed tokens of these prompts, and the tokens that were stored meanwhile. Without metrics, both are all stored tokens.
    pub(crate) fn computed_and_stored(&self) -> (f64, f64) {
        match self.has_metrics() {
            true => (
                self.coverage.followed.computed_tokens as f64,
                self.coverage.counted_stored as f64,
            ),
            false => (self.stored_tokens(), self.stored_tokens()),
        }
    }

    pub(crate) fn entries(&self) -> usize {
        self.by_hash.entries() + self.by_content.entries() + self.ends.entries()
    }

    /// Shrinks the largest table.
    pub(crate) fn shrink(&mut self) {
        let (by_hash, by_content) = (&mut self.by_hash, &mut self.by_content);
        if self.ends.entries() > by_hash.entries().max(by_content.entries()) {
            self.ends.shrink();
        } else if by_hash.entries() > by_content.entries() {
            by_hash.shrink();
        } else {
            by_content.shrink();
        }
    }
}

/// The hashes of old engines aren't uniform in the last bits.
fn key_of(hash: u64) -> u64 {
    xxh3_64(&hash.to_le_bytes())
}
