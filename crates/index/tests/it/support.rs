//! Registrations and batches for the tests of the state machine.

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{
    Batch, BatchOutcome, Command, FeatureLevel, HolderId, HolderSpec, IndexState, LogIndex, Op, Packed, Reach, Reply,
    Role, Seq, SourceSpec, Tier, WorkerSpec,
};
pub use cairn_testkit::ops;
use cairn_testkit::sources;
pub use cairn_testkit::sources::{APPLIED, Registered, outcome, registered};

pub fn spec(n: u32) -> SourceSpec {
    let mut spec = sources::engine(&format!("http://10.0.0.{n}:8000"), "llama", 16, &[Tier::Gpu, Tier::Cpu]);
    spec.agent = format!("agent-{n}");
    spec.pool.max_model_len = Some(32_768);
    spec.worker.host = format!("host-{}", n / 2);
    spec.worker.capacity_blocks = 1024;
    spec.worker.max_num_seqs = 8;
    spec.worker.max_batched_tokens = 2048;
    spec
}

/// A store with chunks of `tokens` tokens, which shares no content with other stores.
pub fn store_spec(n: u32, tokens: u32, tier: Tier, reach: Reach) -> SourceSpec {
    let url = format!("redis://10.0.1.{n}:6379");
    let mut spec = spec(n);
    spec.name.clone_from(&url);
    spec.worker = WorkerSpec {
        engine_url: url,
        role: Role::Store,
        description: Packed::parse(format!("lmcache; chunk={tokens}; hash=builtin"), None),
        ..spec.worker
    };
    spec.holders = vec![HolderSpec {
        tier,
        fetch_unit: tokens,
        reach,
    }];
    spec
}

/// An empty state with all formats switched on.
pub fn latest_state() -> IndexState {
    let mut state = IndexState::new();
    let level = FeatureLevel::LATEST;
    assert_eq!(
        state.apply(LogIndex(1), &Command::SetFeatureLevel { level }),
        Reply::Done
    );
    state
}

pub fn register(state: &mut IndexState, spec: SourceSpec) -> Registered {
    registered(outcome(state, spec, None))
}

pub fn snapshot(state: &IndexState) -> Vec<u8> {
    let mut bytes = Vec::new();
    cairn_index::codec::encode_snapshot(state, &mut bytes).unwrap();
    bytes
}

pub fn push(state: &mut IndexState, of: &Registered, seq: u64, ops: Vec<Op>) -> BatchOutcome {
    let batch = Batch {
        source: of.source,
        incarnation: of.incarnation,
        seq: Seq(seq),
        ops,
    };
    sources::push(state, batch)
}

pub fn keys(range: std::ops::Range<u64>) -> Vec<BlockKey> {
    range.map(|i| BlockKey(i.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect()
}

pub const ROOT: BlockKey = BlockKey(1);

pub fn store(holder: HolderId, keys: &[BlockKey]) -> Op {
    ops::store(holder, ROOT, Depth(0), 0, keys.to_vec())
}
