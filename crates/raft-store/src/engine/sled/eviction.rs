//! Makes sled 0.34 free the memory of the log's pages.
//!
//! sled's `cache_capacity` is no limit for large pages. The cache has 256 shards, chosen by page number. A shard evicts only
//! after each 64 accesses, and never its latest page. So the cache keeps several hundred leaves, which are hundreds of MiB if
//! the records are large.
//!
//! The database therefore has a second tree of tiny leaves, which spread over all shards. Reading such a leaf often
//! enough makes that leaf's shard evict the log's leaves. These reads go round the tree, as the hand of a clock cache
//! does. The tree holds no data, and releases without this module ignore the tree.

use std::sync::atomic::{AtomicUsize, Ordering};

use sled::{Db, Tree};

const SHARDS: usize = 256;
/// Accesses after which a shard has certainly evicted: 64 to fill the queue, and another that finds the queue full.
const ACCESSES: usize = 65;
/// Keys in a leaf after inserts in ascending order.
const KEYS_PER_LEAF: usize = 9;
/// More than one for each shard, because page numbers in an existing database aren't consecutive.
const LEAVES: usize = 2 * SHARDS;
/// One more shard evicts after this number of bytes, so all shards do within 4 MiB.
const STEP_BYTES: usize = (4 << 20) / SHARDS;

/// Evicts pages as fast as the log loads them.
pub(super) struct Eviction {
    hand: Tree,
    loaded_bytes: AtomicUsize,
}

impl Eviction {
    /// Opens the tree of tiny leaves, and fills a tree that is new, or incomplete after a crash.
    pub(super) fn open(db: &Db) -> sled::Result<Self> {
        let hand = db.open_tree("eviction")?;
        let keys = LEAVES * KEYS_PER_LEAF;
        if !hand.contains_key(key(keys - 1))? {
            for number in 0..keys {
                hand.insert(key(number), &[])?;
            }
        }
        Ok(Self {
            hand,
            loaded_bytes: AtomicUsize::new(0),
        })
    }

    /// Evicts pages in return for `bytes` that were written or read.
    pub(super) fn after_loading(&self, bytes: usize) -> sled::Result<()> {
        let before = self.loaded_bytes.fetch_add(bytes, Ordering::Relaxed);
        for step in before / STEP_BYTES..before.wrapping_add(bytes) / STEP_BYTES {
            let leaf = key(step % LEAVES * KEYS_PER_LEAF);
            for _ in 0..ACCESSES {
                self.hand.get(leaf)?;
            }
        }
        free_garbage();
        Ok(())
    }
}

/// Frees the pages and write buffers that sled has discarded on this thread. Otherwise each thread collects 64 objects
/// first, and a write buffer has the size of a segment.
pub(super) fn free_garbage() {
    sled::crossbeam_pin().flush();
}

fn key(number: usize) -> [u8; 8] {
    (number as u64).to_be_bytes()
}
