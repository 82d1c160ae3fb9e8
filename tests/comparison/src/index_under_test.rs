//! The interface through which every index is measured. Each implementation uses the fastest calls of the index.

use cairn_blocks::BlockKey;

use crate::clock::CpuClock;
use crate::log::{BlockId, Event, Log};

/// The key that an index looks up for each block of a prompt.
pub trait QueryKey {
    /// Converts a block; not timed.
    fn of(log: &Log, block: BlockId) -> Self;
}

impl QueryKey for BlockKey {
    fn of(log: &Log, block: BlockId) -> Self {
        log.blocks.key[block as usize]
    }
}

/// One index under measurement.
pub trait IndexUnderTest: Sized {
    /// Events, converted for this index.
    type Batch;
    /// An element of a query.
    type Key: QueryKey;

    /// An empty index for the workers of a log.
    fn new(log: &Log) -> Self;
    /// Converts events; not timed.
    fn prepare(&mut self, log: &Log, events: &[Event]) -> Self::Batch;
    /// Applies events; timed. The rest of the batch is dropped afterwards, outside the timing.
    fn ingest(&mut self, batch: &mut Self::Batch);
    /// Converts a prompt; not timed.
    fn query(&self, log: &Log, prompt: &[BlockId]) -> Vec<Self::Key> {
        prompt.iter().map(|block| Self::Key::of(log, *block)).collect()
    }
    /// Runs a query; timed.
    fn find(&mut self, query: &mut Vec<Self::Key>);
    /// The result of the last query as pairs of worker and number of leading blocks; not timed.
    fn result(&self, out: &mut Vec<(u32, u32)>);
    /// CPU clock of the thread that ingests.
    fn clock(&self) -> CpuClock {
        CpuClock::this_thread()
    }
    /// Events that the index rejected because of an unknown parent block, or an unknown block that the worker holds.
    fn refused(&self) -> u64 {
        0
    }
    /// Bytes that the index maps itself, not through the allocator.
    fn mapped_bytes(&self) -> usize {
        0
    }
}
