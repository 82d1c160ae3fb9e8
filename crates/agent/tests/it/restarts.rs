//! Restarts of engines and of the agent.

use std::sync::atomic::Ordering;

use crate::fake_engine::{FakeEngine, Options};
use crate::fake_index::FakeIndex;
use crate::{agent, exact, followed, gpu, hashes, tokens, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_restart_drops_old_blocks_before_traffic() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 10).await;
    let source = engine.source(0);
    engine.restart().await;
    // The engine publishes nothing, because it has no traffic.
    until("the old blocks to be removed", || gpu(&index, &source) == 0).await;
    until("exact", || exact(&index, &source)).await;
    // The same blocks stored and removed after the restart: no copy from before it may remain.
    let names = hashes(1, 10);
    engine
        .publish(0, vec![engine.stored(&names, None, &tokens(1, 10))])
        .await;
    until("ten blocks after the restart", || gpu(&index, &source) == 10).await;
    engine.publish(0, vec![engine.removed(&names)]).await;
    until("no blocks", || gpu(&index, &source) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_with_higher_seq_is_not_a_gap() {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let _agent = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for i in 0..3u32 {
        engine
            .publish(0, vec![engine.stored(&hashes(u64::from(i), 2), None, &tokens(i, 2))])
            .await;
    }
    until("six blocks", || gpu(&index, &source) == 6).await;
    // Only the event stream shows this restart: the metrics still report the old process start.
    engine.restart_sockets().await;
    for i in 10..20u32 {
        engine.lose(0, vec![engine.stored(&hashes(u64::from(i), 1), None, &tokens(i, 1))]);
    }
    until("only the blocks after the restart", || gpu(&index, &source) == 10).await;
    assert_eq!(index.overlap("tiny", &source, &tokens(0, 2)).gpu, 0);
    assert_eq!(index.overlap("tiny", &source, &tokens(10, 1)).gpu, 16);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_seen_only_in_event_stream_drops_old_blocks() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 4).await;
    let source = engine.source(0);
    engine.restart_sockets().await;
    until("the old blocks to be removed", || gpu(&index, &source) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_engine_is_followed_to_new_event_ports() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 4).await;
    let source = engine.source(0);
    engine.restart_elsewhere().await;
    until("the old blocks to be removed", || gpu(&index, &source) == 0).await;
    engine
        .publish(0, vec![engine.stored(&hashes(2, 3), None, &tokens(2, 3))])
        .await;
    until("three blocks", || gpu(&index, &source) == 3).await;
    until("exact", || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_while_agent_is_down_is_detected_by_start_time() {
    let (index, mut engine, dir, first) = followed(Options::without_replay(), 4).await;
    let source = engine.source(0);
    first.stop().await;
    engine.restart().await;
    let _second = agent(&index, &engine, dir.path()).await;
    until("the old blocks to be removed", || gpu(&index, &source) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_without_replay_keeps_blocks_stored_before_the_metrics_show_it() {
    let (index, mut engine, _dir, _agent) = followed(Options::without_replay(), 4).await;
    let source = engine.source(0);
    engine.restart_sockets().await;
    // The agent misses messages until it has connected again.
    let mut salt = 1;
    while index.overlap("tiny", &source, &tokens(salt, 1)).gpu == 0 || salt == 1 {
        salt += 1;
        assert!(salt < 1_000, "the new engine's blocks don't arrive");
        engine
            .publish(
                0,
                vec![engine.stored(&hashes(u64::from(salt), 1), None, &tokens(salt, 1))],
            )
            .await;
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    engine.http_state.lock().start_time += 100.0;
    let before = engine.polls();
    until("the agent to read the new start time", || engine.polls() > before + 3).await;
    engine
        .publish(0, vec![engine.stored(&hashes(2_000, 1), None, &tokens(2_000, 1))])
        .await;
    until("the last block", || {
        index.overlap("tiny", &source, &tokens(2_000, 1)).gpu == 16
    })
    .await;
    assert_eq!(index.overlap("tiny", &source, &tokens(salt, 1)).gpu, 16);
    assert_eq!(index.overlap("tiny", &source, &tokens(1, 4)).gpu, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_event_connection_is_not_a_restart() {
    let (index, mut engine, _dir, _agent) = followed(Options::default(), 3).await;
    let source = engine.source(0);
    let before = index.world.lock().source(&source);
    engine.close_events(0).await;
    engine.lose(0, vec![engine.stored(&hashes(2, 2), None, &tokens(2, 2))]);
    until("the blocks stored without a connection", || gpu(&index, &source) == 5).await;
    assert_eq!(
        index.world.lock().source(&source),
        before,
        "the incarnation must not change"
    );
    until("exact", || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_event_connection_during_a_replay_is_not_a_restart() {
    let options = Options::default();
    let endless_replays = options.endless_replays.clone();
    let (index, mut engine, _dir, running) = followed(options, 3).await;
    let source = engine.source(0);
    until("exact", || running.sources()[&source].exact).await;
    let before = index.world.lock().source(&source);
    endless_replays.store(true, Ordering::Relaxed);
    let replays = engine.replays(0).len();
    until("the next replay of an idle engine", || {
        engine.replays(0).len() > replays
    })
    .await;
    engine.close_live_events(0).await;
    until("the next connection", || {
        let status = &running.sources()[&source];
        status.connected && status.reason == Some("replaying")
    })
    .await;
    endless_replays.store(false, Ordering::Relaxed);
    until("exact again", || running.sources()[&source].exact).await;
    assert_eq!(
        index.world.lock().source(&source),
        before,
        "the incarnation must not change"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_resumes_from_its_checkpoint() {
    let index = FakeIndex::start().await;
    // The engine can replay only its last two messages, so older blocks must come from the checkpoint.
    let mut engine = FakeEngine::start(Options {
        kept: 2,
        ..Options::default()
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let first = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for i in 0..20u32 {
        engine
            .publish(0, vec![engine.stored(&hashes(u64::from(i), 2), None, &tokens(i, 2))])
            .await;
    }
    until("forty blocks", || gpu(&index, &source) == 40).await;
    until("acknowledged", || first.sources()[&source].unacked == 0).await;
    first.stop().await;
    let before = index.world.lock().source(&source);
    engine.lose(0, vec![engine.removed(&[hashes(0, 2)[1]])]);
    let _second = agent(&index, &engine, dir.path()).await;
    until("the removal while no agent ran", || gpu(&index, &source) == 39).await;
    until("exact", || exact(&index, &source)).await;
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
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let first = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    for i in 0..5u32 {
        engine
            .publish(0, vec![engine.stored(&hashes(u64::from(i), 2), None, &tokens(i, 2))])
            .await;
    }
    until("ten blocks", || gpu(&index, &source) == 10).await;
    until("a checkpoint", || {
        std::fs::read_dir(dir.path().join("checkpoints")).unwrap().count() > 0
    })
    .await;
    // Simulates a crash: the second agent gets this checkpoint, and the index has newer batches.
    copy_dir(dir.path(), copy.path());
    for i in 5..10u32 {
        engine
            .publish(0, vec![engine.stored(&hashes(u64::from(i), 2), None, &tokens(i, 2))])
            .await;
    }
    engine.publish(0, vec![engine.removed(&[hashes(2, 2)[1]])]).await;
    until("nineteen blocks", || gpu(&index, &source) == 19).await;
    drop(first);
    let _second = agent(&index, &engine, copy.path()).await;
    engine
        .publish(0, vec![engine.stored(&hashes(11, 1), None, &tokens(11, 1))])
        .await;
    until("twenty blocks", || gpu(&index, &source) == 20).await;
    until("exact", || exact(&index, &source)).await;
    for i in 0..10u32 {
        let kept = if i == 2 { 16 } else { 32 };
        assert_eq!(index.overlap("tiny", &source, &tokens(i, 2)).gpu, kept, "prompt {i}");
    }
}

/// Copies a directory in use: a file that is being written may have got its final name meanwhile.
fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else if let Err(error) = std::fs::copy(entry.path(), target) {
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        }
    }
}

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
    until("four blocks by replay", || gpu(&index, &source) == 4).await;
    until("exact", || exact(&index, &source)).await;
}
