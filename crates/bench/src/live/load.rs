//! Open-loop client: sends each request when it is due, and reads how many prompt tokens were cached.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::events::Events;

/// Longest wait for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of failures whose error is printed.
const FAILURES_PRINTED: u64 = 3;

type HttpClient = Client<HttpConnector, Full<Bytes>>;

/// Results of one run, or of several.
#[derive(Default)]
pub struct Outcome {
    prompt_tokens: u64,
    cached_tokens: u64,
    pub first_token_ms: Vec<f64>,
    pub failed: u64,
    pub behind_ms_max: f64,
}

struct Response {
    prompt_tokens: u64,
    cached_tokens: u64,
    first_token: Duration,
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
        self.failed += other.failed;
        self.behind_ms_max = self.behind_ms_max.max(other.behind_ms_max);
    }

    fn add(&mut self, response: anyhow::Result<Response>) {
        match response {
            Ok(response) => {
                self.prompt_tokens += response.prompt_tokens;
                self.cached_tokens += response.cached_tokens;
                self.first_token_ms.push(response.first_token.as_secs_f64() * 1e3);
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
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let client: HttpClient = Client::builder(TokioExecutor::new()).build(connector);
    let urls: Vec<Arc<str>> = routers.iter().map(|url| format!("{url}{path}").into()).collect();
    let mut outcome = Outcome::default();
    let mut pending: JoinSet<anyhow::Result<Response>> = JoinSet::new();
    for (index, (at, body)) in requests.enumerate() {
        let due = start + at;
        tokio::time::sleep_until(due).await;
        outcome.behind_ms_max = outcome.behind_ms_max.max(due.elapsed().as_secs_f64() * 1e3);
        pending.spawn(send(client.clone(), urls[index % urls.len()].clone(), body));
        progress.add(1);
        while let Some(response) = pending.try_join_next() {
            outcome.add(response.context("a request's task panicked")?);
        }
    }
    while let Some(response) = pending.join_next().await {
        outcome.add(response.context("a request's task panicked")?);
    }
    Ok(outcome)
}

async fn send(client: HttpClient, url: Arc<str>, body: Bytes) -> anyhow::Result<Response> {
    let request = Request::builder()
        .method(Method::POST)
        .uri(&*url)
        .header("content-type", "application/json")
        .body(Full::new(body))
        .with_context(|| format!("`{url}` is not a valid URL"))?;
    let read = async {
        let sent = Instant::now();
        let response = client
            .request(request)
            .await
            .with_context(|| format!("the request to {url} failed"))?;
        let status = response.status();
        let mut body = response.into_body();
        if status != StatusCode::OK {
            bail!(
                "{url} returned {status}: {}",
                String::from_utf8_lossy(&body.collect().await?.to_bytes()).trim()
            );
        }
        let (mut events, mut first) = (Events::default(), None);
        while let Some(frame) = body.frame().await {
            let frame = frame.with_context(|| format!("cannot read the response of {url}"))?;
            if frame.data_ref().is_some_and(|data| events.push(data)) {
                first = Some(sent.elapsed());
            }
        }
        let usage = events
            .usage()
            .with_context(|| format!("the response of {url} contains no usage"))?;
        Ok(Response {
            prompt_tokens: usage.0,
            cached_tokens: usage.1,
            first_token: first.with_context(|| format!("the response of {url} contains no token"))?,
        })
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, read)
        .await
        .with_context(|| format!("{url} did not respond within {RESPONSE_TIMEOUT:?}"))?
}
