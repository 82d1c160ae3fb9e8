//! Dynamo's indexes: the radix tree, the positional index and the compressed concurrent radix tree.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread::JoinHandle;

use dynamo_kv_router::indexer::positional::LevelIndex;
use dynamo_kv_router::indexer::{SyncIndexer, WorkerTask};
use dynamo_kv_router::protocols::{
    ExternalSequenceBlockHash, KvCacheEvent, KvCacheEventData, KvCacheRemoveData, KvCacheStoreData,
    KvCacheStoredBlockData, LocalBlockHash, OverlapScores, RouterEvent, WorkerWithDpRank,
};
use dynamo_kv_router::{ConcurrentRadixTreeCompressed, PositionalIndexer, RadixTree};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use crate::clock::CpuClock;
use crate::index_under_test::{IndexUnderTest, QueryKey};
use crate::log::{BlockId, Event, Log, NONE};

/// Jump size of the positional index, as in Dynamo's own benchmarks.
const JUMP: usize = 8;

fn router_events(log: &Log, events: &[Event]) -> Vec<RouterEvent> {
    let engine = |id: BlockId| ExternalSequenceBlockHash(log.blocks.engine[id as usize]);
    let convert = |event: &Event| {
        let (worker, data) = match *event {
            Event::Store { worker, blocks } => {
                let ids = log.span(blocks);
                let parent = log.blocks.parent[ids[0] as usize];
                let blocks = ids.iter().map(|id| KvCacheStoredBlockData {
                    block_hash: engine(*id),
                    tokens_hash: LocalBlockHash(log.blocks.content(*id)),
                    mm_extra_info: None,
                });
                let data = KvCacheStoreData {
                    parent_hash: (parent != NONE).then(|| engine(parent)),
                    start_position: None,
                    blocks: blocks.collect(),
                };
                (worker, KvCacheEventData::Stored(data))
            }
            Event::Remove { worker, blocks } => {
                let block_hashes = log.span(blocks).iter().map(|id| engine(*id)).collect();
                (worker, KvCacheEventData::Removed(KvCacheRemoveData { block_hashes }))
            }
            Event::Match { .. } => return None,
        };
        let event = KvCacheEvent {
            event_id: 0,
            data,
            dp_rank: 0,
        };
        Some(RouterEvent::new(u64::from(worker), event))
    };
    events.iter().filter_map(convert).collect()
}

impl QueryKey for LocalBlockHash {
    fn of(log: &Log, block: BlockId) -> Self {
        Self(log.blocks.content(block))
    }
}

/// Converts scores to pairs of worker and number of leading blocks.
fn pairs(scores: &OverlapScores, out: &mut Vec<(u32, u32)>) {
    out.extend(
        scores
            .scores
            .iter()
            .map(|(worker, score)| (worker.worker_id as u32, *score)),
    );
}

/// Dynamo's single-threaded radix tree.
pub struct Radix {
    tree: RadixTree,
    found: OverlapScores,
    refused: u64,
}

impl IndexUnderTest for Radix {
    type Batch = Vec<RouterEvent>;
    type Key = LocalBlockHash;

    fn new(_: &Log) -> Self {
        Self {
            tree: RadixTree::new(),
            found: OverlapScores::new(),
            refused: 0,
        }
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Self::Batch {
        router_events(log, events)
    }

    fn ingest(&mut self, batch: &mut Self::Batch) {
        for event in batch.drain(..) {
            // Rejected events are skipped, as in Dynamo's own service.
            self.refused += u64::from(self.tree.apply_event(event).is_err());
        }
    }

    fn find(&mut self, query: &mut Vec<Self::Key>) {
        self.found = self.tree.find_matches(std::mem::take(query), false);
    }

    fn result(&self, out: &mut Vec<(u32, u32)>) {
        pairs(&self.found, out);
    }

    fn refused(&self) -> u64 {
        self.refused
    }
}

/// Dynamo's positional index.
pub struct Positional {
    index: PositionalIndexer,
    lookup: FxHashMap<WorkerWithDpRank, LevelIndex>,
    found: OverlapScores,
    refused: u64,
}

impl IndexUnderTest for Positional {
    type Batch = Vec<RouterEvent>;
    type Key = LocalBlockHash;

