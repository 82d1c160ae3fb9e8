//! Hot prefixes: how long requests have waited because too few workers have a prefix cached.
//!
//! Requests can wait for the busy workers that have a prefix, or an idle worker can compute the prefix once more.
//! Future requests are unknown, so this is the [ski-rental problem](https://en.wikipedia.org/wiki/Ski_rental_problem).
//! The best strategy makes the copy when the total waiting time reaches the cost of a copy, and never costs more than
//! twice the optimum.
//!
//! A prefix is identified by its block key at the depth where a request's prompt diverges from everything that workers
//! have cached. The table has a fixed size, and new prefixes replace the least recently used entries.

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;

use crate::cache::overlay::STRIDE;
use crate::seeded_random;

/// Price of a copy, in percent of the time to compute the prefix. The price is above 100 because the copy evicts other
/// blocks from a full cache. At 120 the credit is smaller than the load penalty on an idle fleet (see
/// [`crate::choice::cost`]), so no copies are made; at 200 latencies on public traces are slightly worse.
pub(crate) const REPLICATION_PRICE_PERCENT: u64 = 150;

/// Size of the set-associative table: enough for the prefixes of a few thousand requests. A shared prefix stays,
/// because each use refreshes the entry.
const SETS: usize = 1_024;
const WAYS: usize = 4;

#[derive(Clone, Copy, Debug, Default)]
struct HotPrefix {
    /// `None` while unused.
    key: Option<BlockKey>,
    /// Time that requests have lost for lack of a copy, less the price of the copies made.
    waited_us: u64,
    /// Value of [`HotPrefixes::uses`] at the last use.
    last_used: u64,
    /// The prefix's length in tokens, and the number of cache hits.
    tokens: u32,
    reuses: u32,
    /// The worker of the latest hit.
    worker: Option<WorkerId>,
}

/// A prefix that several requests reused, for operators.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReusedPrefix {
    /// Key of the prefix's last block.
    pub key: BlockKey,
    /// Length in tokens.
    pub tokens: u32,
    /// Number of requests with a cache hit on the prefix.
    pub reuses: u32,
    /// The worker that reused the prefix last.
    pub worker: WorkerId,
}

/// A hot prefix of the current request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KnownPrefix {
    /// The keys of the prefix, and the blocks that they stand for. The two differ after media.
    depth: u32,
    pub(crate) blocks: u32,
    pub(crate) waited_us: u64,
    pub(crate) reuses: u32,
    set: u32,
    way: u32,
}

/// Table of hot prefixes.
#[derive(Debug)]
pub(crate) struct HotPrefixes {
    sets: Vec<[HotPrefix; WAYS]>,
    /// Counts the requests recorded.
    uses: u64,
}

impl Default for HotPrefixes {
    fn default() -> Self {
        Self {
            sets: vec![[HotPrefix::default(); WAYS]; SETS],
            uses: 0,
        }
    }
}

fn set_of(key: BlockKey) -> usize {
    (seeded_random::mix(key.0) as usize) % SETS
}

impl HotPrefixes {
    /// Finds the hot prefixes within the first `blocks` keys of a prompt, the shortest first.
    pub(crate) fn look_up(&self, keys: &[BlockKey], blocks: u32, out: &mut Vec<KnownPrefix>) {
        out.clear();
        let stride = STRIDE as usize;
        let end = keys.len().min(blocks as usize);
        for at in (stride - 1..end).step_by(stride) {
            let set = set_of(keys[at]);
            if let Some(way) = self.sets[set].iter().position(|s| s.key == Some(keys[at])) {
                out.push(KnownPrefix {
                    depth: at as u32 + 1,
                    blocks: at as u32 + 1,
                    waited_us: self.sets[set][way].waited_us,
                    reuses: self.sets[set][way].reuses,
                    set: set as u32,
                    way: way as u32,
                });
            }
        }
    }

    /// Records a request of which workers have the first `blocks` keys cached. `known` are its hot prefixes.
    pub(crate) fn record(&mut self, keys: &[BlockKey], blocks: u32, known: &[KnownPrefix]) {
        self.uses += 1;
        for k in known {
            self.sets[k.set as usize][k.way as usize].last_used = self.uses;
        }
        let depth = blocks / STRIDE * STRIDE;
        if depth == 0 || depth as usize > keys.len() || known.iter().any(|k| k.depth == depth) {
            return;
        }
        let key = keys[depth as usize - 1];
        let set = &mut self.sets[set_of(key)];
        if let Some(oldest) = set.iter_mut().min_by_key(|s| s.last_used) {
            *oldest = HotPrefix {
                key: Some(key),
                last_used: self.uses,
                ..HotPrefix::default()
            };
        }
    }

    /// Counts a request that found this prefix of `tokens` tokens cached on its worker.
    pub(crate) fn count_reuse(&mut self, known: KnownPrefix, tokens: u32, worker: WorkerId) {
        let entry = &mut self.sets[known.set as usize][known.way as usize];
        entry.tokens = tokens;
        entry.reuses = entry.reuses.saturating_add(1);
        entry.worker = Some(worker);
    }

