//! A chunk source follows a store: after each listing and all events, the index has exactly the chunks whose keys exist.

use std::collections::{BTreeSet, VecDeque};

use cairn_blocks::{ClusterSeed, chunk_key};
use cairn_index::{
    BatchOutcome, Command, DegradedReason, FeatureLevel, HolderDigest, IndexState, Op, Reach, SyncState, Tier,
};
use cairn_ingest::{AuditOutcome, ChunkId, ChunkPart, ChunkSource, Effect, HolderAudit, Millis};
use cairn_testkit::sources;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const SEED: ClusterSeed = ClusterSeed(7);
const POOL: &str = "pool";

/// A key of the store: the chunk's number, and the part.
type Key = (u64, ChunkPart);

fn id(chunk: u64) -> ChunkId {
    ChunkId {
        hash: chunk * 0x9e37_79b9,
        salt: chunk.is_multiple_of(5).then(|| "salt".into()),
    }
}

fn part(layout: u16, position: u16, count: u16) -> ChunkPart {
    ChunkPart {
        layout,
        position,
        count,
    }
}

/// The chunks that are complete in at least one layout.
fn complete(keys: &BTreeSet<Key>) -> BTreeSet<u64> {
    let is_complete =
        |&(chunk, of): &Key| (0..of.count).all(|position| keys.contains(&(chunk, ChunkPart { position, ..of })));
    keys.iter()
        .copied()
        .filter(is_complete)
        .map(|(chunk, _)| chunk)
        .collect()
}

struct Rig {
    index: IndexState,
    source: ChunkSource,
    /// Batches that the index hasn't answered.
    stores: usize,
    clears: usize,
}

impl Rig {
    fn new() -> Self {
        let mut rig = Self {
            index: sources::new_index(SEED),
            source: ChunkSource::new(POOL),
            stores: 0,
            clears: 0,
        };
        let level = FeatureLevel::LATEST;
        sources::apply(&mut rig.index, &Command::SetFeatureLevel { level });
        rig
    }

    fn register(&mut self, resume: bool) {
        let spec = sources::store("store", POOL, Tier::Shared, Reach::Pool);
        let known = self.index.registry().sources.values().next();
        let resume = known.map(|source| source.incarnation).filter(|_| resume);
        let registered = sources::register(&mut self.index, spec, resume);
        self.source.registered(registered.into(), SEED);
    }

    /// Sends all batches. Each answer may get lost with the connection.
    fn settle(&mut self, random: &mut SmallRng) {
        while let Some(batch) = self.source.next_batch().cloned() {
            self.stores += batch.ops.iter().filter(|op| matches!(op, Op::Store { .. })).count();
            self.clears += batch.ops.iter().filter(|op| matches!(op, Op::Clear { .. })).count();
            let (incarnation, seq) = (batch.incarnation, batch.seq);
            let outcome = sources::push(&mut self.index, batch);
            if random.random_bool(0.1) {
                self.source.push_stream_lost();
                self.register(true);
                continue;
            }
            assert_eq!(self.source.acked(incarnation, seq, &outcome), None);
        }
    }

    fn held(&self) -> HolderDigest {
        let id = self.source.registration().unwrap().source;
        self.index.audit(id).unwrap().holders[0].1
    }

    #[track_caller]
    fn check(&self, keys: &BTreeSet<Key>) {
        let mut expected = HolderDigest::default();
        for chunk in complete(keys) {
            let id = id(chunk);
            expected.add(chunk_key(SEED, POOL, id.salt.as_deref(), id.hash));
        }
        assert_eq!(self.held(), expected);
        assert_eq!(self.source.reported(), expected);
        assert_eq!(self.source.stats().keys, keys.len() as u64);
    }
}

/// A store whose events arrive late, while the keys are listed in pages.
#[derive(Default)]
struct Store {
    keys: BTreeSet<Key>,
    /// Events in flight: the key, and whether the key exists.
    events: VecDeque<(Key, bool)>,
}

impl Store {
    fn change(&mut self, random: &mut SmallRng) {
        let layout = random.random_range(0..2);
        let count = [1, 3][usize::from(layout)];
        let key = (
            random.random_range(0..40),
            part(layout, random.random_range(0..count), count),
        );
        let exists = random.random_bool(0.6);
        if exists {
            self.keys.insert(key);
        } else if !self.keys.remove(&key) {
            return;
        }
        self.events.push_back((key, exists));
    }

    fn deliver(&mut self, source: &mut ChunkSource, most: usize) {
        for _ in 0..most {
            let Some(((chunk, part), exists)) = self.events.pop_front() else {
                return;
            };
            if exists {
                source.stored(&id(chunk), part);
            } else {
                source.removed(&id(chunk), part);
            }
        }
    }
}

