//! Sources that are connected directly to an index, which applies and acknowledges every batch at once.

use cairn_blocks::{BlockKey, BlockSize, Chain, ClusterSeed, MediaSpan, Namespace, Token};
use cairn_index::{IndexState, Op, Seq, SourceSpec, SyncState, Tier, WorkerId, WorkerOverlap};
use cairn_ingest::{
    AuditOutcome, Effect, EngineEvent, EngineHash, EventBatch, HolderAudit, Medium, Millis, Removed, ReplayEnd, Source,
    SourceConfig, Stored,
};

use crate::sources::{self, APPLIED};

pub const SEED: ClusterSeed = ClusterSeed(7);
pub const POOL: &str = "pool";

pub struct Member {
    pub source: Source,
    pub worker: WorkerId,
    pub spec: SourceSpec,
    /// Replay requests that the test hasn't handled yet.
    pub replays: Vec<u64>,
    pub stopped: bool,
}

pub struct Rig {
    pub index: IndexState,
    pub members: Vec<Member>,
    pub now: Millis,
    /// Ops and batches that were sent.
    pub ops: usize,
    pub batches: usize,
    block_size: BlockSize,
}

/// An effect that a source requests, or an op that a source sends.
pub enum Step<'a> {
    Effect(&'a Effect),
    Op(&'a Op),
}

#[derive(Clone)]
pub struct Options {
    pub seed: ClusterSeed,
    pub block_size: u32,
    pub tiers: Vec<Tier>,
    pub capacity: u64,
    pub multimodal: bool,
    pub replay: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            seed: SEED,
            block_size: 16,
            tiers: vec![Tier::Gpu, Tier::Cpu],
            capacity: 0,
            multimodal: false,
            replay: true,
        }
    }
}

impl Rig {
    /// One engine that has just started.
    pub fn with_defaults() -> Self {
        let mut rig = Self::new(&Options::default());
        rig.fresh(0);
        rig
    }

    /// Rejected events of the first engine, for one reason.
    pub fn refused(&self, reason: cairn_ingest::RefusalReason) -> u64 {
        self.members[0].source.stats().refused.get(reason)
    }

    pub fn new(options: &Options) -> Self {
        let mut rig = Self {
            index: sources::new_index(options.seed),
            members: Vec::new(),
            now: Millis(1_000),
            ops: 0,
            batches: 0,
            block_size: BlockSize::new(options.block_size).unwrap(),
        };
        rig.join(options);
        rig
    }

    pub fn join(&mut self, options: &Options) -> usize {
        let i = self.members.len();
        let config = config(options);
        let spec = spec(i, options);
        let source = Source::new(config, self.now);
        self.members.push(Member {
            source,
            worker: WorkerId(0),
            spec,
            replays: Vec::new(),
            stopped: false,
        });
        self.register(i);
        i
    }

    pub fn register(&mut self, i: usize) {
        let resume = self.members[i].source.resume();
        let spec = self.members[i].spec.clone();
        let registered = sources::register(&mut self.index, spec, resume);
        self.members[i].worker = registered.worker;
        self.members[i].source.registered(self.now, registered.into());
    }

    /// Connects to an engine that hasn't sent a message yet.
    pub fn fresh(&mut self, i: usize) {
        self.members[i].source.connected(self.now);
        self.settle();
        self.members[i].source.replay_ended(self.now, ReplayEnd::Complete);
        self.members[i].replays.clear();
        self.settle();
    }

    /// Restarts the first source's agent with a checkpoint.
    pub fn restart_agent(&mut self, checkpoint: &[u8]) {
        let config = self.members[0].source.config().clone();
        self.members[0].source = Source::restore(config, self.now, checkpoint).unwrap();
        self.register(0);
        self.members[0].source.connected(self.now);
        self.settle();
    }

    pub fn live(&mut self, i: usize, batch: EventBatch) {
        self.members[i].source.live(self.now, batch);
        self.settle();
    }

    pub fn replayed(&mut self, i: usize, batch: EventBatch) {
        self.members[i].source.replayed(self.now, batch);
        self.settle();
    }

    /// Ends the first source's replay.
    pub fn end_replay(&mut self, end: ReplayEnd) {
        self.members[0].source.replay_ended(self.now, end);
        self.settle();
    }

    pub fn tick(&mut self, ms: u64) {
        self.now = self.now.after(ms);
        for i in 0..self.members.len() {
            self.members[i].source.tick(self.now);
        }
        self.settle();
    }

    /// Carries out effects and sends batches until none are left.
    pub fn settle(&mut self) {
        self.settle_and(|_| ());
    }

