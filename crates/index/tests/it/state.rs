//! The state machine: registrations, incarnations, sequence numbers and digests.

use cairn_blocks::{BlockSize, ClusterSeed, Depth};
use cairn_index::{
    BatchOutcome, Command, DegradedReason, FeatureLevel, HolderSpec, Incarnation, IndexState, LeaseState, LogIndex, Op,
    Packed, Reach, RegisterOutcome, Reply, Seq, SourceId, SourceSpec, SyncState, Tier, WorkerId,
};
use cairn_testkit::assert_contains;
use cairn_testkit::sources::{apply, overlaps};

use crate::support::*;

fn gpu_tokens(state: &IndexState, worker: WorkerId, range: std::ops::Range<u64>) -> u32 {
    let keys = keys(range);
    let out = overlaps(state, "llama", BlockSize::DEFAULT, &keys, keys.len() as u32 * 16 + 1);
    out.iter().find(|o| o.worker == worker).map_or(0, |o| o.overlap.gpu)
}

#[test]
fn first_cluster_seed_is_permanent() {
    let mut state = IndexState::new();
    for (cluster, seed) in [("a", 7), ("b", 8)] {
        apply(
            &mut state,
            &Command::InitCluster {
                cluster: cluster.into(),
                seed: ClusterSeed(seed),
            },
        );
    }
    assert_eq!(
        (state.registry().seed, state.registry().cluster.as_str()),
        (Some(ClusterSeed(7)), "a")
    );
}

#[test]
fn incarnation_is_the_log_index_of_its_registration() {
    let mut state = IndexState::new();
    state.skip_to(LogIndex(41));
    let first = register(&mut state, spec(1));
    assert_eq!(
        (first.incarnation, first.seq, first.resumed),
        (Incarnation(42), Seq(0), false)
    );
    assert_eq!(register(&mut state, spec(1)).incarnation, Incarnation(43));
}

#[test]
fn inv_05_batches_apply_once_in_order_in_their_incarnation() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    let op = || vec![store(first.holders[0], &keys(0..4))];
    assert_eq!(
        push(&mut state, &first, 2, op()),
        BatchOutcome::OutOfOrder { expected: Seq(1) }
    );
    assert_eq!(push(&mut state, &first, 1, op()), APPLIED);
    assert_eq!(
        push(
            &mut state,
            &first,
            1,
            vec![Op::Clear {
                holder: first.holders[0]
            }]
        ),
        BatchOutcome::Duplicate
    );
    assert_eq!(
        push(&mut state, &first, 3, op()),
        BatchOutcome::OutOfOrder { expected: Seq(2) }
    );
    assert_eq!(gpu_tokens(&state, first.worker, 0..4), 64);
    let second = register(&mut state, spec(1));
    assert_eq!(
        push(&mut state, &first, 2, op()),
        BatchOutcome::Fenced {
            current: second.incarnation
        }
    );
    let unknown = Registered {
        source: SourceId(99),
        ..first.clone()
    };
    assert_eq!(push(&mut state, &unknown, 1, op()), BatchOutcome::UnknownSource);
    assert_eq!(gpu_tokens(&state, first.worker, 0..4), 0);
}

#[test]
fn new_incarnation_keeps_ids_and_drops_blocks() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    push(
        &mut state,
        &first,
        1,
        vec![
            store(first.holders[0], &keys(0..40)),
            store(first.holders[1], &keys(0..40)),
        ],
    );
    let second = register(&mut state, spec(1));
    assert_eq!(
        (second.source, second.worker, &second.holders),
        (first.source, first.worker, &first.holders)
    );
    assert!(!second.resumed);
    assert_eq!(state.residency().known_blocks(), 0);
    assert_eq!(gpu_tokens(&state, first.worker, 0..40), 0);
}