#[test]
fn index_has_the_complete_chunks_after_any_history() {
    for seed in 0..400 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut rig, mut store) = (Rig::new(), Store::default());
        if random.random_bool(0.5) {
            rig.register(false);
        }
        for _ in 0..4 {
            // Changes without a connection.
            (0..random.random_range(0..60)).for_each(|_| store.change(&mut random));
            store.events.clear();
            rig.source.begin_listing();
            let pages = random.random_range(1..8);
            for page in 0..pages {
                let found: Vec<Key> = store
                    .keys
                    .iter()
                    .copied()
                    .filter(|(chunk, _)| chunk % pages == page)
                    .collect();
                // The store changes while the page is in flight.
                for _ in 0..random.random_range(0..10) {
                    store.change(&mut random);
                    let most = random.random_range(0..4);
                    store.deliver(&mut rig.source, most);
                }
                found
                    .iter()
                    .for_each(|(chunk, part)| rig.source.listed(&id(*chunk), *part));
                if rig.source.registration().is_some() && random.random_bool(0.3) {
                    rig.settle(&mut random);
                }
            }
            rig.source.end_listing();
            if rig.source.registration().is_none() || random.random_bool(0.2) {
                rig.register(random.random_bool(0.5));
            }
            (0..random.random_range(0..40)).for_each(|_| store.change(&mut random));
            store.deliver(&mut rig.source, usize::MAX);
            rig.settle(&mut random);
            rig.check(&store.keys);
            assert_eq!(rig.source.sync_state(), SyncState::Exact, "seed {seed}");
        }
    }
}

#[test]
fn nothing_is_reported_before_the_first_listing_ends() {
    let mut random = SmallRng::seed_from_u64(1);
    let mut rig = Rig::new();
    rig.register(false);
    rig.source.begin_listing();
    rig.source.listed(&id(1), part(0, 0, 1));
    rig.settle(&mut random);
    assert_eq!(rig.held().blocks, 0);
    assert_eq!(rig.source.sync_state(), SyncState::Degraded(DegradedReason::Replaying));
    rig.source.end_listing();
    rig.settle(&mut random);
    assert_eq!(rig.held().blocks, 1);
}

#[test]
fn emptied_store_needs_one_op() {
    let mut random = SmallRng::seed_from_u64(1);
    let mut rig = Rig::new();
    rig.register(false);
    rig.source.begin_listing();
    (0..5_000).for_each(|chunk| rig.source.listed(&id(chunk), part(0, 0, 1)));
    rig.source.end_listing();
    rig.settle(&mut random);
    assert_eq!(rig.held().blocks, 5_000);
    (rig.stores, rig.clears) = (0, 0);
    rig.source.forget_all();
    while let Some(batch) = rig.source.next_batch().cloned() {
        assert!(batch.ops.len() <= 2, "{} ops", batch.ops.len());
        let (incarnation, seq) = (batch.incarnation, batch.seq);
        sources::apply(&mut rig.index, &Command::Batches(vec![batch]));
        let applied = BatchOutcome::Applied {
            unknown_anchors: vec![],
        };
        rig.source.acked(incarnation, seq, &applied);
    }
    assert_eq!((rig.held().blocks, rig.source.stats().chunks), (0, 0));
}

#[test]
fn audit_repairs_a_difference_and_newer_owners_end_the_reports() {
    let mut random = SmallRng::seed_from_u64(3);
    let mut rig = Rig::new();
    rig.register(false);
    rig.source.begin_listing();
    (0..10).for_each(|chunk| rig.source.listed(&id(chunk), part(0, 0, 1)));
    rig.source.end_listing();
    rig.settle(&mut random);
    let seq = rig.index.registry().sources.values().next().unwrap().seq;
    let holder = rig.source.registration().unwrap().holders[0];
    let held = rig.held();
    let audit = |blocks| HolderAudit {
        holder,
        blocks,
        digest: held.digest,
    };
    assert_eq!(
        rig.source.audit(Millis(1), seq, &[audit(held.blocks)]),
        AuditOutcome::Equal
    );
    rig.stores = 0;
    assert_eq!(rig.source.audit(Millis(1), seq, &[audit(3)]), AuditOutcome::Mismatch);
    rig.settle(&mut random);
    assert!(rig.stores >= 10, "{} chunks were reported again", rig.stores);
    assert_eq!(rig.held(), held);

    rig.source.stored(&id(99), part(0, 0, 1));
    let batch = rig.source.next_batch().cloned().unwrap();
    let current = cairn_index::Incarnation(batch.incarnation.0 + 1);
    let outcome = BatchOutcome::Fenced { current };
    let effect = rig.source.acked(batch.incarnation, batch.seq, &outcome);
    assert_eq!(effect, Some(Effect::Stop { current }));
    assert!(rig.source.next_batch().is_none());
}
