//! The connection to the index: failover, leases, a second agent, audits and load reports.

use std::time::Duration;

use cairn_agent::EngineConfig;
use cairn_index::Op;
use cairn_net::HeldPort;

use crate::fake_engine::{FakeEngine, Options};
use crate::fake_index::{FakeIndex, count_ops};
use crate::watch::Watch;
use crate::{agent, config, exact, gpu, hashes, tokens, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_agent_takes_over_after_lease_expires() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let first = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    engine
        .publish(0, vec![engine.stored(&hashes(1, 2), None, &tokens(1, 2))])
        .await;
    until("two blocks", || gpu(&index, &source) == 2).await;
    let second = cairn_agent::start(config(&index, vec![EngineConfig::at(&engine.url())], other.path()))
        .await
        .unwrap();
    until("the second agent to be rejected", || {
        second.sources().get(&source).is_some_and(|s| s.state == "held")
    })
    .await;
    assert!(second.ready().unwrap_err().contains("held"));
    // The first agent's lease expires, and its renewals don't restore it.
    index.world.lock().ignore_renewals = true;
    index.expire_lease(&source);
    until("the second agent to take over", || second.ready().is_ok()).await;
    engine
        .publish(0, vec![engine.stored(&hashes(2, 2), None, &tokens(2, 2))])
        .await;
    until("the first agent to stop", || {
        first.sources().get(&source).is_some_and(|s| s.state == "fenced")
    })
    .await;
    until("all blocks from the second agent", || gpu(&index, &source) == 4).await;
    assert_ne!(first.agent_id, second.agent_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_batch_is_lost_when_streams_fail() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for round in 0..5u32 {
        for i in 0..40u32 {
            let salt = round * 100 + i + 1;
            engine
                .publish(
                    0,
                    vec![engine.stored(&hashes(u64::from(salt), 1), None, &tokens(salt, 1))],
                )
                .await;
        }
        index.close_streams();
    }
    until("two hundred blocks", || gpu(&index, &source) == 200).await;
    until("all acknowledged", || running.sources()[&source].unacked == 0).await;
    until("exact", || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacknowledged_batches_are_resent_on_next_stream() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    until("exact", || exact(&index, &source)).await;
    index.world.lock().drop_acks = true;
    for salt in 1..20u32 {
        engine
            .publish(
                0,
                vec![engine.stored(&hashes(u64::from(salt), 1), None, &tokens(salt, 1))],
            )
            .await;
    }
    until("some applied", || gpu(&index, &source) > 0).await;
    index.world.lock().drop_acks = false;
    index.close_streams();
    until("all applied once", || gpu(&index, &source) == 19).await;
    until("all acknowledged", || running.sources()[&source].unacked == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_fails_over_to_another_index_node() {
    let index = FakeIndex::start().await;
    let second = index.second_node().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&index, vec![EngineConfig::at(&engine.url())], dir.path());
    let unused = HeldPort::hold(0).unwrap();
    config.index = vec![format!("http://{}", unused.address()), index.url(), second.url()];
    let running = cairn_agent::start(config).await.unwrap();
    until("the agent to be ready despite a dead node", || {
        running.ready().is_ok() && !running.sources().is_empty()
    })
    .await;
    let (source, world) = (engine.source(0), index.world.clone());
    engine
        .publish(0, vec![engine.stored(&hashes(1, 2), None, &tokens(1, 2))])
        .await;
    until("two blocks", || gpu(&second, &source) == 2).await;
    drop(index);
    engine
        .publish(0, vec![engine.stored(&hashes(2, 2), None, &tokens(2, 2))])
        .await;
    until("two more blocks through the other node", || gpu(&second, &source) == 4).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_leaves_a_node_without_acks_before_lease_expiry() {
    let index = FakeIndex::start().await;
    let lease = Duration::from_secs(10);
    index.world.lock().lease_ms = 10_000;
    let second = index.second_node().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&index, vec![EngineConfig::at(&engine.url())], dir.path());
    config.index = vec![index.url(), second.url()];
    let running = cairn_agent::start(config).await.unwrap();
    let source = engine.source(0);
    until("exact", || exact(&index, &source)).await;
    until("all acknowledged", || running.sources()[&source].unacked == 0).await;
    index.cut_off();
    let started = Watch::start();
    engine.http_state.lock().running = 9;
    engine
        .publish(0, vec![engine.stored(&hashes(1, 2), None, &tokens(1, 2))])
        .await;
    until("two blocks through the other node", || gpu(&index, &source) == 2).await;
    until("load reports through the other node", || {
        index
            .world
            .lock()
            .loads
            .get(&source)
            .is_some_and(|load| load.running == 9)
    })
    .await;
    started.within(lease, "the change to another node");
    assert!(
        index.world.lock().registrations.last().unwrap().2,
        "the registration must be resumed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_slower_than_first_timeout_succeeds() {
    let index = FakeIndex::start().await;
    index.world.lock().register_delay = Duration::from_secs(4);
    let engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_acknowledgements_are_accepted() {
    let index = FakeIndex::start().await;
    // Longer than the timeout at this lease, so that the agent must adapt to the latency.
    index.world.lock().ack_delay = Duration::from_millis(700);
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for salt in 1..=5u32 {
        let stored = engine.stored(&hashes(u64::from(salt), 1), None, &tokens(salt, 1));
        engine.publish(0, vec![stored]).await;
        until("the block", || gpu(&index, &source) == u64::from(salt)).await;
        until("its acknowledgement", || running.sources()[&source].unacked == 0).await;
    }
    until("exact", || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_that_starts_late_gets_all_blocks() {
    let mut engine = FakeEngine::start(Options::default()).await;
    let index = FakeIndex::start().await;
    index.world.lock().reject_push = true;
    let dir = tempfile::tempdir().unwrap();
    let running = cairn_agent::start(config(&index, vec![EngineConfig::at(&engine.url())], dir.path()))
        .await
        .unwrap();
    until("the engine to be discovered", || !running.sources().is_empty()).await;
    assert!(running.ready().is_err());
    engine
        .publish(0, vec![engine.stored(&hashes(1, 2), None, &tokens(1, 2))])
        .await;
    index.world.lock().reject_push = false;
    let source = engine.source(0);
    until("two blocks", || gpu(&index, &source) == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_renewed_and_restored_after_expiry() {
    let index = FakeIndex::start().await;
    let engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
    let (id, _) = index.world.lock().source(&engine.source(0)).unwrap();
    let renewals = || index.world.lock().renewals.get(&id).copied().unwrap_or(0);
    until("three renewals", || renewals() >= 3).await;
    index.expire_lease(&engine.source(0));
    let restored = || index.world.lock().state.registry().sources[&id].lease == cairn_index::LeaseState::Live;
    until("the lease to be restored", restored).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_finds_and_repairs_missing_blocks() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let running = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    engine
        .publish(0, vec![engine.stored(&hashes(1, 4), None, &tokens(1, 4))])
        .await;
    until("four blocks", || gpu(&index, &source) == 4).await;
    until("acknowledged", || running.sources()[&source].unacked == 0).await;
    index.world.lock().corrupt_next = true;
    engine
        .publish(0, vec![engine.stored(&hashes(2, 3), None, &tokens(2, 3))])
        .await;
    until("the corrupted batch", || !index.world.lock().corrupt_next).await;
    until("the repair", || gpu(&index, &source) == 7).await;
    until("exact", || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_is_reported_per_rank_outside_the_raft_log() {
    let index = FakeIndex::start().await;
    let engine = FakeEngine::start(Options {
        ranks: 2,
        ..Options::default()
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
    {
        let mut http_state = engine.http_state.lock();
        (http_state.running, http_state.waiting) = (7, 2);
        http_state.queries = vec![1000, 2000];
        http_state.hits = vec![1000, 1500];
    }
    until("both ranks' load", || {
        let world = index.world.lock();
        [0, 1].iter().all(|rank| {
            world.loads.get(&engine.source(*rank)).is_some_and(|load| {
                load.running == 7
                    && load.waiting == 2
                    && load.healthy
                    && load.prefix_queries == 1000 * (*rank as u64 + 1)
            })
        })
    })
    .await;
    let log = index.world.lock().log;
    engine.http_state.lock().unhealthy = true;
    until("unhealthy", || !index.world.lock().loads[&engine.source(0)].healthy).await;
    engine.http_state.lock().unhealthy = false;
    until("healthy", || index.world.lock().loads[&engine.source(0)].healthy).await;
    assert_eq!(index.world.lock().log, log, "load reports must not enter the log");
    index.close_streams();
    engine.http_state.lock().running = 9;
    until("load reports on the next stream", || {
        index.world.lock().loads[&engine.source(1)].running == 9
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_and_removal_in_one_message_cancel_out() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
    let (source, names) = (engine.source(0), hashes(9, 1));
    let stored = engine.stored(&names, None, &tokens(9, 1));
    engine
        .publish(
            0,
            vec![
                stored.clone(),
                engine.removed(&names),
                stored.clone(),
                engine.removed(&names),
            ],
        )
        .await;
    engine
        .publish(0, vec![engine.stored(&hashes(10, 1), None, &tokens(10, 1))])
        .await;
    until("the remaining block", || gpu(&index, &source) == 1).await;
    assert!(count_ops(&index.world.lock(), |op| matches!(op, Op::Remove { .. })) == 0);
}
