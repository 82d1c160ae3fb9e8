//! Cairn's whole event path on one core: the agent's event processing (the mirror of each engine's cache) and the
//! index.

use cairn_blocks::{BlockKey, BlockSize};
use cairn_index::{
    BatchOutcome, HolderId, Incarnation, Op, READ_AHEAD, Residency, Seq, SourceId, Stored as Outcome, Tier,
};
use cairn_ingest::{
    EngineEvent, EngineHash, EventBatch, Millis, Registration, Removed, ReplayEnd, Source, SourceConfig, Stored,
};

use crate::index_under_test::IndexUnderTest;
use crate::log::{BLOCK_TOKENS, BlockId, Event, Log, NONE, POOL, SEED, tokens};

/// Time of all events; the results don't depend on the value.
pub const NOW: Millis = Millis(1);

/// One event source per worker, and one index.
pub struct Mirrored {
    /// Event sources, by worker.
    pub sources: Vec<Source>,
    seqs: Vec<u64>,
    residency: Residency,
    depths: Vec<u32>,
}

impl Mirrored {
    /// With `replay`, sources can request lost messages again.
    pub fn with_replay(log: &Log, replay: bool) -> Self {
        let mut residency = Residency::new();
        let sources = (0..log.workers).map(|worker| {
            residency.add_holder(HolderId(worker));
            source(worker, log.capacity, replay)
        });
        Self {
            sources: sources.collect(),
            seqs: vec![0; log.workers as usize],
            residency,
            depths: Vec::with_capacity(log.workers as usize),
        }
    }

    /// Applies the pending batches of a worker's source to the index.
    pub fn apply_batches(&mut self, worker: u32) {
        let source = &mut self.sources[worker as usize];
        while let Some(batch) = source.next_batch(NOW) {
            let (incarnation, seq) = (batch.incarnation, batch.seq);
            for (at, op) in batch.ops.iter().enumerate() {
                // The replicated index state does the same.
                if at % READ_AHEAD == 0 {
                    self.residency.approach(&batch.ops[at..]);
                }
                apply(&mut self.residency, op);
            }
            let outcome = BatchOutcome::Applied {
                unknown_anchors: Vec::new(),
            };
            source.acked(NOW, incarnation, seq, &outcome);
        }
    }
}

impl IndexUnderTest for Mirrored {
    type Batch = Vec<(u32, EventBatch)>;
    type Key = BlockKey;

    fn new(log: &Log) -> Self {
        Self::with_replay(log, false)
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Self::Batch {
        let mut out: Self::Batch = Vec::with_capacity(events.len());
        let engine = |id: BlockId| EngineHash(log.blocks.engine[id as usize]);
        for event in events {
            let (worker, event) = match *event {
                Event::Store { worker, blocks } => {
                    let ids = log.span(blocks);
                    let parent = log.blocks.parent[ids[0] as usize];
                    let stored = Stored {
                        hashes: ids.iter().map(|id| engine(*id)).collect(),
                        parent: (parent != NONE).then(|| engine(parent)),
                        tokens: ids
                            .iter()
                            .flat_map(|id| tokens(log.blocks.word[*id as usize]))
                            .collect(),
                        block_size: BLOCK_TOKENS as u32,
                        ..Stored::default()
                    };
                    (worker, EngineEvent::Stored(stored))
                }
                Event::Remove { worker, blocks } => {
                    let removed = Removed {
                        hashes: log.span(blocks).iter().map(|id| engine(*id)).collect(),
                        ..Removed::default()
                    };
                    (worker, EngineEvent::Removed(removed))
                }
                Event::Match { .. } => continue,
            };
            // An engine sends the blocks that one scheduler step evicts and stores as one message.
            match out.last_mut() {
                Some((last, batch)) if *last == worker && matches!(batch.events[..], [EngineEvent::Removed(_)]) => {
                    batch.events.push(event);
                }
                _ => {
                    let seq = &mut self.seqs[worker as usize];
                    let batch = EventBatch {
                        seq: *seq,
                        content: *seq,
                        ts: *seq as f64,
                        rank: None,
                        events: vec![event],
                        refused: Vec::new(),
                    };
                    *seq += 1;
                    out.push((worker, batch));
                }
            }
        }
        // Each engine has its own connection. The order between engines doesn't matter.
        out.sort_by_key(|(worker, _)| *worker);
        out
    }

    fn ingest(&mut self, batch: &mut Self::Batch) {
        // Like an agent, whose tasks process the messages that have arrived from an engine before sending batches.
        for messages in batch.chunk_by_mut(|(a, _), (b, _)| a == b) {
            let worker = messages[0].0;
            for (_, message) in messages {
                self.sources[worker as usize].live_from(NOW, message);
            }
            self.apply_batches(worker);
        }
    }

    fn find(&mut self, query: &mut Vec<BlockKey>) {
        self.residency.match_prefix(query, &mut self.depths);
    }

    fn result(&self, out: &mut Vec<(u32, u32)>) {
        out.extend((0..).zip(self.depths.iter().copied()));
    }

    fn mapped_bytes(&self) -> usize {
        self.residency.mapped_bytes()
    }
}

fn apply(residency: &mut Residency, op: &Op) {
    match op {
        Op::Store {
            holder,
            anchor,
            anchor_depth,
            skip,
            keys,
        } => {
            let stored = residency.store(*holder, *anchor, *anchor_depth, *skip, keys);
            assert!(
                matches!(stored, Outcome::Done { .. }),
                "the source sent a block without its parent: {stored:?}"
            );
        }
        Op::Remove {
            holder,
            key,
            depth,
            count,
        } => {
            residency.remove(*holder, *key, *depth, *count);
        }
        Op::Clear { holder } => residency.clear(*holder),
        Op::SyncState(_) => {}
    }
}

fn source(worker: u32, capacity: u32, replay: bool) -> Source {
    let config = SourceConfig {
        seed: SEED,
        pool: POOL.into(),
        block_size: BlockSize::DEFAULT,
        tiers: vec![Tier::Gpu],
        capacity_blocks: u64::from(capacity),
        multimodal: false,
        replay,
        events: true,
    };
    let mut source = Source::new(config, NOW);
    let registration = Registration {
        source: SourceId(worker),
        incarnation: Incarnation(1),
        holders: vec![HolderId(worker)],
        seq: Seq(0),
        resumed: false,
    };
    source.registered(NOW, registration);
    source.connected(NOW);
    source.replay_ended(NOW, ReplayEnd::Complete);
    source
}
