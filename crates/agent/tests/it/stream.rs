//! The event stream: order, gaps, lost messages and topics.

use cairn_agent::{EngineConfig, EventsAt, EventsConfig};
use cairn_index::{DegradedReason, SyncState};
use cairn_net::HeldPort;
use cairn_testkit::engine::{Engine, Options, hashes, tokens};
use cairn_testkit::eventually;
use cairn_testkit::index::Index;

use crate::{agent, cached, config, exact, followed, gpu, started};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_and_removed_blocks_reach_the_index() {
    let (index, mut engine, _dir, _agent) = started(Options::default()).await;
    let (prompt, names, source) = (tokens(1, 4), hashes(1, 4), engine.source(0));
    engine
        .publish(0, vec![engine.stored(&names[..2], None, &prompt[..32])])
        .await;
    engine
        .publish(0, vec![engine.stored(&names[2..], Some(names[1]), &prompt[32..])])
        .await;
    eventually("four blocks", async || cached(&index, &source, &prompt) == 64).await;
    engine.publish(0, vec![engine.removed(&names[3..])]).await;
    eventually("three blocks", async || cached(&index, &source, &prompt) == 48).await;
    eventually("exact", async || exact(&index, &source)).await;
    engine.publish(0, vec![engine.cleared()]).await;
    eventually("no blocks", async || gpu(&index, &source) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_before_agent_start_are_replayed() {
    let index = Index::start().await;
    for old_format in [false, true] {
        let engine = Engine::with_events(Options::with(|o| o.old_format = old_format)).await;
        let (prompt, names, source) = (tokens(2, 3), hashes(2, 3), engine.source(0));
        for i in 0..3usize {
            let parent = i.checked_sub(1).map(|p| names[p]);
            engine.lose(
                0,
                vec![engine.stored(&names[i..=i], parent, &prompt[i * 16..(i + 1) * 16])],
            );
        }
        let dir = tempfile::tempdir().unwrap();
        let agent = agent(&index, &engine, dir.path()).await;
        eventually("the replayed blocks", async || cached(&index, &source, &prompt) == 48).await;
        eventually("exact", async || exact(&index, &source)).await;
        agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gap_is_filled_by_replay_from_its_start() {
    let (index, mut engine, _dir, _agent) = started(Options::default()).await;
    let source = engine.source(0);
    for i in 0..6u32 {
        let stored = engine.prompt(i, 2);
        // Messages 2 and 3 are lost.
        if (2..4).contains(&i) {
            engine.lose(0, vec![stored]);
        } else {
            engine.publish(0, vec![stored]).await;
        }
        if i == 1 {
            eventually("the first two", async || gpu(&index, &source) == 4).await;
            eventually("exact", async || exact(&index, &source)).await;
        }
    }
    eventually("all six", async || gpu(&index, &source) == 12).await;
    eventually("exact again", async || exact(&index, &source)).await;
    // A replay from the start would send up to ten thousand messages for a few lost messages.
    assert!(engine.replays(0).contains(&2), "{:?}", engine.replays(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hundred_lost_messages_are_replayed() {
    let (index, mut engine, _dir, _agent) = started(Options::default()).await;
    let source = engine.source(0);
    engine.store(0, 0, 1).await;
    eventually("the first", async || gpu(&index, &source) == 1).await;
    for i in 1..=500u32 {
        let mut events = vec![engine.prompt(i, 2)];
        // Every second message removes the blocks of the previous message. If the removal stays lost, stale blocks
        // remain.
        if i % 2 == 0 {
            let gone = hashes(i - 1, 2);
            events.push(engine.removed(&[gone[1]]));
            events.push(engine.removed(&[gone[0]]));
        }
        engine.lose(0, events);
    }
    engine.store(0, 501, 1).await;
    eventually("only the blocks that weren't removed", async || {
        gpu(&index, &source) == 1 + 500 + 1
    })
    .await;
    assert_eq!(cached(&index, &source, &tokens(1, 2)), 0);
    assert_eq!(cached(&index, &source, &tokens(500, 2)), 32);
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_last_message_is_found_while_idle() {
    let (index, engine, _dir, _agent) = followed(Options::default(), 2).await;
    let source = engine.source(0);
    engine.lose(0, vec![engine.removed(&[hashes(1, 2)[1]])]);
    eventually("the removal whose message was lost", async || gpu(&index, &source) == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrepairable_gap_ends_after_full_cache_replacement() {
    let (index, mut engine, _dir, _agent) = followed(Options::with(|o| o.kept = 4), 2).await;
    let source = engine.source(0);
    for i in 2..30u32 {
        engine.lose(0, vec![engine.prompt(i, 1)]);
    }
    engine.store(0, 50, 2).await;
    eventually("the new event", async || cached(&index, &source, &tokens(50, 2)) == 32).await;
    let gap = Some(SyncState::Degraded(DegradedReason::Gap));
    eventually("degraded", async || index.world.lock().sync_state(&source) == gap).await;
    // The engine has 256 blocks, so by the end of this loop all older blocks are evicted.
    for i in 100..360u32 {
        engine.store(0, i, 1).await;
    }
    eventually("exact again", async || exact(&index, &source)).await;
    assert_eq!(cached(&index, &source, &tokens(1, 2)), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engines_on_one_bound_socket_are_told_apart_by_topic() {
    let index = Index::start().await;
    let held = HeldPort::hold(0).unwrap();
    let port = held.port();
    let endpoint = format!("tcp://127.0.0.1:{port}");
    let dir = tempfile::tempdir().unwrap();
    let mut engines = Vec::new();
    let mut configs = Vec::new();
    // The engines connect at startup, so something must listen before the agent does.
    let placeholder = zeromq_listener(port).await;
    for name in ["kv@engine-a", "kv@engine-b"] {
        let options = Options {
            topic: name,
            connect_to: Some(endpoint.clone()),
            ..Options::default()
        };
        let engine = Engine::with_events(options).await;
        let mut config = EngineConfig::at(&engine.url());
        config.events = EventsConfig::At(EventsAt {
            endpoint: endpoint.clone(),
            replay_endpoint: Some(format!("tcp://127.0.0.1:{}", engine.event_ports(0).1)),
            topic: name.into(),
            bind: true,
            allow_remote: false,
        });
        engines.push(engine);
        configs.push(config);
    }
    drop(placeholder);
    let running = cairn_agent::start(config(&index, configs, dir.path())).await.unwrap();
    eventually("ready", async || {
        running.ready().is_ok() && running.sources().len() == 2
    })
    .await;
    for (i, engine) in engines.iter_mut().enumerate() {
        let salt = u32::try_from(i).unwrap() + 1;
        engine.store(0, salt, 2).await;
    }
    let (a, b) = (engines[0].source(0), engines[1].source(0));
    eventually("each source to have its own blocks", async || {
        cached(&index, &a, &tokens(1, 2)) == 32 && cached(&index, &b, &tokens(2, 2)) == 32
    })
    .await;
    assert_eq!(cached(&index, &a, &tokens(2, 2)), 0);
    assert_eq!(cached(&index, &b, &tokens(1, 2)), 0);
}

/// A socket to which the engines can connect until the agent takes over the port.
async fn zeromq_listener(port: u16) -> zeromq::SubSocket {
    use zeromq::Socket;
    let mut socket = zeromq::SubSocket::new();
    socket.bind(&format!("tcp://127.0.0.1:{port}")).await.unwrap();
    socket
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_that_recomputes_the_last_cached_block_is_registered_as_such() {
    let (index, mut engine, _dir, _agent) = started(Options::default()).await;
    let (prompt, names, source) = (tokens(1, 4), hashes(1, 4), engine.source(0));
    engine.publish(0, vec![engine.stored(&names, None, &prompt)]).await;
    eventually("four blocks", async || cached(&index, &source, &prompt) == 64).await;
    // With EAGLE, vLLM stores the last block of every hit again, followed by the new blocks.
    for i in 0..3u32 {
        let blocks = [names[3], hashes(10 + i, 1)[0]];
        let tokens = [&prompt[48..], &tokens(10 + i, 1)].concat();
        engine
            .publish(0, vec![engine.stored(&blocks, Some(names[2]), &tokens)])
            .await;
    }
    eventually("one block less", async || cached(&index, &source, &prompt) == 48).await;
    let registered = index.world.lock().registrations.last().unwrap().clone();
    assert_eq!(
        registered.0.worker.description.kind_text(),
        "vllm; recomputes=16; revision=vllm 0.35.0, model /models/tiny"
    );
    assert!(registered.2, "the source resumes, so no block is sent again");
}
