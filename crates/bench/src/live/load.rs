//! Open-loop client: sends each request when it is due, and reads its times and how many prompt tokens were cached.

use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_net::http::{Client, Limits};
use cairn_replay::time_per_output_token;
use http::{HeaderValue, Request, StatusCode, request};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::events::Events;

/// Limits of one response.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(300);
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Maximum number of failures whose error is printed.
pub const FAILURES_PRINTED: u64 = 3;

/// Results of one run, or of several.
#[derive(Default)]
pub struct Outcome {
    prompt_tokens: u64,
    cached_tokens: u64,
    pub first_token_ms: Vec<f64>,
    /// Times per output token, and from sending a request to the end of its response.
    pub tpot_ms: Vec<f64>,
    pub e2e_ms: Vec<f64>,
    pub failed: u64,
    pub behind_ms_max: f64,
}

/// A complete response.
pub struct Response {
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    /// Time per output token; `None` if it reports less than two.
    pub tpot_ms: Option<f64>,
    pub output_tokens: u64,
    pub first_token: Duration,
    end: Duration,
}

/// A response with another status than 200.
#[derive(Debug, thiserror::Error)]
#[error("status {status}: {text}")]
pub struct Rejection {
    pub status: StatusCode,
    pub retry_after: Option<Duration>,
    text: String,
}

impl Outcome {
    /// Share of prompt tokens that were cached.
    pub fn hit(&self) -> f64 {
        self.cached_tokens as f64 / self.prompt_tokens.max(1) as f64
    }

    /// Adds the results of another run.
    pub fn merge(&mut self, other: Outcome) {
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.first_token_ms.extend(other.first_token_ms);
        self.tpot_ms.extend(other.tpot_ms);
        self.e2e_ms.extend(other.e2e_ms);
        self.failed += other.failed;
        self.behind_ms_max = self.behind_ms_max.max(other.behind_ms_max);
    }

    fn add(&mut self, response: anyhow::Result<Response>) {
        match response {
            Ok(response) => {
                self.prompt_tokens += response.prompt_tokens;
                self.cached_tokens += response.cached_tokens;
                self.first_token_ms.push(response.first_token.as_secs_f64() * 1e3);
                self.tpot_ms.extend(response.tpot_ms);
                self.e2e_ms.push(response.end.as_secs_f64() * 1e3);
            }
            Err(error) => {
                self.failed += 1;
                if self.failed <= FAILURES_PRINTED {
                    output::note(format!("a request failed: {error:#}"));
                }
            }
        }
    }
}

/// A request: when it is due after the start, and its body.
pub type TimedRequest = (Duration, Bytes);

/// Sends `requests`, ordered by time, to `path` of the routers in turn. Each is a step of `progress`.
pub async fn run(
    requests: impl Iterator<Item = TimedRequest>,
    routers: &[String],
    path: &str,
    start: Instant,
    progress: &Progress,
) -> anyhow::Result<Outcome> {
    let sender = Sender {
        client: Client::plain(),
        urls: routers.iter().map(|url| format!("{url}{path}")).collect(),
        authorization: None,
        response_time_max: RESPONSE_TIME_MAX,
    };
    let (mut outcome, requests) = (Outcome::default(), requests.inspect(|_| progress.add(1)));
    let requests = requests.map(|request| (request, None));
    let behind = sender
        .send_all(requests, start, |response| outcome.add(response))
        .await?;
    outcome.behind_ms_max = behind.as_secs_f64() * 1e3;
    Ok(outcome)
}

/// The headers by which vLLM's router, SMG and sglang-router, and Dynamo can recognise a conversation.
const SESSION_HEADERS: [&str; 3] = ["x-session-id", "x-smg-routing-key", "x-dynamo-session-id"];

/// Names a request's conversation, if it has one.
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
    /// They get the requests in turn.
    pub urls: Vec<String>,
    pub authorization: Option<HeaderValue>,
    pub response_time_max: Duration,
}

impl Sender {
    /// Sends `requests`, ordered by time and each with its conversation, and passes each result to `ended`. Returns the longest
    /// delay of a request after it was due.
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

/// Sends a request, and reads its stream for at most `time`. An error may be a [`Rejection`].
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
    let decode_ms = end.saturating_sub(first_token).as_secs_f64() * 1e3;
    Ok(Response {
        prompt_tokens: usage.prompt_tokens,
        cached_tokens: usage.cached_tokens,
        tpot_ms: usage
            .output_tokens
            .filter(|_| !is_whole)
            .and_then(|tokens| time_per_output_token(decode_ms, tokens)),
        output_tokens: usage.output_tokens.unwrap_or(1),
        first_token,
        end,
    })
}
