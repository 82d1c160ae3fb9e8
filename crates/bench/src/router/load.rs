//! Closed-loop client: a fixed number of connections, each with one request at a time. The client uses bare
//! connections, because a pool would add microseconds and choose the number of connections.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use http::{Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::prompts::{Prompts, Sharing};
use super::sessions::Api;
use crate::events::Events;

/// Longest wait for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// One kind of request, and the number of sending connections.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Prompt length in bytes.
    pub bytes: usize,
    /// Request a streamed response.
    pub stream: bool,
    /// Number of parallel connections.
    pub connections: usize,
    /// Whether prompts share prefixes.
    pub sharing: Sharing,
}

/// Results of a run.
#[derive(Default, Debug)]
pub struct Outcome {
    /// Times until the end of each response, or until the first token of a stream.
    pub latencies_us: Vec<f64>,
    /// Requests that failed or had an incomplete response.
    pub errors: u64,
    /// Body chunks received.
    pub chunks: u64,
    /// Duration of the run.
    pub wall: Duration,
}

impl Outcome {
    /// Adds the results of another run.
    pub fn merge(&mut self, other: Outcome) {
        self.latencies_us.extend(other.latencies_us);
        self.errors += other.errors;
        self.chunks += other.chunks;
        self.wall += other.wall;
    }

    /// Number of successful requests.
    pub fn requests(&self) -> u64 {
        self.latencies_us.len() as u64
    }

    /// A percentile of the latencies, in µs.
    pub fn percentile(&self, p: f64) -> f64 {
        cairn_numbers::quantile(self.latencies_us.iter().copied(), p).unwrap_or(f64::NAN)
    }
}

/// Sends `requests` requests of the kind `shape` to `url`. Runs with different seeds have different user messages.
pub async fn run(url: &str, shape: Shape, requests: usize, seed: u64) -> anyhow::Result<Outcome> {
    let address = url
        .strip_prefix("http://")
        .context("the target's URL does not start with http://")?
        .to_owned();
    let each = requests.div_ceil(shape.connections);
    let start = Instant::now();
    let clients = (0..shape.connections).map(|c| {
        let address = address.clone();
        tokio::spawn(async move {
            client(
                &address,
                shape,
                each,
                seed.wrapping_mul(1_000_003).wrapping_add(c as u64),
            )
            .await
        })
    });
    let mut total = Outcome::default();
    for client in clients.collect::<Vec<_>>() {
        total.merge(client.await.context("a client panicked")??);
    }
    total.wall = start.elapsed();
    Ok(total)
}

async fn client(address: &str, shape: Shape, requests: usize, seed: u64) -> anyhow::Result<Outcome> {
    let mut prompts = Prompts::new(seed, shape.bytes, shape.sharing, shape.stream);
    let mut outcome = Outcome::default();
    let mut connection = connect(address).await?;
    for _ in 0..requests {
        let body = prompts.next_body();
        let sent = Instant::now();
        match tokio::time::timeout(
            RESPONSE_TIMEOUT,
            send(&mut connection, address, Api::Chat.path(), body, shape.stream),
        )
        .await
        {
            Ok(Ok(response)) => {
                outcome
                    .latencies_us
                    .push(response.received.duration_since(sent).as_secs_f64() * 1e6);
                outcome.chunks += response.chunks;
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "request failed");
                outcome.errors += 1;
                connection = connect(address).await?;
            }
            Err(_) => bail!("{address} did not respond within {RESPONSE_TIMEOUT:?}"),
        }
    }
    Ok(outcome)
}

/// Opens a connection to `HOST:PORT`.
pub async fn connect(address: &str) -> anyhow::Result<SendRequest<Full<Bytes>>> {
    let stream = TcpStream::connect(address)
        .await
        .with_context(|| format!("cannot connect to {address}"))?;
    stream.set_nodelay(true)?;
    let (sender, connection) = handshake(TokioIo::new(stream))
        .await
        .with_context(|| format!("the HTTP handshake with {address} failed"))?;
    tokio::spawn(connection);
    Ok(sender)
}

/// A complete response.
pub struct Response {
    /// Arrival of the first token of a stream, or of the last byte of any other response.
    received: Instant,
    chunks: u64,
}

/// Sends one request. Fails unless the response is complete and has status 200.
pub async fn send(
    connection: &mut SendRequest<Full<Bytes>>,
    address: &str,
    path: &'static str,
    body: Vec<u8>,
    stream: bool,
) -> anyhow::Result<Response> {
    connection.ready().await?;
    let request = Request::post(Uri::from_static(path))
        .header("host", address)
        .header("content-type", "application/json")
        .body(Full::new(Bytes::from(body)))?;
    let response = connection.send_request(request).await?;
    let status = response.status();
    let mut body = response.into_body();
    let (mut first, mut chunks, mut events) = (None, 0, Events::default());
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame?.data_ref() {
            let now = Instant::now();
            if stream && events.push(data) {
                first = Some(now);
            }
            chunks += 1;
        }
    }
    if status != 200 || (stream && !events.is_complete()) {
        bail!("{address} returned {status} or an incomplete response");
    }
    Ok(Response {
        received: if stream {
            first.context("the response contains no token")?
        } else {
            Instant::now()
        },
        chunks,
    })
}
