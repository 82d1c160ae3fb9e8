//! Prompts, and an index in which every worker caches prefixes of some prompts.

use anyhow::{Context, bail};
use cairn_blocks::{BlockKey, BlockSize, Chain, ClusterSeed, Depth, Namespace, Token};
use cairn_index::{
    Batch, Command, HolderId, HolderSpec, Incarnation, IndexState, LogIndex, Op, Packed, PoolSpec, Reach,
    RegisterOutcome, Reply, Role, Seq, SourceId, SourceSpec, SyncState, Tier, WorkerSpec,
};

/// Name of the pool.
pub const POOL: &str = "bench";
/// Number of different prompts.
pub const PROMPTS: usize = 32;

const SEED: ClusterSeed = ClusterSeed(1);
/// Prompts that one worker caches prefixes of.
const PROMPTS_PER_WORKER: usize = 6;
/// Prefix that all prompts share, like a system prompt.
const SHARED_TOKENS: usize = 2_048;

/// A registered source of block changes and its cache.
#[derive(Clone, Copy)]
pub struct RegisteredSource {
    pub source: SourceId,
    pub incarnation: Incarnation,
    pub holder: HolderId,
}

/// The prompt with number `n`: the shared prefix, then unique tokens.
pub fn prompt(n: u32, tokens: usize) -> Vec<Token> {
    let token = |i: usize| {
        if i < SHARED_TOKENS {
            i as u32
        } else {
            i as u32 ^ (n + 1) << 20
        }
    };
    (0..tokens).map(token).collect()
}

/// The parent key of every prompt's first block.
pub fn chain_root() -> BlockKey {
    Namespace {
        seed: SEED,
        pool: POOL,
        block_size: BlockSize::DEFAULT,
        adapter: "",
        salt: "",
    }
    .root()
}

/// An index with `workers` workers, their sources, and the index of the last log entry.
pub fn index(workers: u32, prompts: &[Vec<Token>]) -> anyhow::Result<(IndexState, Vec<RegisteredSource>, LogIndex)> {
    let chains: Vec<Chain> = prompts
        .iter()
        .map(|tokens| Chain::new(chain_root(), BlockSize::DEFAULT, tokens, &[]))
        .collect();
    let mut state = IndexState::new();
    let mut log_index = LogIndex(0);
    let mut next = || {
        log_index.0 += 1;
        log_index
    };
    let cluster = Command::InitCluster {
        cluster: POOL.into(),
        seed: SEED,
    };
    state.apply(next(), &cluster);
    let mut sources = Vec::new();
    for n in 0..workers {
        let resume = None;
        let spec = source_spec(n);
        let Reply::Register(RegisterOutcome::Registered {
            source,
            incarnation,
            holders,
            ..
        }) = state.apply(next(), &Command::RegisterSource { spec, resume })
        else {
            bail!("the index rejected source {n}");
        };
        let holder = *holders.first().context("a source was registered without a cache")?;
        let mut ops = vec![Op::SyncState(SyncState::Exact)];
        for i in 0..PROMPTS_PER_WORKER {
            let keys = &chains[(n as usize * 7 + i * 5) % chains.len()].keys;
            let cached = keys.len() * (i + 1) / PROMPTS_PER_WORKER;
            ops.push(Op::Store {
                holder,
                anchor: chain_root(),
                anchor_depth: Depth(0),
                skip: 0,
                keys: keys[..cached].to_vec(),
            });
        }
        let batch = Batch {
            source,
            incarnation,
            seq: Seq(1),
            ops,
        };
        state.apply(next(), &Command::Batches(vec![batch]));
        sources.push(RegisteredSource {
            source,
            incarnation,
            holder,
        });
    }
    Ok((state, sources, log_index))
}

fn source_spec(n: u32) -> SourceSpec {
    SourceSpec {
        name: format!("engine-{n}"),
        agent: "bench".into(),
        pool: PoolSpec {
            name: POOL.into(),
            models: vec![POOL.into()],
            block_size: BlockSize::DEFAULT,
            max_model_len: None,
            model_root: None,
        },
        worker: WorkerSpec {
            engine_url: format!("http://engine-{n}"),
            rank: 0,
            ranks: 1,
            host: String::new(),
            role: Role::Both,
            description: Packed::default(),
            engine_block_size: 16,
            capacity_blocks: 0,
            max_num_seqs: 0,
            max_batched_tokens: 0,
            adapters: Vec::new(),
        },
        holders: vec![HolderSpec {
            tier: Tier::Gpu,
            fetch_unit: 16,
            reach: Reach::Worker,
        }],
    }
}
