//! A minimal HTTP client and event subscriber that share no code with the engine.

use std::net::SocketAddr;
use std::time::Duration;

use cairn_engine_sim::{Config, Running};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zeromq::{DealerSocket, Socket, SocketRecv, SocketSend, SubSocket, ZmqMessage};

/// Time limit of every wait.
pub const TIMEOUT: Duration = Duration::from_secs(60);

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

/// Sends a request on a new connection. Returns the status (0 if the connection closed without one) and the dechunked
/// body.
pub async fn call(address: SocketAddr, method: &str, path: &str, headers: &str, body: &str) -> (u16, String) {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: engine\r\nconnection: close\r\ncontent-length: {}\r\n{headers}\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        // A connection reset ends the response too.
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).unwrap()
    };
    let response = tokio::time::timeout(TIMEOUT, exchange)
        .await
        .expect("the engine should respond in time");
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((response.as_str(), ""));
    let status = head.split(' ').nth(1).map_or(0, |code| code.parse().unwrap());
    if !head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
        return (status, body.to_owned());
    }
    let mut out = String::new();
    let mut rest = body;
    while let Some((size, after)) = rest.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).unwrap();
        if size == 0 {
            break;
        }
        out.push_str(&after[..size]);
        rest = &after[size + 2..];
    }
    (status, out)
}

pub async fn post(engine: &Running, path: &str, body: &Value) -> (u16, Value) {
    let (status, body) = call(engine.http, "POST", path, "", &body.to_string()).await;
    (status, serde_json::from_str(&body).unwrap_or(Value::Null))
}

pub async fn get(engine: &Running, path: &str) -> (u16, String) {
    call(engine.http, "GET", path, "", "").await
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
    let message = tokio::time::timeout(TIMEOUT, socket.recv())
        .await
        .expect("an event should arrive in time")
        .unwrap();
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
        let message = tokio::time::timeout(TIMEOUT, socket.recv())
            .await
            .expect("the replay socket should reply in time")
            .unwrap();
        let frames: Vec<Vec<u8>> = message.into_vec().into_iter().map(|frame| frame.to_vec()).collect();
        let end = frames.iter().any(|frame| frame == &[0xff; 8]);
        replies.push(frames);
        if end {
            return replies;
        }
    }
}

/// Polls until `check` returns a value. Panics after [`TIMEOUT`].
pub async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut check: impl FnMut() -> F) -> T {
    let poll = async {
        loop {
            if let Some(value) = check().await {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}