    /// Like [`Rig::settle`], and shows `observe` each step.
    pub fn settle_and(&mut self, mut observe: impl FnMut(Step<'_>)) {
        for i in 0..self.members.len() {
            loop {
                while let Some(effect) = self.members[i].source.poll_effect() {
                    observe(Step::Effect(&effect));
                    match effect {
                        Effect::RequestReplay { from } => self.members[i].replays.push(from),
                        Effect::Reregister => self.register(i),
                        Effect::Stop { .. } => self.members[i].stopped = true,
                    }
                }
                let Some(batch) = self.members[i].source.next_batch(self.now).cloned() else {
                    break;
                };
                let (incarnation, seq) = (batch.incarnation, batch.seq);
                self.batches += 1;
                self.ops += batch.ops.len();
                batch.ops.iter().map(Step::Op).for_each(&mut observe);
                assert_eq!(sources::push(&mut self.index, batch), APPLIED);
                self.members[i].source.acked(self.now, incarnation, seq, &APPLIED);
            }
        }
    }

    pub fn overlap_in(
        &self,
        tokens: &[Token],
        adapter: &str,
        salt: &str,
        media: &[MediaSpan<'_>],
    ) -> Vec<WorkerOverlap> {
        let chain = Chain::new(root(self.block_size, adapter, salt), self.block_size, tokens, media);
        // One token more than the blocks have, because the last token of a prompt never counts as cached.
        sources::overlaps(&self.index, POOL, self.block_size, &chain.keys, tokens.len() as u32 + 1)
    }

    pub fn overlap(&self, tokens: &[Token]) -> Vec<WorkerOverlap> {
        self.overlap_in(tokens, "", "", &[])
    }

    /// GPU and CPU overlap of the first worker.
    pub fn hit(&self, tokens: &[Token]) -> (u32, u32) {
        self.hit_of(0, tokens)
    }

    pub fn hit_of(&self, i: usize, tokens: &[Token]) -> (u32, u32) {
        pick(&self.overlap(tokens), self.members[i].worker)
    }

    pub fn hit_in(&self, tokens: &[Token], adapter: &str, salt: &str) -> (u32, u32) {
        pick(&self.overlap_in(tokens, adapter, salt, &[]), self.members[0].worker)
    }

    pub fn audit(&mut self, i: usize) -> AuditOutcome {
        let id = self.members[i].source.registration().unwrap().source;
        let audit = self.index.audit(id).unwrap();
        self.members[i].source.audit(self.now, audit.seq, &holders_of(&audit))
    }

    pub fn sync_state(&self, i: usize) -> SyncState {
        let id = self.members[i].source.registration().unwrap().source;
        self.index.registry().sources[&id].sync_state
    }

    pub fn seq(&self, i: usize) -> Seq {
        let id = self.members[i].source.registration().unwrap().source;
        self.index.registry().sources[&id].seq
    }
}

/// An index's audit, in the form that a source gets.
pub fn holders_of(audit: &cairn_index::SourceAudit) -> Vec<HolderAudit> {
    let holders = audit.holders.iter().map(|&(holder, held)| HolderAudit {
        holder,
        blocks: held.blocks,
        digest: held.digest,
    });
    holders.collect()
}

/// Root key of a namespace.
pub fn root(block_size: BlockSize, adapter: &str, salt: &str) -> BlockKey {
    Namespace {
        seed: SEED,
        pool: POOL,
        block_size,
        adapter,
        salt,
    }
    .root()
}

/// Keys of a prompt's blocks of 16 tokens.
pub fn keys(tokens: &[Token]) -> Vec<BlockKey> {
    let block_size = BlockSize::DEFAULT;
    Chain::new(root(block_size, "", ""), block_size, tokens, &[]).keys
}

fn pick(all: &[WorkerOverlap], worker: WorkerId) -> (u32, u32) {
    all.iter()
        .find(|o| o.worker == worker)
        .map_or((0, 0), |o| (o.overlap.gpu, o.overlap.cpu))
}

pub fn config(options: &Options) -> SourceConfig {
    SourceConfig {
        seed: options.seed,
        pool: POOL.into(),
        block_size: BlockSize::new(options.block_size).unwrap(),
        tiers: options.tiers.clone(),
        capacity_blocks: options.capacity,
        multimodal: options.multimodal,
        replay: options.replay,
        events: true,
    }
}

fn spec(i: usize, options: &Options) -> SourceSpec {
    let url = format!("http://engine-{i}:8000");
    let mut spec = sources::engine(&url, POOL, options.block_size, &options.tiers);
    spec.worker.capacity_blocks = options.capacity;
    spec.holders.iter_mut().for_each(|holder| holder.fetch_unit = 1);
    spec
}

/// A message whose content hash depends on the sequence number.
pub fn batch(seq: u64, events: Vec<EngineEvent>) -> EventBatch {
    batch_of_process(0, seq, events)
}

pub fn batch_of_process(process: u64, seq: u64, events: Vec<EngineEvent>) -> EventBatch {
    EventBatch {
        seq,
        content: process.wrapping_mul(1_000_003).wrapping_add(seq.wrapping_mul(31)) ^ 0xabcd,
        ts: (process * 1_000_000 + seq) as f64,
        rank: Some(0),
        events,
        refused: Vec::new(),
    }
}

/// `n` ascending tokens from `start` on.
pub fn tokens(start: u32, n: u32) -> Vec<Token> {
    (start..start + n).collect()
}

pub fn hashes(list: &[u64]) -> Vec<EngineHash> {
    list.iter().map(|h| EngineHash(*h)).collect()
}

pub fn stored(list: &[u64], parent: Option<u64>, tokens: &[Token], block_size: u32) -> Stored {
    Stored {
        hashes: hashes(list),
        parent: parent.map(EngineHash),
        tokens: tokens.to_vec(),
        block_size,
        has_extra_keys: true,
        ..Stored::default()
    }
}

pub fn store(list: &[u64], parent: Option<u64>, tokens: &[Token], block_size: u32) -> EngineEvent {
    EngineEvent::Stored(stored(list, parent, tokens, block_size))
}

pub fn remove(list: &[u64]) -> EngineEvent {
    EngineEvent::Removed(Removed {
        hashes: hashes(list),
        ..Removed::default()
    })
}

pub fn remove_from(list: &[u64], medium: Medium) -> EngineEvent {
    EngineEvent::Removed(Removed {
        hashes: hashes(list),
        medium,
        ..Removed::default()
    })
}

/// A CPU event without tokens, as vLLM sends by default.
pub fn offload(list: &[u64]) -> EngineEvent {
    EngineEvent::Stored(Stored {
        hashes: hashes(list),
        medium: Medium::Cpu,
        ..Stored::default()
    })
}
