//! `cairn up --tier-gib`: the directory's settings, and the hit that simulated engines show.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ::http::Method;
use anyhow::{Context, bail, ensure};
use cairn_agent::{ConfigError, DirectoryConfig, StoreReach};
use cairn_cli::http::{self, Access};
use cairn_cli::output;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::UpArgs;
use super::plan::Plan;

/// The revision of simulated engines, unless the user names one.
pub const SIMULATED_REVISION: &str = "demo";
/// Tokens of the prompt that shows the hit.
const PROMPT_TOKENS: u32 = 4_200;
/// Longest wait for the routers to learn of the files.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the value of `--tier-gib`.
pub fn parse_gib(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .map_err(|_| "write the number of GiB without a unit, such as 512 or 0.5")
}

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
             write to POOL/NAME in the directory, where POOL is their served model's name"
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
            user: None,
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

    /// Where the engines of a pool write.
    pub fn folder(&self, pool: &str) -> PathBuf {
        self.directory
            .path
            .join(pool.trim_start_matches('/'))
            .join(&self.revision)
    }
}

/// Lets a simulated engine compute a prompt, restarts that engine, and sends the prompt through the router. Returns what happened.
pub async fn show_hit(plan: &Plan, model: &str) -> anyhow::Result<String> {
    let engine = &plan.engines[0];
    let router = &plan.router_urls()[0];
    let prompt = Vec::from_iter((0..PROMPT_TOKENS).map(|at| 10 + at % 200));
    let body = json!({"model": model, "prompt": prompt, "max_tokens": 1});
    post(&format!("{engine}/v1/completions"), Access::default(), &body).await?;
    post(&format!("{engine}/sim/restart"), Access::default(), &json!({})).await?;
    let deadline = Instant::now() + TIMEOUT;
    let in_files = loop {
        let explained = post(&format!("{router}/cairn/explain"), plan.operator_access(), &body).await;
        match explained
            .as_ref()
            .ok()
            .and_then(|explained| only_in_files(plan, explained))
        {
            Some(tokens) => break tokens,
            None if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            None => {
                explained?;
                bail!("the router hasn't learned of the tier's files after {TIMEOUT:?}; see the logs of the agents");
            }
        }
    };
    let response = post(&format!("{router}/v1/completions"), Access::default(), &body).await?;
    // A decode engine also reports transferred tokens as cached.
    let reported = response["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
    let cached = reported.unwrap_or(0).min(in_files);
    Ok(format!(
        "An engine computed a prompt of {PROMPT_TOKENS} tokens, and was restarted. The same prompt then found {cached} tokens in the tier."
    ))
}

/// The prompt's tokens in files, once the router knows of all, and of none on a GPU. The index may still list the engines of an earlier run.
fn only_in_files(plan: &Plan, explained: &Value) -> Option<u64> {
    let is_running = |worker: &&Value| {
        let name = worker["worker"].as_str().and_then(|name| name.split_once('#'));
        name.is_some_and(|(url, _)| plan.engines.iter().any(|engine| engine == url))
    };
    let mut workers = explained["candidates"].as_array()?.iter().filter(is_running);
    let most = workers
        .clone()
        .filter_map(|worker| worker["shared_tokens"].as_u64())
        .max()?;
    (most > u64::from(PROMPT_TOKENS - 256) && workers.all(|worker| worker["gpu_tokens"] == 0)).then_some(most)
}

async fn post(url: &str, access: Access<'_>, body: &Value) -> anyhow::Result<Value> {
    http::request_json(Method::POST, url, access, body.to_string().into()).await
}
