//! Keys of blocks for engines whose hashes can't be compared, such as vLLM with a random seed in each process.
//!
//! A key can't depend on the whole prefix: the first blocks may have been cached for days, and no event tells their
//! tokens. So a key is the hash of a block and of the few preceding blocks.

use std::collections::HashMap;

use cairn_ingest::Stored;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::seeds::Seeds;

/// Number of blocks hashed into a key. With 16 tokens each, equal, equally aligned windows are rare in unrelated
/// prompts.
const WINDOW: usize = 4;
/// Number of final blocks of an event from which a later event may continue. The next turn can differ from the last
/// block of a prompt.
const ENDS: usize = 2;

/// The hashes of the latest blocks of a chain, oldest first. `None` is a block that no event has shown.
type Window = [Option<u64>; WINDOW];

/// The ends of recent events, by worker and hash.
#[derive(Default)]
pub(crate) struct EventTails {
    recent: HashMap<(u32, u64), Window>,
    older: HashMap<(u32, u64), Window>,
    pub(crate) seeds: Seeds,
}

impl EventTails {
    /// Calls `take` with the engine's hash and the key of each block that has a key.
    pub(crate) fn keys(&mut self, worker: u32, stored: &Stored, mut take: impl FnMut(u64, u64)) {
        let size = stored.block_size as usize;
        if size == 0 || stored.tokens.len() != size * stored.hashes.len() {
            return;
        }
        let mut window = stored.parent.map_or([Some(0); WINDOW], |parent| {
            let known = [&self.recent, &self.older].map(|ends| ends.get(&(worker, parent.0)));
            known.into_iter().flatten().next().copied().unwrap_or_default()
        });
        let mut is_beginning = stored.parent.is_none() || window[WINDOW - 1].is_none();
        let adapter = xxh3_64(stored.adapter.as_deref().unwrap_or_default().as_bytes());
        let salt = stored.cache_salt.as_deref().unwrap_or_default();
        let adapter = xxh3_64_with_seed(salt.as_bytes(), adapter);
        let (mut extras, mut bytes) = (stored.extra_keys.iter().peekable(), Vec::new());
        let mut repeats: HashMap<u64, u64> = HashMap::with_capacity(stored.hashes.len());
        for (at, (hash, tokens)) in stored.hashes.iter().zip(stored.tokens.chunks(size)).enumerate() {
            bytes.clear();
            bytes.extend(tokens.iter().flat_map(|token| token.to_le_bytes()));
            if let Some(extra) = extras.next_if(|extra| extra.block as usize == at) {
                bytes.extend(extra.values.iter().flat_map(|value| value.text().bytes()));
            }
            window.rotate_left(1);
            window[WINDOW - 1] = Some(xxh3_64_with_seed(&bytes, adapter));
            let chained = |key, block: &Option<u64>| Some(xxh3_64_with_seed(&(*block)?.to_le_bytes(), key));
            if let Some(key) = window.iter().try_fold(0, chained) {
                if std::mem::take(&mut is_beginning) {
                    self.seeds.compare(worker, hash.0, key);
                }
                // Text that repeats within a prompt doesn't count as a duplicate.
                let repeat = repeats.entry(key).and_modify(|count| *count += 1).or_default();
                take(hash.0, xxh3_64_with_seed(&repeat.to_le_bytes(), key));
            }
            if at + ENDS >= stored.hashes.len() {
                self.recent.insert((worker, hash.0), window);
            }
        }
    }

    /// An end takes as much memory as three other entries.
    pub(crate) fn entries(&self) -> usize {
        3 * (self.recent.len() + self.older.len())
    }

    /// Forgets the older ends.
    pub(crate) fn shrink(&mut self) {
        self.older = std::mem::take(&mut self.recent);
    }
}
