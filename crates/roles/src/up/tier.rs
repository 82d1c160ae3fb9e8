//! `cairn up --tier-gib`: the directory's settings, and the hit that simulated engines show.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ::http::Method;
use anyhow::{Context, bail, ensure};
use cairn_agent::{ConfigError, DirectoryConfig, StoreReach};
use cairn_cli::{http, output};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::UpArgs;

/// The revision of simulated engines, unless the user names one.
const SIMULATED_REVISION: &str = "demo";
/// Tokens of the prompt that shows the hit.
const PROMPT_TOKENS: u32 = 4_200;
/// Longest wait for the routers to learn of the files.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The directory that all engines have.
pub struct Tier {
    pub directory: DirectoryConfig,
    pub revision: String,
}

impl Tier {
    /// The tier that the options ask for. `data` is the cluster's data directory.
    pub fn of(args: &UpArgs, data: &Path) -> anyhow::Result<Option<Self>> {
        let Some(size_gib) = args.tier_gib else { return Ok(None) };
        let is_simulated = args.engine.is_empty();
        ensure!(
            is_simulated || args.revision.is_some(),
            "--tier-gib needs --revision NAME, because the engines' files don't say which weights they belong to. Let the engines \
             write to the subdirectory NAME"
        );
        let path = match &args.tier_dir {
            Some(path) => std::path::absolute(path).context("--tier-dir")?,
            None if is_simulated => data.join("tier"),
            None => DirectoryConfig::USUAL_PATH.into(),
        };
        let directory = DirectoryConfig {
            path,
            size_gib,
            reach: StoreReach::Pool,
            hash_seed: None,
        };
        // Simulated engines write to the directory before an agent has seen it.
        match directory.check() {
            Err(ConfigError::Field { field, fault }) if field.ends_with("path") => bail!("--tier-dir: {fault}"),
            Err(ConfigError::Field { fault, .. }) => bail!("--tier-gib: {fault}"),
            checked => checked?,
        }
        if let Some(problem) = directory.lack_of_space() {
            output::note(format!("warning: --tier-gib: {problem}"));
        }
        let revision = args.revision.as_deref().unwrap_or(SIMULATED_REVISION).to_owned();
        Ok(Some(Self { directory, revision }))
    }

    /// Where the engines write.
    pub fn folder(&self) -> PathBuf {
        self.directory.path.join(&self.revision)
    }
}

/// Lets a simulated engine compute a prompt, restarts that engine, and sends the prompt through the router. Returns what happened.
pub async fn show_hit(engine: &str, router: &str, model: &str) -> anyhow::Result<String> {
    let prompt = Vec::from_iter((0..PROMPT_TOKENS).map(|at| 10 + at % 200));
    let body = json!({"model": model, "prompt": prompt, "max_tokens": 1});
    post(&format!("{engine}/v1/completions"), &body).await?;
    post(&format!("{engine}/sim/restart"), &json!({})).await?;
    let deadline = Instant::now() + TIMEOUT;
    while !is_only_in_files(router, &body).await {
        if Instant::now() > deadline {
            bail!("the router hasn't learned of the tier's files after {TIMEOUT:?}; see the logs of the agents");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let response = post(&format!("{router}/v1/completions"), &body).await?;
    let cached = &response["usage"]["prompt_tokens_details"]["cached_tokens"];
    Ok(format!(
        "An engine computed a prompt of {PROMPT_TOKENS} tokens, and was restarted. The same prompt then found {cached} tokens in the tier."
    ))
}

async fn is_only_in_files(router: &str, body: &Value) -> bool {
    let explained = post(&format!("{router}/cairn/explain"), body).await.unwrap_or_default();
    let candidates = explained["candidates"].as_array().map_or(&[][..], Vec::as_slice);
    let has_files = |worker: &Value| worker["shared_tokens"].as_u64() > Some(u64::from(PROMPT_TOKENS - 256));
    candidates.iter().any(has_files) && candidates.iter().all(|worker| worker["gpu_tokens"] == 0)
}

async fn post(url: &str, body: &Value) -> anyhow::Result<Value> {
    http::request_json(Method::POST, url, http::Access::default(), body.to_string().into()).await
}
