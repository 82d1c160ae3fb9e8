//! Registrations and batches for the tests of the state machine.

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{
    Batch, BatchOutcome, Change, Command, Configurations, Effect, FeatureLevel, HolderId, HolderSpec, IndexState,
    LogIndex, Op, Packed, Reach, Reply, Role, Sealed, Seq, SourceSpec, Tier, WorkerSpec,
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

/// A change by the author `ann`.
pub fn operate(at_ms: u64, effect: Effect) -> Command {
    let change = Change {
        at_ms,
        author: "ann".into(),
        action: "action".into(),
        detail: "detail".into(),
        version: 0,
    };
    Command::Operate { change, effect }
}

pub fn stage(offset: usize, bytes: &[u8]) -> Command {
    Command::Stage {
        offset: offset as u64,
        part: Sealed::new(bytes),
    }
}

/// The command that makes a version of these bytes, once they are staged.
pub fn commit(at_ms: u64, replaces: u64, settings: &[u8], keys: &[u8]) -> Command {
    let effect = Effect::Configure {
        replaces,
        settings_bytes: settings.len() as u64,
        checksum: Configurations::checksum(&[settings, keys].concat()),
    };
    operate(at_ms, effect)
}

/// Makes the next version of the configuration.
pub fn configure(state: &mut IndexState, at_ms: u64, settings: &[u8], keys: &[u8]) {
    let replaces = state.registry().configurations.present_number();
    for command in [
        stage(0, &[settings, keys].concat()),
        commit(at_ms, replaces, settings, keys),
    ] {
        assert_eq!(sources::apply(state, &command), Reply::Done);
    }
}

/// Adds something of each kind that [`FeatureLevel::OPERATIONS`] stores. The engine `spec(1)` must be registered.
pub fn add_operations(state: &mut IndexState) {
    configure(state, 1_800_000_000_000, b"first settings", b"first keys");
    configure(state, 1_800_000_000_000, b"second settings", b"second keys");
    let mut in_pod = spec(3);
    in_pod.worker.describe(|description| description.pod = Some(u64::MAX));
    let in_pod = register(state, in_pod);
    let drain = |number, rank| Effect::Drain {
        engines: vec![spec(number).worker.engine_url],
        rank,
        undo: false,
    };
    for command in [
        operate(1, drain(1, Some(0))),
        operate(2, drain(3, None)),
        in_pod.remove(),
        stage(0, b"third"),
    ] {
        assert_eq!(sources::apply(state, &command), Reply::Done);
    }
}

pub fn event(at_ms: u64) -> cairn_index::Event {
    cairn_index::Event {
        at_ms,
        kind: cairn_index::EventKind::ALL[at_ms as usize % cairn_index::EventKind::ALL.len()],
        pool: "llama".into(),
        check: "slow".into(),
        count: 2,
        engines: 300,
        detail: "détail".into(),
    }
}