    /// The prefixes that saved the most tokens, in descending order. A prefix that was reused only once doesn't count
    /// as shared.
    pub(crate) fn most_reused(&self, limit: usize) -> Vec<ReusedPrefix> {
        let reused = |entry: &HotPrefix| {
            Some(ReusedPrefix {
                key: entry.key?,
                tokens: entry.tokens,
                reuses: entry.reuses,
                worker: entry.worker?,
            })
        };
        let entries = self.sets.iter().flatten().filter(|entry| entry.reuses > 1);
        let mut all: Vec<ReusedPrefix> = entries.filter_map(reused).collect();
        all.sort_unstable_by_key(|p| (std::cmp::Reverse(u64::from(p.tokens) * u64::from(p.reuses)), p.key.0));
        all.truncate(limit);
        all
    }

    /// Adds the time that a request waited because another worker lacks this prefix. The sum stays within `max`.
    pub(crate) fn add_wait(&mut self, known: KnownPrefix, us: u64, max: u64) {
        let entry = &mut self.sets[known.set as usize][known.way as usize];
        entry.waited_us = entry.waited_us.saturating_add(us).min(max.max(entry.waited_us));
    }

    /// Subtracts the price of a copy.
    pub(crate) fn charge(&mut self, known: KnownPrefix, us: u64) {
        let entry = &mut self.sets[known.set as usize][known.way as usize];
        entry.waited_us = entry.waited_us.saturating_sub(us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(family: u64) -> Vec<BlockKey> {
        (0..40)
            .map(|i| BlockKey(if i < 16 { i } else { family << 20 | i }))
            .collect()
    }

    fn known(prefixes: &HotPrefixes, keys: &[BlockKey]) -> Vec<(u32, u64)> {
        let mut out = Vec::new();
        prefixes.look_up(keys, 40, &mut out);
        out.iter().map(|k| (k.blocks, k.waited_us)).collect()
    }

    #[test]
    fn waits_add_up_and_a_copy_is_charged() {
        let mut prefixes = HotPrefixes::default();
        prefixes.record(&keys(1), 19, &[]);
        assert_eq!(
            known(&prefixes, &keys(2)),
            [(16, 0)],
            "prompts diverge at block 19, and keys are stored at multiples of 8"
        );
        let mut found = Vec::new();
        prefixes.look_up(&keys(2), 40, &mut found);
        prefixes.add_wait(found[0], 700, 1_000);
        prefixes.add_wait(found[0], 700, 1_000);
        assert_eq!(known(&prefixes, &keys(3)), [(16, 1_000)]);
        prefixes.charge(found[0], 600);
        assert_eq!(known(&prefixes, &keys(3)), [(16, 400)]);
    }

    #[test]
    fn shared_prefix_is_never_evicted() {
        let mut prefixes = HotPrefixes::default();
        prefixes.record(&keys(0), 16, &[]);
        let mut found = Vec::new();
        for family in 1..200_000 {
            prefixes.look_up(&keys(family), 40, &mut found);
            assert_eq!(found[0].blocks, 16, "request {family}");
            prefixes.record(&keys(family), 40, &found);
        }
        assert_eq!(prefixes.sets.len() * WAYS, 4_096);
        assert_eq!(known(&prefixes, &keys(199_999)).len(), 2);
        assert_eq!(known(&prefixes, &keys(3)).len(), 1, "its own prefix was evicted");
    }

    #[test]
    fn prefixes_are_listed_by_the_tokens_that_they_saved() {
        let mut prefixes = HotPrefixes::default();
        prefixes.record(&keys(1), 16, &[]);
        prefixes.record(&keys(1), 40, &[]);
        assert!(prefixes.most_reused(9).is_empty(), "nobody has reused them yet");
        let mut found = Vec::new();
        prefixes.look_up(&keys(1), 40, &mut found);
        let short = found[0];
        let long = found[1];
        for _ in 0..3 {
            prefixes.count_reuse(short, 256, WorkerId(1));
        }
        prefixes.count_reuse(long, 640, WorkerId(2));
        assert_eq!(prefixes.most_reused(9).len(), 1, "the long one isn't shared yet");
        prefixes.count_reuse(long, 640, WorkerId(2));
        let listed: Vec<_> = prefixes
            .most_reused(9)
            .iter()
            .map(|p| (p.tokens, p.reuses, p.worker.0))
            .collect();
        assert_eq!(listed, [(640, 2, 2), (256, 3, 1)]);
        assert_eq!(prefixes.most_reused(1).len(), 1);
    }

    #[test]
    fn prefix_shorter_than_stride_is_ignored() {
        let mut prefixes = HotPrefixes::default();
        prefixes.record(&keys(1), STRIDE - 1, &[]);
        assert!(known(&prefixes, &keys(1)).is_empty());
    }
}
