//! Sends a request, and reads the latencies and how many prompt tokens were cached.

use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;

use cairn_net::http::{Client, Limits};
use cairn_replay::time_per_output_token;
use http::{HeaderValue, Request, StatusCode, request};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::events::Events;

/// Limit of one response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Maximum number of failures whose error is printed.
pub const FAILURES_PRINTED: u64 = 3;

/// A complete response.
pub struct Response {
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    /// Time per output token; `None` if the response reports fewer than two tokens.
    pub tpot_ms: Option<f64>,
    pub output_tokens: u64,
    pub first_token: Duration,
    /// Time from the first token to the end.
    pub decode: Duration,
}

/// A response with another status than 200.
#[derive(Debug, thiserror::Error)]
#[error("status {status}: {text}")]
pub struct Rejection {
    pub status: StatusCode,
    pub retry_after: Option<Duration>,
    text: String,
}

/// A request's due time, relative to the start, and body.
pub type TimedRequest = (Duration, Bytes);

/// The headers by which vLLM's router, SMG and sglang-router, and Dynamo can recognise a conversation.
const SESSION_HEADERS: [&str; 3] = ["x-session-id", "x-smg-routing-key", "x-dynamo-session-id"];

/// Names a request's conversation, if any.
pub fn in_session(request: request::Builder, session: Option<u64>) -> request::Builder {
    let headers = session
        .into_iter()
        .flat_map(|number| SESSION_HEADERS.map(|name| (name, number)));
    headers.fold(request, |request, (name, number)| {
        request.header(name, format!("conversation-{number}"))
    })
}

/// Where and how requests are sent.
pub struct Sender {
    pub client: Client,
    /// The URLs, used in turn.
    pub urls: Vec<String>,
    pub authorization: Option<HeaderValue>,
    pub response_time_max: Duration,
}

impl Sender {
    /// Sends `requests`, ordered by time and each with a conversation, and passes each result to `ended`. Returns the
    /// longest delay of a request past the due time.
    pub async fn send_all(
        &self,
        requests: impl Iterator<Item = (TimedRequest, Option<u64>)>,
        start: Instant,
        mut ended: impl FnMut(anyhow::Result<Response>),
    ) -> anyhow::Result<Duration> {
        let (mut pending, mut behind) = (JoinSet::new(), Duration::ZERO);
        for (((at, body), session), url) in requests.zip(self.urls.iter().cycle()) {
            let due = start + at;
            tokio::time::sleep_until(due).await;
            behind = behind.max(due.elapsed());
            let mut request = in_session(Request::post(url), session);
            if let Some(value) = &self.authorization {
                request = request.header("authorization", value);
            }
            let (client, url, time) = (self.client.clone(), url.clone(), self.response_time_max);
            pending.spawn(async move { send(&client, request, body, time, || {}).await.context(url) });
            while let Some(response) = pending.try_join_next() {
                ended(response.context("a request's task panicked")?);
            }
        }
        while let Some(response) = pending.join_next().await {
            ended(response.context("a request's task panicked")?);
        }
        Ok(behind)
    }
}

/// Sends a request, and reads the stream for at most `time`. An error may be a [`Rejection`].
pub async fn send(
    client: &Client,
    request: request::Builder,
    body: Bytes,
    time: Duration,
    on_first_token: impl Fn(),
) -> anyhow::Result<Response> {
    let request = request.header("content-type", "application/json");
    let (sent, bytes) = (Instant::now(), RESPONSE_BYTES_MAX);
    let mut response = client.send(request, body, Limits { time, bytes }).await?;
    if response.status != StatusCode::OK {
        let retry_after = response.headers.get("retry-after");
        let retry_after = retry_after.and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
        return Err(anyhow::Error::new(Rejection {
            status: response.status,
            retry_after: retry_after.map(|seconds| Duration::from_secs(seconds.into())),
            text: String::from_utf8_lossy(&response.bytes().await?).trim().to_owned(),
        }));
    }
    let (mut events, mut first) = (Events::default(), None);
    // A response that isn't streamed is read like one event.
    let is_whole = response
        .headers
        .get("content-type")
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    events.push(if is_whole { b"data:" } else { b"" });
    while let Some(data) = response.chunk().await? {
        if events.push(&data) {
            first = Some(sent.elapsed());
            on_first_token();
        }
    }
    let end = sent.elapsed();
    if is_whole && first.is_none() {
        first = Some(end);
        on_first_token();
    }
    let usage = events.usage().context("the response contains no usage")?;
    let first_token = first.context("the response contains no token")?;
    let decode = end.saturating_sub(first_token);
    Ok(Response {
        prompt_tokens: usage.prompt_tokens,
        cached_tokens: usage.cached_tokens,
        tpot_ms: usage
            .output_tokens
            .filter(|_| !is_whole)
            .and_then(|tokens| time_per_output_token(decode.as_secs_f64() * 1e3, tokens)),
        output_tokens: usage.output_tokens.unwrap_or(1),
        first_token,
        decode,
    })
}
