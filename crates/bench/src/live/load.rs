//! Open-loop client: sends each request when it is due, and reads how many prompt tokens were cached.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_net::http::{Client, Limits};
use http::{Request, StatusCode};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::events::Events;

/// Limits of one response.
const LIMITS: Limits = Limits {
    time: Duration::from_secs(300),
    bytes: 256 << 20,
};
/// Maximum number of failures whose error is printed.
const FAILURES_PRINTED: u64 = 3;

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
    let client = Client::plain();
    let urls: Vec<Arc<str>> = routers.iter().map(|url| format!("{url}{path}").into()).collect();
    let mut outcome = Outcome::default();
    let mut pending: JoinSet<anyhow::Result<Response>> = JoinSet::new();
    for (index, (at, body)) in requests.enumerate() {
        let due = start + at;
        tokio::time::sleep_until(due).await;
        outcome.behind_ms_max = outcome.behind_ms_max.max(due.elapsed().as_secs_f64() * 1e3);
        let (client, url) = (client.clone(), urls[index % urls.len()].clone());
        pending.spawn(async move { send(&client, &url, body).await.context(url) });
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

async fn send(client: &Client, url: &str, body: Bytes) -> anyhow::Result<Response> {
    let request = Request::post(url).header("content-type", "application/json");
    let sent = Instant::now();
    let mut response = client.send(request, body, LIMITS).await?;
    if response.status != StatusCode::OK {
        let text = response.bytes().await?;
        bail!("status {}: {}", response.status, String::from_utf8_lossy(&text).trim());
    }
    let (mut events, mut first) = (Events::default(), None);
    while let Some(data) = response.chunk().await? {
        if events.push(&data) {
            first = Some(sent.elapsed());
        }
    }
    let (prompt_tokens, cached_tokens) = events.usage().context("the response contains no usage")?;
    Ok(Response {
        prompt_tokens,
        cached_tokens,
        first_token: first.context("the response contains no token")?,
    })
}
