//! A minimal HTTP client and event subscriber that share no code with the engine.

use std::time::Duration;

use cairn_agent::wire::{ReplayFrames, replay_frames};
use cairn_engine_sim::{Config, Running};
use cairn_testkit::{bounded, eventually, http};
use serde_json::Value;
use zeromq::{DealerSocket, Socket, SocketRecv, SocketSend, SubSocket, ZmqMessage};

/// Configuration of an engine without simulated delays, on free ports.
pub fn instant() -> Config {
    let mut config = Config {
        listen: ([127, 0, 0, 1], 0).into(),
        seed: 7,
        ..Config::default()
    };
    config.timing.speed = 0.0;
    config
}

/// Returns the status and the body of the response.
pub async fn call(engine: &Running, request: ::http::Request<http::Body>) -> (u16, String) {
    let response = http::send(engine.http, request).await;
    (response.status.into(), response.body)
}

pub async fn post(engine: &Running, path: &str, body: &Value) -> (u16, Value) {
    let (status, body) = call(engine, http::post(path, body.to_string())).await;
    (status, serde_json::from_str(&body).unwrap_or(Value::Null))
}

pub async fn get(engine: &Running, path: &str) -> (u16, String) {
    call(engine, http::get(path)).await
}

/// Completes a prompt of `len` tokens derived from `seed`. Returns the number of cached tokens.
pub async fn complete(engine: &Running, seed: u32, len: u32) -> u64 {
    let prompt: Vec<u32> = (0..len).map(|i| (seed * 97 + i) % 250).collect();
    let body = serde_json::json!({"prompt": prompt, "max_tokens": 1});
    let (status, response) = post(engine, "/v1/completions", &body).await;
    assert_eq!(status, 200, "{response}");
    response["usage"]["prompt_tokens_details"]["cached_tokens"]
        .as_u64()
        .unwrap()
}

/// Connects a subscriber to all topics of a rank.
pub async fn subscribe(engine: &Running, rank: usize) -> SubSocket {
    let mut socket = SubSocket::new();
    socket.connect(&engine.events()[rank].live).await.unwrap();
    socket.subscribe("").await.unwrap();
    socket
}

/// Receives the frames of the next message.
pub async fn next(socket: &mut SubSocket) -> Vec<Vec<u8>> {
    let message = bounded("a message", socket.recv()).await.unwrap();
    message.into_vec().into_iter().map(|frame| frame.to_vec()).collect()
}

/// Requests a replay from sequence number `from`. Returns all messages, including the end marker.
pub async fn replay(endpoint: &str, from: u64) -> Vec<Vec<Vec<u8>>> {
    let mut socket = DealerSocket::new();
    socket.connect(endpoint).await.unwrap();
    let request = vec![bytes::Bytes::new(), bytes::Bytes::copy_from_slice(&from.to_be_bytes())];
    socket.send(ZmqMessage::try_from(request).unwrap()).await.unwrap();
    let mut replies = Vec::new();
    loop {
        let message = bounded("a message", socket.recv()).await.unwrap();
        let frames: Vec<Vec<u8>> = message.into_vec().into_iter().map(|frame| frame.to_vec()).collect();
        let end = frames.iter().any(|frame| frame == &[0xff; 8]);
        replies.push(frames);
        if end {
            return replies;
        }
    }
}

/// The sequence numbers that rank 0 replays from `from` on.
pub async fn replayed(engine: &Running, from: u64) -> Vec<u64> {
    let replies = replay(engine.events()[0].replay.as_ref().unwrap(), from).await;
    let seq = |reply: &Vec<Vec<u8>>| match replay_frames(reply).unwrap() {
        ReplayFrames::Batch { seq, .. } => Some(seq),
        ReplayFrames::End => None,
    };
    replies.iter().filter_map(seq).collect()
}

/// Sends prompts until an event arrives, because a subscription takes effect only once read by the publisher. Returns
/// the number of prompts and the event's frames.
pub async fn first_event(engine: &Running, socket: &mut SubSocket) -> (u32, Vec<Vec<u8>>) {
    let mut prompts = 0;
    eventually("an event", async || {
        prompts += 1;
        complete(engine, prompts, 40).await;
        let frames = tokio::time::timeout(Duration::from_millis(50), next(socket)).await;
        frames.map(|frames| (prompts, frames))
    })
    .await
}
