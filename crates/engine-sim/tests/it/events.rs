//! Tests of the event stream: live and replayed, bound and connected, with several ranks.

use cairn_agent::wire::{ReplayFrames, decode, live_frames, replay_frames};
use cairn_engine_sim::events::EventFormat;
use cairn_engine_sim::start;
use cairn_ingest::EngineEvent;
use cairn_testkit::http::With;
use cairn_testkit::{eventually, http};
use zeromq::{Socket, SubSocket};

use crate::client::{complete, first_event, instant, replay, replayed, subscribe};

#[tokio::test]
async fn events_arrive_live_and_replay_with_end_marker() {
    for (format, frames) in [
        (EventFormat::Vllm0_23, 3),
        (EventFormat::Vllm0_32, 4),
        (EventFormat::Sglang0_5_23, 4),
    ] {
        let mut config = instant();
        config.events.event_format = format;
        config.events.topic = "kv@test".into();
        let engine = start(config).await.unwrap();
        let mut live = subscribe(&engine, 0).await;
        let (prompts, first) = first_event(&engine, &mut live).await;
        let received = live_frames(&first).unwrap();
        assert_eq!(received.topic, b"kv@test");
        let batch = decode(received.seq, received.payload);
        assert!(matches!(&batch.events[..], [EngineEvent::Stored(stored)] if stored.hashes.len() == 2));
        let replies = replay(engine.events()[0].replay.as_ref().unwrap(), 0).await;
        let (end, batches) = replies.split_last().unwrap();
        assert_eq!(replay_frames(end).unwrap(), ReplayFrames::End);
        for (seq, response) in batches.iter().enumerate() {
            assert_eq!(response.len(), frames);
            let ReplayFrames::Batch { seq: given, payload } = replay_frames(response).unwrap() else {
                panic!("expected a batch")
            };
            assert_eq!(given, seq as u64);
            if given == received.seq {
                assert_eq!(payload, received.payload, "replayed and live payload should be equal");
            }
        }
        assert_eq!(batches.len() as u32, prompts);
        engine.stop().await;
    }
}

#[tokio::test]
async fn full_replay_buffer_drops_oldest_batches() {
    let mut config = instant();
    config.events.buffer_steps = 3;
    let engine = start(config).await.unwrap();
    for seed in 0..6 {
        complete(&engine, seed, 40).await;
    }
    assert_eq!(replayed(&engine, 1).await, [3, 4, 5]);
    engine.stop().await;
}

#[tokio::test]
async fn connecting_publisher_reaches_bound_subscriber() {
    let mut socket = SubSocket::new();
    let endpoint = socket.bind("tcp://127.0.0.1:0").await.unwrap().to_string();
    socket.subscribe("").await.unwrap();
    let mut config = instant();
    config.events.bind = false;
    config.events.endpoint = endpoint;
    let engine = start(config).await.unwrap();
    let (_, frames) = first_event(&engine, &mut socket).await;
    assert!(!decode(0, live_frames(&frames).unwrap().payload).events.is_empty());
    engine.stop().await;
}

#[tokio::test]
async fn ranks_have_separate_caches_and_event_sockets() {
    let mut config = instant();
    config.ranks = Some(2);
    let engine = start(config).await.unwrap();
    assert_ne!(engine.events()[0].live, engine.events()[1].live);
    let body = serde_json::json!({"prompt": vec![5; 40], "max_tokens": 1}).to_string();
    let request = http::post("/v1/completions", body).with("x-data-parallel-rank", "1");
    http::ok(engine.http, request).await;
    let (one, other) = (&engine.events()[1].replay, &engine.events()[0].replay);
    let replies = eventually("the batch of rank 1", || async {
        let replies = replay(one.as_ref().unwrap(), 0).await;
        (replies.len() == 2).then_some(replies)
    })
    .await;
    let ReplayFrames::Batch { payload, .. } = replay_frames(&replies[0]).unwrap() else {
        panic!("expected a batch")
    };
    assert_eq!(decode(0, payload).rank, Some(1));
    assert_eq!(replay(other.as_ref().unwrap(), 0).await.len(), 1);
    engine.stop().await;
}