#[test]
fn agent_with_mirror_resumes_its_incarnation() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    push(&mut state, &first, 1, vec![store(first.holders[0], &keys(0..40))]);
    let again = registered(outcome(&mut state, spec(1), Some(first.incarnation)));
    assert_eq!(
        again,
        Registered {
            seq: Seq(1),
            resumed: true,
            ..first.clone()
        }
    );
    assert_eq!(gpu_tokens(&state, first.worker, 0..40), 640);
    // A request for another incarnation, or with different caches, creates a new incarnation.
    let stale = registered(outcome(&mut state, spec(1), Some(Incarnation(first.incarnation.0 + 7))));
    assert!(!stale.resumed);
    let mut other = spec(1);
    other.holders.pop();
    let other = registered(outcome(&mut state, other, Some(stale.incarnation)));
    assert!(!other.resumed && other.holders.len() == 1);
    assert_eq!(gpu_tokens(&state, first.worker, 0..40), 0);
}

#[test]
fn second_agent_takes_over_only_after_lease_expiry() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    push(&mut state, &first, 1, vec![store(first.holders[0], &keys(0..4))]);
    let rival = SourceSpec {
        agent: "rival".into(),
        ..spec(1)
    };
    let held = RegisterOutcome::HeldBy {
        agent: "agent-1".into(),
    };
    assert_eq!(outcome(&mut state, rival.clone(), Some(first.incarnation)), held);
    assert_eq!(gpu_tokens(&state, first.worker, 0..4), 64);

    let lapse = first.lapse_lease();
    assert_eq!(apply(&mut state, &lapse), Reply::Done);
    let lapsed = &state.registry().sources[&first.source];
    assert_eq!(lapsed.lease, LeaseState::Lapsed(state.applied()));
    assert_eq!(
        lapsed.effective_sync_state(),
        SyncState::Degraded(DegradedReason::LeaseLapsed)
    );
    // An agent can't resume the incarnation of another agent.
    let taken = registered(outcome(&mut state, rival, Some(first.incarnation)));
    assert!(!taken.resumed && taken.worker == first.worker);
    assert_eq!(
        push(&mut state, &first, 2, vec![]),
        BatchOutcome::Fenced {
            current: taken.incarnation
        }
    );
    assert_eq!(apply(&mut state, &lapse), Reply::Unknown);
}

#[test]
fn renamed_source_takes_over_worker_only_after_lease_expiry() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    let renamed = SourceSpec {
        name: "other".into(),
        agent: "rival".into(),
        ..spec(1)
    };
    assert_eq!(
        outcome(&mut state, renamed.clone(), None),
        RegisterOutcome::HeldBy {
            agent: "agent-1".into()
        }
    );
    apply(&mut state, &first.lapse_lease());
    let second = register(&mut state, renamed);
    assert_eq!(second.worker, first.worker);
    assert_ne!(second.source, first.source);
    assert_eq!(state.registry().sources.len(), 1);
    assert_eq!(state.registry().workers.len(), 1);
    assert_eq!(state.registry().holders.len(), 2);
}

#[test]
fn restored_lease_restores_reported_sync_state() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    assert_eq!(
        push(&mut state, &first, 1, vec![Op::SyncState(SyncState::Exact)]),
        APPLIED
    );
    let (source, incarnation) = (first.source, first.incarnation);
    apply(&mut state, &Command::LapseLease { source, incarnation });
    apply(&mut state, &Command::RestoreLease { source, incarnation });
    assert_eq!(
        state.registry().sources[&source].effective_sync_state(),
        SyncState::Exact
    );
}

