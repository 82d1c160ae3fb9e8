//! Malicious and invalid messages on event sockets, and invalid settings at start.

use bytes::Bytes;
use cairn_agent::{EngineConfig, StartError};
use cairn_testkit::engine::payload::map;
use cairn_testkit::engine::{Engine, Options};
use cairn_testkit::index::Index;
use cairn_testkit::{assert_contains, eventually};
use tokio::io::AsyncWriteExt;

use crate::{agent_for, config, events_at, exact, followed, gpu};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_messages_are_counted_and_skipped() {
    let (index, mut engine, _dir, running) = followed(Options::default(), 1).await;
    let source = engine.source(0);
    engine.send_raw(0, vec![Bytes::from_static(b"only one frame")]).await;
    engine
        .send_raw(0, vec![Bytes::new(), Bytes::from_static(b"short"), Bytes::new()])
        .await;
    engine.send_raw(0, vec![Bytes::new(); 20]).await;
    // An unknown event doesn't affect the valid event in the same message.
    let unknown = map(&[("type", "BlockTeleported".into())]);
    engine.publish(0, vec![unknown, engine.prompt(2, 1)]).await;
    eventually("two blocks", async || gpu(&index, &source) == 2).await;
    eventually("the metrics to count them", async || {
        let page = running.registry().encode();
        page.contains("reason=\"unknown_tag\"")
            && page.contains(&format!("cairn_agent_skipped_total{{source=\"{source}\"}} 3"))
    })
    .await;
    eventually("exact", async || exact(&index, &source)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_above_a_size_limit_makes_the_worker_inexact() {
    // Above the limit of a text, and above that of a message.
    for (salt_bytes, options) in [
        (20 << 10, Options::default()),
        (2 << 20, Options::default()),
        (2 << 20, Options::without_replay()),
    ] {
        let index = Index::start().await;
        let mut engine = Engine::with_events(options).await;
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&index, vec![EngineConfig::at(&engine.url())], dir.path());
        config.limits.max_message_bytes = 1 << 20;
        let running = cairn_agent::start(config).await.unwrap();
        let source = engine.source(0);
        eventually("the event connection", async || {
            running.sources().get(&source).is_some_and(|status| status.connected)
        })
        .await;
        engine.store(0, 1, 4).await;
        eventually("four exact blocks", async || {
            gpu(&index, &source) == 4 && exact(&index, &source)
        })
        .await;

        let salt = "s".repeat(salt_bytes);
        let large = map(&[("type", "BlockRemoved".into()), ("cache_salt", salt.into())]);
        engine.publish(0, vec![large]).await;
        eventually("inexact", async || !exact(&index, &source)).await;
        engine.store(0, 2, 1).await;
        eventually("the next message", async || gpu(&index, &source) == 5).await;
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_with_huge_frame_is_closed() {
    let index = Index::start().await;
    let engine = Engine::with_events(Options::without_replay()).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let publisher = tokio::spawn(async move {
        for _ in 0..3 {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut greeting = [0u8; 64];
            (greeting[0], greeting[9], greeting[10]) = (0xff, 0x7f, 3);
            greeting[12..16].copy_from_slice(b"NULL");
            let mut bytes = greeting.to_vec();
            bytes.extend_from_slice(b"\x04\x19\x05READY\x0bSocket-Type\x00\x00\x00\x03PUB");
            // The header of a frame with 2^62 bytes.
            bytes.extend_from_slice(&[2, 0x40, 0, 0, 0, 0, 0, 0, 0]);
            stream.write_all(&bytes).await.unwrap();
        }
    });
    let configured = events_at(&engine, format!("tcp://{address}"));
    let dir = tempfile::tempdir().unwrap();
    let running = agent_for(&index, configured, dir.path()).await;
    eventually("three connections to be closed", async || publisher.is_finished()).await;
    publisher.await.unwrap();
    let source = engine.source(0);
    eventually("the error in the status", async || {
        let error = last_error(&running, &source);
        error.contains("claims") || error.contains("connection")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_port_as_event_port_is_reported() {
    let index = Index::start().await;
    let engine = Engine::with_events(Options::without_replay()).await;
    let configured = events_at(&engine, format!("tcp://{}", engine.addr));
    let dir = tempfile::tempdir().unwrap();
    let running = agent_for(&index, configured, dir.path()).await;
    let source = engine.source(0);
    eventually("the error in the status", async || {
        let error = last_error(&running, &source);
        error.contains("does not speak ZMTP") || error.contains("closed the connection")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_fails_with_the_remedy_for_invalid_settings() {
    let index = Index::start().await;
    let dir = tempfile::tempdir().unwrap();
    let none = cairn_agent::start(config(&index, Vec::new(), dir.path())).await;
    assert!(none.err().unwrap().to_string().contains("[[engine]]"));
    let engines = || vec![EngineConfig::at("http://127.0.0.1:1")];
    let first = cairn_agent::start(config(&index, engines(), dir.path())).await.unwrap();
    let again = cairn_agent::start(config(&index, engines(), dir.path())).await;
    assert!(again.err().unwrap().to_string().contains("own data_dir"));
    let other = tempfile::tempdir().unwrap();
    let mut taken = config(&index, engines(), other.path());
    taken.metrics.listen = first.ops;
    assert!(matches!(
        cairn_agent::start(taken).await.err().unwrap(),
        StartError::Listen { .. }
    ));
    let mut open = config(&index, engines(), other.path());
    open.metrics.listen = "0.0.0.0:0".parse().unwrap();
    assert_contains!(refusal(open).await, "security");
    let mut keyless = config(&index, engines(), other.path());
    keyless.engines[0].api_key_file = Some("/nonexistent/key".into());
    assert_contains!(refusal(keyless).await, "/nonexistent/key");
    let mut remote = config(&index, engines(), other.path());
    remote.index = vec!["http://10.1.2.3:7400".into()];
    assert_contains!(refusal(remote).await, "cluster_token_file");
    first.stop().await;
}

fn last_error(agent: &cairn_agent::Running, source: &str) -> String {
    let status = agent.sources().remove(source);
    status.and_then(|status| status.last_error).unwrap_or_default()
}

async fn refusal(config: cairn_agent::Config) -> String {
    cairn_agent::start(config).await.err().unwrap().to_string()
}
