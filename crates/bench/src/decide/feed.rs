//! A thread that applies block changes to the view at a given rate, as a router does with the index feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use cairn_blocks::{BlockKey, Depth};
use cairn_index::{Batch, Command, IndexState, LogIndex, Op, Seq};
use parking_lot::RwLock;

use super::workload::{RegisteredSource, chain_root};

/// Interval between two log entries, as long as the batch window of an index leader.
const ENTRY_INTERVAL: Duration = Duration::from_millis(5);
/// Sources with changes in one log entry.
const SOURCES_PER_ENTRY: u64 = 8;
/// Chains that each source keeps. Each new chain replaces the oldest.
const CHAINS_KEPT: u64 = 4;
/// Longest wait for [`Feed::wait_until_steady`].
const STEADY_TIMEOUT: Duration = Duration::from_secs(30);

/// The running thread.
pub struct Feed {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
    /// Whether the feed applies any changes.
    enabled: bool,
}

struct Shared {
    state: RwLock<IndexState>,
    stop: AtomicBool,
    steady: AtomicBool,
    changes: AtomicU64,
}

impl Feed {
    /// Starts to apply `changes_per_s` changes of the `sources` to `state`, whose last log entry is `log_index`.
    pub fn start(state: IndexState, sources: Vec<RegisteredSource>, log_index: LogIndex, changes_per_s: f64) -> Self {
        let shared = Arc::new(Shared {
            state: RwLock::new(state),
            stop: AtomicBool::new(false),
            steady: AtomicBool::new(false),
            changes: AtomicU64::new(0),
        });
        let applying = Arc::clone(&shared);
        Self {
            shared,
            thread: std::thread::spawn(move || applying.apply_entries(&sources, log_index, changes_per_s)),
            enabled: changes_per_s > 0.0,
        }
    }

    /// The view.
    pub fn state(&self) -> &RwLock<IndexState> {
        &self.shared.state
    }

    /// Block changes applied since the feed became steady.
    pub fn changes(&self) -> u64 {
        self.shared.changes.load(Ordering::Relaxed)
    }

    /// Waits until the sources remove as many blocks as they store, so that the index no longer grows.
    pub fn wait_until_steady(&self) {
        let start = Instant::now();
        while self.enabled && !self.shared.steady.load(Ordering::Relaxed) && start.elapsed() < STEADY_TIMEOUT {
            std::thread::sleep(ENTRY_INTERVAL);
        }
    }

    /// Stops the thread.
    pub fn stop(self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the feed's thread panicked"))
    }
}

impl Shared {
    /// Applies one log entry per [`ENTRY_INTERVAL`], in which some sources each store one chain and remove an old
    /// chain.
    fn apply_entries(&self, sources: &[RegisteredSource], mut log_index: LogIndex, changes_per_s: f64) {
        let per_entry = SOURCES_PER_ENTRY.min(sources.len() as u64).max(1);
        let blocks = (changes_per_s * ENTRY_INTERVAL.as_secs_f64() / (2.0 * per_entry as f64)) as u64;
        let mut seqs = vec![1u64; sources.len()];
        // Until every source removes as much as it stores, entries follow each other without a pause.
        let warm_up_entries = sources.len() as u64 * (CHAINS_KEPT + 1) / per_entry + 1;
        let (mut due, mut at, mut entries) = (Instant::now(), 0, 0);
        while blocks > 0 && !self.stop.load(Ordering::Relaxed) {
            let mut batches = Vec::new();
            let mut changes = 0;
            for _ in 0..per_entry {
                let (source, seq) = (sources[at], &mut seqs[at]);
                at = (at + 1) % sources.len();
                *seq += 1;
                let (ops, changed) = ops(source, *seq, blocks);
                changes += changed;
                batches.push(Batch {
                    source: source.source,
                    incarnation: source.incarnation,
                    seq: Seq(*seq),
                    ops,
                });
            }
            log_index.0 += 1;
            let command = Command::Batches(batches);
            self.state.write().apply(log_index, &command);
            entries += 1;
            if entries <= warm_up_entries {
                due = Instant::now();
                continue;
            }
            self.steady.store(true, Ordering::Relaxed);
            self.changes.fetch_add(changes, Ordering::Relaxed);
            due += ENTRY_INTERVAL;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    }
}

/// Stores one chain of `blocks` blocks and removes the oldest if there are too many; also returns the number of block changes.
fn ops(source: RegisteredSource, seq: u64, blocks: u64) -> (Vec<Op>, u64) {
    let key = |seq: u64, block: u64| {
        BlockKey(cairn_numbers::mix(
            (u64::from(source.source.0) << 44) ^ (seq << 20) ^ block,
        ))
    };
    let mut changes = blocks;
    let mut ops = Vec::with_capacity(2);
    if let Some(old) = seq.checked_sub(CHAINS_KEPT).filter(|old| *old > 1) {
        changes += blocks;
        ops.push(Op::Remove {
            holder: source.holder,
            key: key(old, blocks - 1),
            depth: Depth(blocks as u32),
            count: blocks as u32,
        });
    }
    ops.push(Op::Store {
        holder: source.holder,
        anchor: chain_root(),
        anchor_depth: Depth(0),
        skip: 0,
        keys: (0..blocks).map(|block| key(seq, block)).collect(),
    });
    (ops, changes)
}