#[test]
fn inv_06_removed_source_leaves_no_blocks_and_id_stays_unused() {
    let mut state = IndexState::new();
    let kept = register(&mut state, spec(1));
    push(&mut state, &kept, 1, vec![store(kept.holders[0], &keys(0..10))]);
    let before = (state.residency().known_blocks(), state.residency().weight());
    let removed = register(&mut state, spec(2));
    push(
        &mut state,
        &removed,
        1,
        vec![
            store(removed.holders[0], &keys(0..50)),
            store(removed.holders[1], &keys(0..60)),
        ],
    );
    let remove = removed.remove();
    assert_eq!(apply(&mut state, &remove), Reply::Done);
    assert_eq!(apply(&mut state, &remove), Reply::Unknown);
    assert_eq!((state.residency().known_blocks(), state.residency().weight()), before);
    assert!(state.audit(removed.source).is_none());
    assert_eq!(state.registry().holders.len(), 2);
    assert_eq!(push(&mut state, &removed, 2, vec![]), BatchOutcome::UnknownSource);
    let next = register(&mut state, spec(2));
    assert!(next.source != removed.source && next.worker != removed.worker);
    assert_eq!(next.holders, removed.holders, "holder ids are reused");
}

#[test]
fn pool_without_workers_is_removed_unless_policy_is_set() {
    let mut state = IndexState::new();
    let policy = |policy: &str| Command::SetPolicy {
        pool: "llama".into(),
        policy: policy.into(),
    };
    assert_eq!(apply(&mut state, &policy("kv")), Reply::Unknown);
    let first = register(&mut state, spec(1));
    let remove = first.remove();
    apply(&mut state, &remove);
    assert!(state.registry().pools.is_empty());
    let first = register(&mut state, spec(1));
    assert_eq!(apply(&mut state, &policy("prefix")), Reply::Done);
    let remove = first.remove();
    apply(&mut state, &remove);
    assert_eq!(state.registry().pools["llama"].policy, "prefix");
}

#[test]
fn draining_survives_engine_restart() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    let drain = |worker| Command::SetDraining { worker, draining: true };
    assert_eq!(apply(&mut state, &drain(first.worker)), Reply::Done);
    assert_eq!(apply(&mut state, &drain(WorkerId(77))), Reply::Unknown);
    register(&mut state, spec(1));
    assert!(state.registry().workers[&first.worker].draining);
}

#[test]
fn changes_to_holders_of_other_sources_are_rejected() {
    let mut state = IndexState::new();
    let (a, b) = (register(&mut state, spec(1)), register(&mut state, spec(2)));
    push(&mut state, &a, 1, vec![store(a.holders[0], &keys(0..8))]);
    let holder = a.holders[0];
    let ops = vec![
        Op::Clear { holder },
        ops::remove(holder, keys(0..8)[7], Depth(8), 8),
        store(holder, &keys(50..60)),
    ];
    assert_eq!(push(&mut state, &b, 1, ops), APPLIED);
    assert_eq!(gpu_tokens(&state, a.worker, 0..8), 128);
    assert_eq!(gpu_tokens(&state, a.worker, 50..60), 0);
}

#[test]
fn unknown_anchor_is_reported_and_batch_counts_as_applied() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    let holder = first.holders[0];
    let below = |n: u64| ops::store(holder, keys(n..n + 1)[0], Depth(n as u32 + 1), 0, keys(n + 1..n + 2));
    let ops = vec![below(6), store(holder, &keys(0..4)), below(3), below(9)];
    assert_eq!(
        push(&mut state, &first, 1, ops),
        BatchOutcome::Applied {
            unknown_anchors: vec![0, 3]
        }
    );
    assert_eq!(gpu_tokens(&state, first.worker, 0..10), 80);
    // A store can be anchored in another cache of the same source, but not in a cache of another source.
    let cpu = ops::store(first.holders[1], keys(3..4)[0], Depth(4), 0, keys(4..6));
    assert_eq!(push(&mut state, &first, 2, vec![cpu]), APPLIED);
}

