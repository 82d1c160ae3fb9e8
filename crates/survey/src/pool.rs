//! Counts what the workers of one model have stored, and how much of it was avoidable.

use std::collections::{BTreeMap, VecDeque};

use cairn_ingest::{EngineEvent, EventBatch, Medium, SpecKind, Stored};
use xxhash_rust::xxh3::xxh3_64;

use crate::content::Ends;
use crate::coverage::Coverage;
use crate::observation::{Counters, Worker};
use crate::reuse::{Found, Reuse};

/// Shares of the wasted memory that better routing puts to use: the lowest, the expected and the highest.
const FREED: [f64; 3] = [0.5, 1.0, 1.25];
/// Sizes of a tier, as multiples of all GPU caches.
pub(crate) const TIERS: [u64; 4] = [2, 4, 8, 16];
/// With more periods, two and two are joined.
const PERIODS_MAX: usize = 240;
/// Messages that are compared with each new one, to find an engine with two names.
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
    /// Found by their content behind a new block, so their prefixes may differ.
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
}

impl Method {
    /// `spare_tokens` is the memory that an even load would add for this worker.
    fn count(&mut self, found: Found, block_tokens: u64, capacity_tokens: u64, spare_tokens: f64, is_doubtful: bool) {
        self.known += block_tokens;
        let (reuse, Some(period)) = (&self.reuse, self.periods.last_mut()) else {
            return;
        };
        let later = match found {
            Found::Nowhere | Found::New => return,
            Found::Elsewhere => 0,
            Found::Evicted(later) => later,
        };
        let tokens = reuse.weight() * block_tokens;
        period.doubtful += tokens * u64::from(is_doubtful);
        let wasted = (reuse.duplicates() as f64 + spare_tokens / block_tokens as f64).max(0.0);
        for (sum, share) in period.by_routing.iter_mut().zip(FREED) {
            *sum += tokens * u64::from(later as f64 <= share * wasted);
        }
        // A tier also has the blocks that the GPUs have.
        let gpu = (capacity_tokens / block_tokens).max(reuse.distinct() + reuse.duplicates());
        for (sum, multiple) in period.by_tier.iter_mut().zip(TIERS) {
            *sum += tokens * u64::from(reuse.distinct() + later <= multiple.saturating_mul(gpu));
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

    /// The first cache group with full attention. Others repeat its tokens.
    group: Option<u32>,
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
    ends: Ends,
    /// Of all workers, and when it is halved next.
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
    /// The hashes of the latest messages, which have a time in them, and their workers.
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
        let mut group = state.group;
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
        for event in &batch.events {
            match event {
                EngineEvent::Stored(stored) if stored.medium != Medium::Gpu => self.has_tier = true,
                EngineEvent::Stored(stored) if matches!(stored.spec_kind, SpecKind::Full | SpecKind::Unsaid) => {
                    group = group.or(stored.group);
                    if stored.group == group {
                        self.store(at_s, id, stored);
                    }
                }
                EngineEvent::Removed(removed) if removed.medium == Medium::Gpu && removed.group.or(group) == group => {
                    for hash in &removed.hashes {
                        self.by_hash.reuse.remove(id, hash.0, Some(key_of(hash.0)));
                        self.by_content.reuse.remove(id, hash.0, None);
                    }
                }
                EngineEvent::Cleared => self.clear(id),
                EngineEvent::Stored(_) | EngineEvent::Removed(_) => {}
            }
        }
        self.workers.entry(id).and_modify(|state| state.group = group);
    }

    fn store(&mut self, at_s: f64, id: u32, stored: &Stored) {
        if stored.block_size > 0 {
            self.block_tokens = stored.block_size.min(1 << 16).into();
        }
        let (size, capacity) = (self.block_tokens, self.capacity_tokens);
        let tokens = size * stored.hashes.len() as u64;
        self.load.stored += tokens as f64;
        self.workers
            .entry(id)
            .and_modify(|state| state.load.stored += tokens as f64);
        self.coverage.add_stored(at_s, id, tokens);
        self.stores += 1;
        let spare = self.spare_tokens(id);
        for method in [&mut self.by_hash, &mut self.by_content] {
            if let Some(period) = method.periods.last_mut() {
                period.stored += tokens;
            }
        }
        for hash in &stored.hashes {
            let found = self.by_hash.reuse.store(id, hash.0, key_of(hash.0));
            self.by_hash.count(found, size, capacity, spare, false);
        }
        if stored.block_size >= CONTENT_BLOCK_MIN {
            let mut is_behind_new = false;
            self.ends.keys(id, stored, |hash, key| {
                let found = self.by_content.reuse.store(id, hash, key);
                is_behind_new |= found == Found::New;
                self.by_content.count(found, size, capacity, spare, is_behind_new);
            });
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
        self.by_hash.reuse.entries() + self.by_content.reuse.entries() + self.ends.entries()
    }

    /// Shrinks the largest table.
    pub(crate) fn shrink(&mut self) {
        let (by_hash, by_content) = (&mut self.by_hash.reuse, &mut self.by_content.reuse);
        if self.ends.entries() > by_hash.entries().max(by_content.entries()) {
            self.ends.shrink();
        } else if by_hash.entries() > by_content.entries() {
            by_hash.shrink();
        } else {
            by_content.shrink();
        }
    }
}

/// The hashes of old engines aren't uniform in their last bits.
fn key_of(hash: u64) -> u64 {
    xxh3_64(&hash.to_le_bytes())
}
