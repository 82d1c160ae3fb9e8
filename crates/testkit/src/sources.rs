//! Sources for an index in memory.

use cairn_blocks::BlockSize;
use cairn_index::{
    Command, HolderSpec, Incarnation, IndexState, LogIndex, PoolSpec, Reach, RegisterOutcome, Reply, Role, SourceSpec,
    Tier, WorkerId, WorkerSpec,
};
use cairn_ingest::Registration;

/// A vLLM engine with one rank and one cache in each tier. Its model has the name of the pool.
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
            engine_kind: "vllm".into(),
            engine_block_size: block_size,
            capacity_blocks: 0,
            max_num_seqs: 0,
            max_batched_tokens: 0,
            adapters: Vec::new(),
            bootstrap: None,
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
    spec.worker.engine_kind = "lmcache; chunk=256; hash=builtin".into();
    spec.holders[0].reach = reach;
    spec
}

/// Applies a command as the next log entry.
pub fn apply(index: &mut IndexState, command: &Command) -> Reply {
    index.apply(LogIndex(index.applied().0 + 1), command)
}

/// Registers a source, which must succeed.
pub fn register(index: &mut IndexState, spec: SourceSpec, resume: Option<Incarnation>) -> (WorkerId, Registration) {
    match apply(index, &Command::RegisterSource { spec, resume }) {
        Reply::Register(RegisterOutcome::Registered {
            source,
            incarnation,
            worker,
            holders,
            seq,
            resumed,
        }) => {
            let registration = Registration {
                source,
                incarnation,
                holders,
                seq,
                resumed,
            };
            (worker, registration)
        }
        other => panic!("the registration failed: {other:?}"),
    }
}