#[test]
fn invalid_registration_is_rejected_with_remedy() {
    let mut state = IndexState::new();
    register(&mut state, spec(1));
    let mut cases: Vec<(SourceSpec, &str)> = Vec::new();
    let mut case = |change: &dyn Fn(&mut SourceSpec), says: &'static str| {
        let mut spec = spec(2);
        change(&mut spec);
        cases.push((spec, says));
    };
    case(&|s| s.pool.block_size = BlockSize::new(32).unwrap(), "configure 16");
    case(&|s| s.name.clear(), "source's name is empty");
    case(&|s| s.agent.clear(), "agent's id is empty");
    case(&|s| s.pool.name.clear(), "pool's name is empty");
    case(&|s| s.worker.engine_url.clear(), "engine's URL is empty");
    case(&|s| s.pool.models.clear(), "no model name");
    case(&|s| s.pool.models = vec!["m".into(); 1000], "256 are allowed");
    case(&|s| s.name = "n".repeat(5000), "shorten it");
    case(&|s| s.worker.host = "h".repeat(5000), "shorten it");
    case(&|s| s.worker.adapters = vec!["a".into(); 9999], "adapters");
    case(&|s| s.worker.rank = 1, "rank 1 of 1");
    case(&|s| s.worker.ranks = 0, "rank 0 of 0");
    case(&|s| s.worker.engine_block_size = 0, "block size 0");
    case(&|s| s.holders.clear(), "names 0 caches");
    case(&|s| s.holders[1].tier = Tier::Gpu, "two caches of tier Gpu");
    case(
        &|s| s.holders[0].reach = Reach::Pool,
        "reachable by its own worker only",
    );
    case(&|s| s.holders[0].fetch_unit = 0, "fetch unit 0");
    let before = state.digest();
    for (spec, says) in cases {
        match outcome(&mut state, spec, None) {
            RegisterOutcome::Invalid { reason } => assert!(reason.contains(says), "{reason} / {says}"),
            other => panic!("{other:?} / {says}"),
        }
    }
    assert_eq!(state.digest(), before, "a rejected registration changes nothing");
    // The only source of a pool can change its block size.
    let mut only = spec(1);
    only.pool.block_size = BlockSize::new(32).unwrap();
    register(&mut state, only);
    assert_eq!(state.registry().pools["llama"].spec.block_size.tokens(), 32);
}

#[test]
fn pool_combines_the_settings_of_its_workers() {
    let mut state = IndexState::new();
    register(&mut state, spec(1));
    let mut second = spec(2);
    second.pool.models = vec!["llama".into(), "llama-latest".into()];
    second.pool.max_model_len = Some(8192);
    second.pool.model_root = Some("/models/llama".into());
    register(&mut state, second);
    let pool = &state.registry().pools["llama"].spec;
    assert_eq!(pool.models, ["llama", "llama-latest"]);
    assert_eq!(
        (pool.max_model_len, pool.model_root.as_deref()),
        (Some(8192), Some("/models/llama"))
    );
}

#[test]
fn digest_covers_blocks_sequence_numbers_and_registry() {
    let mut state = IndexState::new();
    let mut seen = vec![state.digest()];
    let mut differs = |state: &IndexState| {
        assert!(!seen.contains(&state.digest()));
        seen.push(state.digest());
    };
    let first = register(&mut state, spec(1));
    differs(&state);
    push(&mut state, &first, 1, vec![]);
    differs(&state);
    push(&mut state, &first, 2, vec![store(first.holders[0], &keys(0..3))]);
    differs(&state);
    push(&mut state, &first, 3, vec![store(first.holders[1], &keys(0..3))]);
    differs(&state);
    push(&mut state, &first, 4, vec![Op::SyncState(SyncState::Exact)]);
    differs(&state);
    apply(
        &mut state,
        &Command::SetDraining {
            worker: first.worker,
            draining: true,
        },
    );
    differs(&state);
    apply(&mut state, &first.lapse_lease());
    differs(&state);
}