    fn new(_: &Log) -> Self {
        Self {
            index: PositionalIndexer::new(JUMP),
            lookup: FxHashMap::default(),
            found: OverlapScores::new(),
            refused: 0,
        }
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Self::Batch {
        router_events(log, events)
    }

    fn ingest(&mut self, batch: &mut Self::Batch) {
        for event in batch.drain(..) {
            let applied = self.index.apply_event(&mut self.lookup, event, None);
            self.refused += u64::from(applied.is_err());
        }
    }

    fn find(&mut self, query: &mut Vec<Self::Key>) {
        self.found = self.index.find_matches(query, false);
    }

    fn result(&self, out: &mut Vec<(u32, u32)>) {
        pairs(&self.found, out);
    }

    fn refused(&self) -> u64 {
        self.refused
    }
}

/// Blocks the thread of the index while a batch is put into the queue, so that the thread then processes the batch
/// without waiting.
#[derive(Default)]
struct Gate {
    /// Whether the thread has reached the gate, and whether the gate is open.
    state: Mutex<(bool, bool)>,
    changed: Condvar,
}

impl Gate {
    fn wait_reached(&self) {
        let mut state = self.state.lock().expect("no thread panics while it has the lock");
        while !state.0 {
            state = self
                .changed
                .wait(state)
                .expect("no thread panics while it has the lock");
        }
    }

    fn open(&self) {
        self.state.lock().expect("no thread panics while it has the lock").1 = true;
        self.changed.notify_all();
    }
}

impl Wake for Gate {
    /// Called on the thread of the index when the flush of this gate completes; blocks the thread until the gate is
    /// opened.
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock().expect("no thread panics while it has the lock");
        state.0 = true;
        self.changed.notify_all();
        while !state.1 {
            state = self
                .changed
                .wait(state)
                .expect("no thread panics while it has the lock");
        }
    }
}

/// A completed flush that blocks the thread of the index.
struct Blocked {
    gate: Arc<Gate>,
    _flushed: Pin<Box<oneshot::Receiver<()>>>,
}

/// Dynamo's compressed concurrent radix tree. Events are applied on the tree's own thread, queries run on the calling
/// thread.
pub struct Compressed {
    index: Arc<ConcurrentRadixTreeCompressed>,
    queue: Option<flume::Sender<WorkerTask>>,
    thread: Option<JoinHandle<()>>,
    clock: CpuClock,
    blocked: Option<Blocked>,
    found: OverlapScores,
}

impl Compressed {
    fn send(&self, task: WorkerTask) {
        let queue = self
            .queue
            .as_ref()
            .expect("the queue exists until the index is dropped");
        assert!(queue.send(task).is_ok(), "the thread of the index has exited");
    }

    /// Waits until all queued events are applied, and blocks the thread of the index again.
    fn flush_and_block(&mut self) {
        let gate = Arc::new(Gate::default());
        let (sender, receiver) = oneshot::channel();
        let mut flushed = Box::pin(receiver);
        let waker = Waker::from(Arc::clone(&gate));
        assert!(flushed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        self.send(WorkerTask::Flush(sender));
        let before = self.blocked.take();
        if let Some(before) = before {
            before.gate.open();
        }
        gate.wait_reached();
        self.blocked = Some(Blocked {
            gate,
            _flushed: flushed,
        });
    }
}

impl IndexUnderTest for Compressed {
    type Batch = Vec<RouterEvent>;
    type Key = LocalBlockHash;

    fn new(_: &Log) -> Self {
        let index = Arc::new(ConcurrentRadixTreeCompressed::new());
        let (queue, tasks) = flume::unbounded();
        let (started, thread_clock) = std::sync::mpsc::channel();
        let own = Arc::clone(&index);
        let thread = std::thread::spawn(move || {
            let _ = started.send(CpuClock::this_thread());
            own.worker(tasks, None).expect("the thread of the index failed");
        });
        let clock = thread_clock.recv().expect("the thread has started");
        let mut this = Self {
            index,
            queue: Some(queue),
            thread: Some(thread),
            clock,
            blocked: None,
            found: OverlapScores::new(),
        };
        this.flush_and_block();
        this
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Self::Batch {
        for event in router_events(log, events) {
            self.send(WorkerTask::Event(event));
        }
        Vec::new()
    }

    fn ingest(&mut self, _: &mut Self::Batch) {
        self.flush_and_block();
    }

    fn find(&mut self, query: &mut Vec<Self::Key>) {
        self.found = self.index.find_matches(query, false);
    }

    fn result(&self, out: &mut Vec<(u32, u32)>) {
        pairs(&self.found, out);
    }

    fn clock(&self) -> CpuClock {
        self.clock
    }
}

impl Drop for Compressed {
    fn drop(&mut self) {
        if let Some(blocked) = self.blocked.take() {
            blocked.gate.open();
        }
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
