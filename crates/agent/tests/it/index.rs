//! The connection to the index: failover, leases, a second agent, audits and load reports.

use std::time::Duration;

use cairn_agent::EngineConfig;
use cairn_index::Op;
use cairn_net::HeldPort;
use cairn_testkit::engine::{Engine, Options, hashes};
use cairn_testkit::eventually;
use cairn_testkit::index::Index;

use crate::{agent, agent_for, config, exact, followed, gpu, started};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_agent_takes_over_after_lease_expires() {
    let index = Index::start().await;
    let mut engine = Engine::with_events(Options::default()).await;
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let first = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    engine.store(0, 1, 2).await;
    eventually("two blocks", async || gpu(&index, &source) == 2).await;
    let second = agent_for(&index, EngineConfig::at(&engine.url()), other.path()).await;
    eventually("the second agent to be rejected", async || {
        second.sources().get(&source).is_some_and(|s| s.state == "held")
    })
    .await;
    assert!(second.ready().unwrap_err().contains("held"));
    // The first agent's lease expires, and its renewals don't restore it.
    index.world.lock().ignore_renewals = true;
    index.expire_lease(&source);
    eventually("the second agent to take over", async || second.ready().is_ok()).await;
    engine.store(0, 2, 2).await;
    eventually("the first agent to stop", async || {
        first.sources().get(&source).is_some_and(|s| s.state == "fenced")
    })
    .await;
    eventually("all blocks from the second agent", async || gpu(&index, &source) == 4).await;
    assert_ne!(first.agent_id, second.agent_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_batch_is_lost_when_streams_fail() {
    let (index, mut engine, _dir, running) = started(Options::default()).await;
    let source = engine.source(0);
    for round in 0..5u32 {
        for i in 0..40u32 {
            let salt = round * 100 + i + 1;
            engine.store(0, salt, 1).await;
        }
        index.close_streams();
    }
    eventually("two hundred blocks", async || gpu(&index, &source) == 200).await;
    eventually("all acknowledged", async || running.sources()[&source].unacked == 0).await;
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacknowledged_batches_are_resent_on_next_stream() {
    let (index, mut engine, _dir, running) = started(Options::default()).await;
    let source = engine.source(0);
    eventually("exact", async || exact(&index, &source)).await;
    index.world.lock().drop_acks = true;
    for salt in 1..20u32 {
        engine.store(0, salt, 1).await;
    }
    eventually("some applied", async || gpu(&index, &source) > 0).await;
    index.world.lock().drop_acks = false;
    index.close_streams();
    eventually("all applied once", async || gpu(&index, &source) == 19).await;
    eventually("all acknowledged", async || running.sources()[&source].unacked == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_fails_over_to_another_index_node() {
    let index = Index::start().await;
    let second = index.second_node().await;
    let mut engine = Engine::with_events(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&index, vec![EngineConfig::at(&engine.url())], dir.path());
    let unused = HeldPort::hold(0).unwrap();
    config.index = vec![format!("http://{}", unused.address()), index.url(), second.url()];
    let running = cairn_agent::start(config).await.unwrap();
    eventually("the agent to be ready despite a dead node", async || {
        running.ready().is_ok() && !running.sources().is_empty()
    })
    .await;
    let (source, world) = (engine.source(0), index.world.clone());
    engine.store(0, 1, 2).await;
    eventually("two blocks", async || gpu(&second, &source) == 2).await;
    drop(index);
    engine.store(0, 2, 2).await;
    eventually("two more blocks through the other node", async || {
        gpu(&second, &source) == 4
    })
    .await;
    assert!(
        world
            .lock()
            .registrations
            .iter()
            .skip(1)
            .all(|(_, _, resumed)| *resumed),
        "every registration after the first resumes the incarnation"
    );
}

/// The tests of `AckTimeout` show on an injected clock that this takes at most a third of the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_leaves_a_node_without_acks() {
    let index = Index::start().await;
    index.world.lock().lease_ms = 10_000;
    let second = index.second_node().await;
    let mut engine = Engine::with_events(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&index, vec![EngineConfig::at(&engine.url())], dir.path());
    config.index = vec![index.url(), second.url()];
    let running = cairn_agent::start(config).await.unwrap();
    let source = engine.source(0);
    eventually("exact", async || exact(&index, &source)).await;
    eventually("all acknowledged", async || running.sources()[&source].unacked == 0).await;
    index.node.lock().cut_off = true;
    engine.state.lock().running = 9;
    engine.store(0, 1, 2).await;
    eventually("two blocks through the other node", async || gpu(&index, &source) == 2).await;
    index.load_when(&source, |load| load.running == 9).await;
    assert!(
        index.world.lock().registrations.last().unwrap().2,
        "the registration must be resumed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn registration_slower_than_first_timeout_succeeds() {
    let index = Index::start().await;
    index.world.lock().register_delay = Duration::from_secs(4);
    let engine = Engine::with_events(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_acknowledgements_are_accepted() {
    let index = Index::start().await;
    // Longer than the timeout at this lease, so that the agent must adapt to the latency.
    index.world.lock().ack_delay = Duration::from_millis(700);
    let mut engine = Engine::with_events(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for salt in 1..=5u32 {
        engine.store(0, salt, 1).await;
        eventually("the block", async || gpu(&index, &source) == u64::from(salt)).await;
        eventually("its acknowledgement", async || running.sources()[&source].unacked == 0).await;
    }
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_that_starts_late_gets_all_blocks() {
    let mut engine = Engine::with_events(Options::default()).await;
    let index = Index::start().await;
    index.world.lock().reject_push = true;
    let dir = tempfile::tempdir().unwrap();
    let running = agent_for(&index, EngineConfig::at(&engine.url()), dir.path()).await;
    eventually("the engine to be discovered", async || !running.sources().is_empty()).await;
    assert!(running.ready().is_err());
    engine.store(0, 1, 2).await;
    index.world.lock().reject_push = false;
    let source = engine.source(0);
    eventually("two blocks", async || gpu(&index, &source) == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_renewed_and_restored_after_expiry() {
    let (index, engine, _dir, _agent) = started(Options::default()).await;
    let (id, _) = index.world.lock().source(&engine.source(0)).unwrap();
    let renewals = || index.world.lock().renewals.get(&id).copied().unwrap_or(0);
    eventually("three renewals", async || renewals() >= 3).await;
    index.expire_lease(&engine.source(0));
    let restored = async || index.world.lock().state.registry().sources[&id].lease == cairn_index::LeaseState::Live;
    eventually("the lease to be restored", restored).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_finds_and_repairs_missing_blocks() {
    let (index, mut engine, _dir, running) = followed(Options::default(), 4).await;
    let source = engine.source(0);
    eventually("acknowledged", async || running.sources()[&source].unacked == 0).await;
    index.world.lock().corrupt_next = true;
    engine.store(0, 2, 3).await;
    eventually("the corrupted batch", async || !index.world.lock().corrupt_next).await;
    eventually("the repair", async || gpu(&index, &source) == 7).await;
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_is_reported_per_rank_outside_the_raft_log() {
    let (index, engine, _dir, _agent) = started(Options::with(|o| o.ranks = 2)).await;
    {
        let mut state = engine.state.lock();
        (state.running, state.waiting) = (7, 2);
        state.queries = vec![1000, 2000];
        state.hits = vec![1000, 1500];
    }
    for (rank, queries) in [(0, 1000), (1, 2000)] {
        let source = engine.source(rank);
        let load = index.load_when(&source, |load| load.running == 7 && load.healthy).await;
        assert_eq!((load.waiting, load.prefix_queries), (2, queries));
        eventually("exact", async || exact(&index, &source)).await;
    }
    let log = index.world.lock().state.applied();
    engine.state.lock().healthy = false;
    index.load_when(&engine.source(0), |load| !load.healthy).await;
    engine.state.lock().healthy = true;
    index.load_when(&engine.source(0), |load| load.healthy).await;
    assert_eq!(
        index.world.lock().state.applied(),
        log,
        "load reports must not enter the log"
    );
    index.close_streams();
    engine.state.lock().running = 9;
    index.load_when(&engine.source(1), |load| load.running == 9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_and_removal_in_one_message_cancel_out() {
    let (index, mut engine, _dir, _agent) = started(Options::default()).await;
    let (source, names) = (engine.source(0), hashes(9, 1));
    let both = [engine.prompt(9, 1), engine.removed(&names)];
    engine.publish(0, [both.clone(), both].concat()).await;
    engine.store(0, 10, 1).await;
    eventually("the remaining block", async || gpu(&index, &source) == 1).await;
    let world = index.world.lock();
    let mut ops = world.batches.iter().flat_map(|(batch, _)| &batch.ops);
    assert!(!ops.any(|op| matches!(op, Op::Remove { .. })));
}