#[test]
fn audit_matches_digest_of_mirror() {
    let mut state = IndexState::new();
    let first = register(&mut state, spec(1));
    push(&mut state, &first, 1, vec![store(first.holders[0], &keys(0..30))]);
    let ops = vec![ops::remove(first.holders[0], keys(29..30)[0], Depth(30), 10)];
    push(&mut state, &first, 2, ops);
    let mut mirror = cairn_index::HolderDigest::default();
    mirror.add_all(&keys(0..30));
    keys(20..30).into_iter().for_each(|key| mirror.remove(key));
    let audit = state.audit(first.source).unwrap();
    assert_eq!((audit.incarnation, audit.seq), (first.incarnation, Seq(2)));
    assert_eq!(audit.holders[0], (first.holders[0], mirror));
    assert_eq!(audit.holders[1].1, cairn_index::HolderDigest::default());
}

#[test]
fn new_incarnation_can_have_other_holders() {
    let mut state = IndexState::new();
    register(&mut state, spec(1));
    register(&mut state, spec(2));
    let mut more = spec(1);
    more.holders.push(HolderSpec {
        tier: Tier::Shared,
        fetch_unit: 256,
        reach: Reach::Pool,
    });
    let more = register(&mut state, more);
    let mut ids: Vec<u32> = more.holders.iter().map(|h| h.0).collect();
    ids.sort_unstable();
    assert_eq!(ids, [0, 1, 4]);
}

#[test]
fn store_is_rejected_until_the_feature_level_is_on() {
    let mut state = IndexState::new();
    let spec = store_spec(1, 256, Tier::Shared, Reach::Pool);
    let RegisterOutcome::Invalid { reason } = outcome(&mut state, spec.clone(), None) else {
        panic!("an old member would not understand the store");
    };
    assert_contains!(reason, "feature level 2", "upgrade");
    let level = FeatureLevel::STORES;
    apply(&mut state, &Command::SetFeatureLevel { level });
    register(&mut state, spec);
}

#[test]
fn invalid_stores_are_rejected_with_remedy() {
    let valid = store_spec(1, 256, Tier::Cpu, Reach::Host("h".into()));
    type Change = fn(&mut SourceSpec);
    let cases: [(&str, Change); 5] = [
        ("chunk=256; hash=builtin", |s| {
            s.worker.description = Packed::parse("lmcache", None)
        }),
        ("unknown", |s| {
            s.worker.description = Packed::parse("lmcache; chunk=256; hash=md5", None)
        }),
        ("one cache", |s| {
            let tier = Tier::Shared;
            let more = HolderSpec {
                tier,
                ..s.holders[0].clone()
            };
            s.holders.push(more);
        }),
        ("reach of a host", |s| s.holders[0].reach = Reach::Worker),
        ("fetch unit", |s| s.holders[0].fetch_unit = 16),
    ];
    for (remedy, change) in cases {
        let mut spec = valid.clone();
        change(&mut spec);
        match outcome(&mut latest_state(), spec, None) {
            RegisterOutcome::Invalid { reason } => assert!(reason.contains(remedy), "{reason}"),
            other => panic!("{remedy}: {other:?}"),
        }
    }
    register(&mut latest_state(), valid);
}

#[test]
fn pool_of_a_store_takes_the_settings_of_its_engines() {
    let mut state = latest_state();
    let store = register(&mut state, store_spec(1, 256, Tier::Shared, Reach::Pool));
    let mut engine = spec(2);
    engine.pool.block_size = BlockSize::new(32).unwrap();
    engine.pool.models = vec!["other".into()];
    register(&mut state, engine.clone());
    assert_eq!(state.registry().pools["llama"].spec, engine.pool);
    // The store registers again after the engine, with different pool settings.
    let again = store_spec(1, 256, Tier::Shared, Reach::Pool);
    let resumed = registered(outcome(&mut state, again, Some(store.incarnation)));
    assert!(resumed.resumed);
    assert_eq!(state.registry().pools["llama"].spec, engine.pool);
    assert_eq!(state.registry().chunk_rules()["llama"].len(), 1);
    // A different chunk size invalidates the store's blocks.
    let other = store_spec(1, 512, Tier::Shared, Reach::Pool);
    assert!(!registered(outcome(&mut state, other, Some(store.incarnation))).resumed);
}
