//! Restarts of engines and of the agent.

use cairn_testkit::engine::{Engine, Options, hashes, tokens};
use cairn_testkit::eventually;
use cairn_testkit::index::Index;

use crate::{agent, cached, exact, followed, gpu, started};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_restart_drops_old_blocks_before_traffic() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 10).await;
    let source = engine.source(0);
    engine.restart().await;
    // An engine without traffic publishes nothing.
    eventually("the old blocks to be removed", async || gpu(&index, &source) == 0).await;
    eventually("exact", async || exact(&index, &source)).await;
    // The same blocks stored and removed after the restart: no earlier copy may remain.
    let names = hashes(1, 10);
    engine
        .publish(0, vec![engine.stored(&names, None, &tokens(1, 10))])
        .await;
    eventually("ten blocks after the restart", async || gpu(&index, &source) == 10).await;
    engine.publish(0, vec![engine.removed(&names)]).await;
    eventually("no blocks", async || gpu(&index, &source) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_with_higher_seq_is_not_a_gap() {
    let (index, mut engine, _dir, _agent) = started(Options::default()).await;
    let source = engine.source(0);
    for i in 0..3u32 {
        engine.store(0, i, 2).await;
    }
    eventually("six blocks", async || gpu(&index, &source) == 6).await;
    // Only the event stream shows this restart: the metrics still report the old process start.
    engine.restart_sockets().await;
    for i in 10..20u32 {
        engine.lose(0, vec![engine.prompt(i, 1)]);
    }
    eventually("only the blocks after the restart", async || gpu(&index, &source) == 10).await;
    assert_eq!(cached(&index, &source, &tokens(0, 2)), 0);
    assert_eq!(cached(&index, &source, &tokens(10, 1)), 16);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_seen_only_in_event_stream_drops_old_blocks() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 4).await;
    let source = engine.source(0);
    engine.restart_sockets().await;
    eventually("the old blocks to be removed", async || gpu(&index, &source) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_engine_is_followed_to_new_event_ports() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 4).await;
    let source = engine.source(0);
    engine.restart_elsewhere().await;
    eventually("the old blocks to be removed", async || gpu(&index, &source) == 0).await;
    engine.store(0, 2, 3).await;
    eventually("three blocks", async || gpu(&index, &source) == 3).await;
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_while_agent_is_down_is_detected_by_start_time() {
    let (index, mut engine, dir, first) = followed(Options::without_replay(), 4).await;
    let source = engine.source(0);
    first.stop().await;
    engine.restart().await;
    let _second = agent(&index, &engine, dir.path()).await;
    eventually("the old blocks to be removed", async || gpu(&index, &source) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_without_replay_keeps_blocks_stored_before_the_metrics_show_it() {
    let (index, mut engine, _dir, _agent) = followed(Options::without_replay(), 4).await;
    let source = engine.source(0);
    engine.restart_sockets().await;
    // The agent misses messages until reconnected.
    let mut salt = 1;
    salt = eventually("a block of the new engine", async || {
        salt += 1;
        engine.store(0, salt, 1).await;
        (2..=salt).find(|salt| cached(&index, &source, &tokens(*salt, 1)) > 0)
    })
    .await;
    engine.state.lock().start_time += 100.0;
    engine.polled("/metrics", 4).await;
    engine.store(0, 2_000, 1).await;
    eventually("the last block", async || {
        cached(&index, &source, &tokens(2_000, 1)) == 16
    })
    .await;
    assert_eq!(cached(&index, &source, &tokens(salt, 1)), 16);
    assert_eq!(cached(&index, &source, &tokens(1, 4)), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_event_connection_is_not_a_restart() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 3).await;
    let source = engine.source(0);
    let before = index.world.lock().source(&source);
    engine.close_events().await;
    engine.lose(0, vec![engine.prompt(2, 2)]);
    eventually("the blocks stored without a connection", async || {
        gpu(&index, &source) == 5
    })
    .await;
    assert_eq!(
        index.world.lock().source(&source),
        before,
        "the incarnation must not change"
    );
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_event_connection_during_a_replay_is_not_a_restart() {
    let (index, mut engine, _dir, running) = followed(Options::default(), 3).await;
    let source = engine.source(0);
    eventually("exact", async || running.sources()[&source].exact).await;
    let before = index.world.lock().source(&source);
    engine.state.lock().endless_replays = true;
    let replays = engine.replays(0).len();
    eventually("the next replay of an idle engine", async || {
        engine.replays(0).len() > replays
    })
    .await;
    engine.close_live_events(0).await;
    eventually("the next connection", async || {
        let status = &running.sources()[&source];
        status.connected && status.reason == Some("replaying")
    })
    .await;
    engine.state.lock().endless_replays = false;
    eventually("exact again", async || running.sources()[&source].exact).await;
    assert_eq!(
        index.world.lock().source(&source),
        before,
        "the incarnation must not change"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_resumes_from_its_checkpoint() {
    let index = Index::start().await;
    // The engine can replay only the last two messages, so older blocks must come from the checkpoint.
    let mut engine = Engine::with_events(Options::with(|o| o.kept = 2)).await;
    let dir = tempfile::tempdir().unwrap();
    let first = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for i in 0..20u32 {
        engine.store(0, i, 2).await;
    }
    eventually("forty blocks", async || gpu(&index, &source) == 40).await;
    eventually("acknowledged", async || first.sources()[&source].unacked == 0).await;
    first.stop().await;
    let before = index.world.lock().source(&source);
    engine.lose(0, vec![engine.removed(&[hashes(0, 2)[1]])]);
    let _second = agent(&index, &engine, dir.path()).await;
    eventually("the removal while no agent ran", async || gpu(&index, &source) == 39).await;
    eventually("exact", async || exact(&index, &source)).await;
    assert_eq!(
        index.world.lock().source(&source),
        before,
        "the incarnation must not change"
    );
    assert!(
        index.world.lock().registrations.last().unwrap().2,
        "the registration must resume the incarnation"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_checkpoint_loses_no_acknowledged_batch() {
    let index = Index::start().await;
    let mut engine = Engine::with_events(Options::default()).await;
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let first = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for i in 0..5u32 {
        engine.store(0, i, 2).await;
    }
    eventually("ten blocks", async || gpu(&index, &source) == 10).await;
    eventually("a checkpoint", async || {
        std::fs::read_dir(dir.path().join("checkpoints")).unwrap().count() > 0
    })
    .await;
    // Simulates a crash: the second agent gets this checkpoint, and the index has newer batches.
    cairn_testkit::copy_dir(dir.path(), copy.path());
    for i in 5..10u32 {
        engine.store(0, i, 2).await;
    }
    engine.publish(0, vec![engine.removed(&[hashes(2, 2)[1]])]).await;
    eventually("nineteen blocks", async || gpu(&index, &source) == 19).await;
    drop(first);
    let _second = agent(&index, &engine, copy.path()).await;
    engine.store(0, 11, 1).await;
    eventually("twenty blocks", async || gpu(&index, &source) == 20).await;
    eventually("exact", async || exact(&index, &source)).await;
    for i in 0..10u32 {
        let kept = if i == 2 { 16 } else { 32 };
        assert_eq!(cached(&index, &source, &tokens(i, 2)), kept, "prompt {i}");
    }
}

/// Copies a directory in use: a file that is being written may have been renamed meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_checkpoint_is_ignored() {
    let (index, engine, dir, first) = followed(Options::default(), 4).await;
    let source = engine.source(0);
    first.stop().await;
    for entry in std::fs::read_dir(dir.path().join("checkpoints")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        let last = bytes.len() - 1;
        bytes[last] ^= 0x55;
        std::fs::write(&path, bytes).unwrap();
    }
    let _second = agent(&index, &engine, dir.path()).await;
    eventually("four blocks by replay", async || gpu(&index, &source) == 4).await;
    eventually("exact", async || exact(&index, &source)).await;
}
