//! Sources for an index in memory.

use cairn_blocks::{BlockKey, BlockSize, ClusterSeed};
use cairn_index::{
    Batch, BatchOutcome, Command, HolderId, HolderSpec, Incarnation, IndexState, LogIndex, Packed, PoolSpec, Query,
    Reach, RegisterOutcome, Reply, Role, Seq, SourceId, SourceSpec, Tier, WorkerId, WorkerOverlap, WorkerSpec,
};
use cairn_ingest::{Millis, Registration, Source};

/// A vLLM engine with one rank and one cache in each tier. The model has the name of the pool.
pub fn engine(url: &str, pool: &str, block_size: u32, tiers: &[Tier]) -> SourceSpec {
    let holder = |&tier| HolderSpec {
        tier,
        fetch_unit: block_size,
        reach: Reach::Worker,
    };
    SourceSpec {
        name: format!("{url}#0"),
        agent: "agent".into(),
        pool: PoolSpec {
            name: pool.into(),
            models: vec![pool.into()],
            block_size: BlockSize::new(block_size).unwrap(),
            max_model_len: None,
            model_root: None,
        },
        worker: WorkerSpec {
            engine_url: url.into(),
            rank: 0,
            ranks: 1,
            host: "host".into(),
            role: Role::Both,
            description: Packed::default(),
            engine_block_size: block_size,
            capacity_blocks: 0,
            max_num_seqs: 0,
            max_batched_tokens: 0,
            adapters: Vec::new(),
        },
        holders: tiers.iter().map(holder).collect(),
    }
}

/// A store on a host with LMCache's default chunks.
pub fn store(host: &str, pool: &str, tier: Tier, reach: Reach) -> SourceSpec {
    let mut spec = engine(&format!("redis://{host}:6379"), pool, 256, &[tier]);
    spec.name.clone_from(&spec.worker.engine_url);
    spec.pool.block_size = BlockSize::DEFAULT;
    spec.worker.host = host.into();
    spec.worker.role = Role::Store;
    spec.worker.description = Packed::parse("lmcache; chunk=256; hash=builtin", None);
    spec.holders[0].reach = reach;
    spec
}

/// The index of a new cluster.
pub fn new_index(seed: ClusterSeed) -> IndexState {
    let (mut index, cluster) = (IndexState::new(), "test".into());
    apply(&mut index, &Command::InitCluster { cluster, seed });
    index
}

/// Applies a command as the next log entry.
pub fn apply(index: &mut IndexState, command: &Command) -> Reply {
    index.apply(LogIndex(index.applied().0 + 1), command)
}

/// Applies a batch as the next log entry.
pub fn push(index: &mut IndexState, batch: Batch) -> BatchOutcome {
    match apply(index, &Command::Batches(vec![batch])) {
        Reply::Batches(mut outcomes) => outcomes.remove(0),
        other => panic!("{other:?}"),
    }
}

/// The overlaps of a prompt with all workers of a pool, without chunks of stores.
pub fn overlaps(
    index: &IndexState,
    pool: &str,
    block_size: BlockSize,
    keys: &[BlockKey],
    prompt_tokens: u32,
) -> Vec<WorkerOverlap> {
    let query = Query {
        pool,
        keys,
        prompt_tokens,
        block_size,
        chunks: &[],
    };
    let mut found = Vec::new();
    index.overlap(&query, &mut found);
    found
}

/// The content of [`RegisterOutcome::Registered`].
#[derive(Clone, Debug, PartialEq)]
pub struct Registered {
    pub source: SourceId,
    pub incarnation: Incarnation,
    pub worker: WorkerId,
    pub holders: Vec<HolderId>,
    pub seq: Seq,
    pub resumed: bool,
}

impl Registered {
    /// The command that lets the source's lease expire.
    pub fn lapse_lease(&self) -> Command {
        let (source, incarnation) = (self.source, self.incarnation);
        Command::LapseLease { source, incarnation }
    }

    /// The command that removes the source.
    pub fn remove(&self) -> Command {
        let (source, incarnation) = (self.source, self.incarnation);
        Command::RemoveSource { source, incarnation }
    }
}

impl From<Registered> for Registration {
    fn from(registered: Registered) -> Self {
        Self {
            source: registered.source,
            incarnation: registered.incarnation,
            holders: registered.holders,
            seq: registered.seq,
            resumed: registered.resumed,
        }
    }
}

/// The outcome of a registration that must have succeeded.
pub fn registered(outcome: RegisterOutcome) -> Registered {
    match outcome {
        RegisterOutcome::Registered {
            source,
            incarnation,
            worker,
            holders,
            seq,
            resumed,
        } => Registered {
            source,
            incarnation,
            worker,
            holders,
            seq,
            resumed,
        },
        other => panic!("the registration failed: {other:?}"),
    }
}

pub fn outcome(index: &mut IndexState, spec: SourceSpec, resume: Option<Incarnation>) -> RegisterOutcome {
    match apply(index, &Command::RegisterSource { spec, resume }) {
        Reply::Register(outcome) => outcome,
        other => panic!("{other:?}"),
    }
}

/// Registers a source, which must succeed.
pub fn register(index: &mut IndexState, spec: SourceSpec, resume: Option<Incarnation>) -> Registered {
    registered(outcome(index, spec, resume))
}

/// A new incarnation with this many holders, for a source without an index.
pub fn registration(holders: u32) -> Registration {
    Registration {
        source: SourceId(1),
        incarnation: Incarnation(1),
        holders: (1..=holders).map(HolderId).collect(),
        seq: Seq(0),
        resumed: false,
    }
}

/// The outcome of a batch without unknown anchors.
pub const APPLIED: BatchOutcome = BatchOutcome::Applied {
    unknown_anchors: Vec::new(),
};

/// Acknowledges all batches of a source without an index.
pub fn acknowledge_all(source: &mut Source, now: Millis) {
    while let Some((incarnation, seq)) = source.next_batch(now).map(|batch| (batch.incarnation, batch.seq)) {
        source.acked(now, incarnation, seq, &APPLIED);
    }
}
