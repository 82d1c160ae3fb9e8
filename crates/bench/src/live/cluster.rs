//! The cluster under measurement: fresh engines, an index node, an agent and routers, each a process on loopback. In front of
//! the engines there may be another router instead.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cairn_cli::http::get_json;
use cairn_cli::output;
use cairn_cli::role_process::{RoleProcess, RoleSpec, log_tail};
use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_replay::Options;
use cairn_replay::trace::Trace;
use futures::future::join_all;
use serde_json::Value;

use super::LOAD_INTERVAL_MS;
use super::engines::Engines;
use super::envoy::Envoy;
use super::paced::PacedEngine;
use super::ranks::requests_by_rank;
use super::setting::Setting;
use crate::free_port;
use crate::other_routers::{Installed, RouterProcess};
use crate::router::MODEL;

/// Longest wait until every router can reach every engine and knows every cache.
const SERVING_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between two status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time that a process has for a graceful shutdown.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// Maximum output tokens of a request that sets no limit; the greatest value that an engine accepts.
const OUTPUT_TOKENS_MAX: u32 = 1 << 20;

/// What is in front of the engines.
pub enum Front<'a> {
    /// Cairn's index node, agent and routers.
    Cairn(Setting),
    /// Another router.
    Other {
        /// The router's installation.
        router: Installed,
        /// The router's policy and options.
        setting: &'a str,
    },
}

/// Number and configuration of the processes.
#[derive(Clone)]
pub struct Shape {
    pub engines: u32,
    kind: Arc<Engines>,
    routers: u32,
    model: ModelConfig,
    timing: Timing,
    /// Number of Cairn's tenants. The API keys come from [`api_key`].
    pub tenants: usize,
}

/// The API key of the tenant with this index.
pub fn api_key(tenant: usize) -> String {
    format!("key-of-a-benchmark-tenant-{tenant:016}")
}

impl Shape {
    /// The same engines and routers as in a replay.
    pub fn new(trace: &Trace, options: &Options, kind: &Arc<Engines>) -> Self {
        let longest = trace.rows.iter().map(|row| row.input + row.output).max().unwrap_or(2);
        Self::for_longest(longest, options, kind)
    }

    /// Engines that accept requests of up to `longest` prompt and output tokens.
    pub fn for_longest(longest: u32, options: &Options, kind: &Arc<Engines>) -> Self {
        Self {
            engines: options.engines,
            kind: Arc::clone(kind),
            routers: options.routers,
            model: options.model_config(longest),
            timing: options.default_timing(),
            tenants: 0,
        }
    }

    fn engine_config(&self) -> anyhow::Result<String> {
        let model = &self.model;
        let timing = toml::to_string(&self.timing).context("cannot write the engine's costs")?;
        // With `scale_out`, vLLM's router can query the token ids of chats. Dynamo needs equal block hashes, so one `seed`.
        Ok(format!(
            "listen = \"127.0.0.1:0\"\nmodel = \"{MODEL}\"\nmax_model_len = {}\nscale_out = true\nseed = 1\n\n\
             [cache]\nblock_size = {}\ngpu_blocks = {}\n\n\
             [scheduler]\nmax_batched_tokens = {}\nmax_num_seqs = {}\nprefill_hold = {}\n\n[responses]\ntokens_min = {OUTPUT_TOKENS_MAX}\n\
             tokens_max = {OUTPUT_TOKENS_MAX}\n\n[telemetry]\nlog = \"warn\"\n\n[timing.custom]\n{timing}",
            model.max_model_len,
            model.block_size,
            model.gpu_blocks,
            model.max_batched_tokens,
            model.max_num_seqs,
            model.prefill_hold,
        ))
    }
}

/// A running cluster, whose processes are killed on drop.
pub struct Cluster {
    /// Base URLs of the routers.
    pub routers: Vec<String>,
    /// Base URLs of the engines.
    engines: Vec<String>,
    ranks: u32,
    other: Option<RouterProcess>,
    envoys: Vec<Envoy>,
    processes: Vec<RoleProcess>,
    paced: Vec<PacedEngine>,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts all processes and waits until the routers are ready.
    pub async fn start(shape: &Shape, front: &Front<'_>) -> anyhow::Result<Self> {
        let mut cluster = Self::new(shape.timing.ranks)?;
        match cluster.start_all(shape, front).await {
            Ok(()) => Ok(cluster),
            Err(error) => {
                cluster.stop().await;
                Err(error)
            }
        }
    }

    /// Starts only Cairn, in front of engines that the user has started.
    pub async fn in_front_of(engines: &[String], setting: &Setting, routers: u32) -> anyhow::Result<Self> {
        let mut cluster = Self::new(1)?;
        cluster.start_cairn(None, setting, routers, engines).await?;
        Ok(cluster)
    }

    fn new(ranks: u32) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("cairn-bench-live-").tempdir();
        Ok(Self {
            routers: Vec::new(),
            engines: Vec::new(),
            ranks,
            other: None,
            envoys: Vec::new(),
            processes: Vec::new(),
            paced: Vec::new(),
            dir: dir.context("cannot create a temporary directory")?,
        })
    }

    async fn start_all(&mut self, shape: &Shape, front: &Front<'_>) -> anyhow::Result<()> {
        let engines = self.start_engines(shape).await?;
        self.engines.clone_from(&engines);
        match front {
            Front::Cairn(setting) => self.start_cairn(Some(shape), setting, shape.routers, &engines).await,
            Front::Other { router, setting } => {
                let router = router
                    .start(setting, &engines, shape.kind.prefill, Some(&shape.model))
                    .await?;
                self.routers.push(router.url.clone());
                self.other = Some(router);
                Ok(())
            }
        }
    }

    /// Starts all engines at the same time; returns the URLs.
    async fn start_engines(&mut self, shape: &Shape) -> anyhow::Result<Vec<String>> {
        if let Some(paced) = &shape.kind.paced {
            let timing = shape.kind.timing_file(&shape.timing)?;
            self.paced = paced
                .start(shape.engines, &shape.model, &timing, self.dir.path())
                .await?;
            return Ok(self.paced.iter().map(|engine| engine.url.clone()).collect());
        }
        let text = shape.engine_config()?;
        let starts =
            (1..=shape.engines).map(|number| start(self.dir.path(), "engine", format!("engine-{number}"), &text));
        let mut urls = Vec::new();
        for started in join_all(starts).await {
            let (process, url) = started?;
            self.processes.push(process);
            urls.push(url);
        }
        Ok(urls)
    }

    /// `shape` is `None` for engines that the user has started. The agent then reads all facts from them.
    async fn start_cairn(
        &mut self,
        shape: Option<&Shape>,
        setting: &Setting,
        routers: u32,
        engines: &[String],
    ) -> anyhow::Result<()> {
        let port = free_port()?;
        let index = format!(
            "cluster = \"bench-live\"\nnode_id = 1\nlisten = \"127.0.0.1:{port}\"\nadvertise = \"127.0.0.1:{port}\"\n\
             data_dir = {}\nmetrics_listen = \"127.0.0.1:0\"\n\n[[initial_members]]\nid = 1\naddress = \"127.0.0.1:{port}\"\n\n\
             [telemetry]\nlog = \"warn\"\n",
            quoted(&self.dir.path().join("index"))
        );
        self.spawn("index", "index", &index).await?;
        let mut agent = format!(
            "data_dir = {}\nindex = [\"http://127.0.0.1:{port}\"]\n\n[agent]\nid = \"bench\"\nhost = \"bench\"\n\n[poll]\n\
             load_interval_ms = {LOAD_INTERVAL_MS}\n\n[telemetry]\nlog = \"warn\"\n",
            quoted(&self.dir.path().join("agent"))
        );
        for (at, url) in engines.iter().enumerate() {
            // Writing to a string does not fail.
            let _ = write!(agent, "\n[[engine]]\nurl = {}\n", toml::Value::from(url.as_str()));
            let Some(shape) = shape else { continue };
            let _ = writeln!(agent, "block_size = {}", shape.model.block_size);
            let role = if at < shape.kind.prefill { "prefill" } else { "decode" };
            agent.extend((shape.kind.prefill > 0).then(|| format!("role = \"{role}\"\n")));
            agent.extend((self.ranks > 1).then_some("lockstep = true\n"));
        }
        self.spawn("agent", "agent", &agent).await?;
        let (policy, has_queue, tenants) = (
            setting.policy,
            setting.has_queue,
            self.tenants(shape.map_or(0, |shape| shape.tenants))?,
        );
        let mut targets = format!("target_ttft_ms = {}\n", setting.target_ms);
        targets.extend((setting.tpot_ms > 0).then(|| format!("target_tpot_ms = {}\n", setting.tpot_ms)));
        for number in 1..=setting.routers.unwrap_or(routers) {
            let picker_port = setting.envoy.map(|_| free_port()).transpose()?;
            let picker =
                picker_port.map(|port| format!("[picker]\nlisten = \"127.0.0.1:{port}\"\nshutdown_delay_ms = 0\n"));
            let picker = picker.unwrap_or_default();
            let router = format!(
                "listen = \"127.0.0.1:0\"\nmetrics_listen = \"127.0.0.1:0\"\nname = \"router-{number}\"\n\
                 index = [\"http://127.0.0.1:{port}\"]\npolicy = \"{policy}\"\n\n\
                 [queue]\nenabled = {has_queue}\n{targets}\n[telemetry]\nlog = \"warn\"\n{picker}{tenants}",
            );
            let spec = RoleSpec::write(self.dir.path(), &format!("router-{number}"), "router", &router)?;
            let process = match &setting.program {
                Some(program) => RoleProcess::start_from(program, spec).await?,
                None => RoleProcess::start(spec).await?,
            };
            let url = process.ready["http"].as_str().unwrap_or_default().to_owned();
            // With tenants, only the metrics port shows the status without a token.
            let metrics = process.ready["ops"].as_str().unwrap_or_default().to_owned();
            self.processes.push(process);
            self.wait_until_serving(&url, &metrics, engines, shape.is_some())
                .await?;
            if let Some((style, port)) = setting.envoy.zip(picker_port) {
                self.envoys
                    .push(Envoy::start(self.dir.path(), style, port, engines, SERVING_TIMEOUT).await?);
            }
            self.routers
                .push(self.envoys.last().map_or(url, |envoy| envoy.url.clone()));
        }
        Ok(())
    }

    /// Writes the tenants' keys; returns the tenant sections of a router's configuration.
    fn tenants(&self, count: usize) -> anyhow::Result<String> {
        let mut sections = String::new();
        for tenant in 0..count {
            let file = self.dir.path().join(format!("tenant-{tenant}.key"));
            std::fs::write(&file, api_key(tenant)).with_context(|| format!("cannot write {}", file.display()))?;
            let file = quoted(&file);
            // Writing to a string does not fail.
            let _ = write!(
                sections,
                "\n[[tenant]]\nname = \"tenant-{tenant}\"\napi_key_file = {file}\n"
            );
        }
        Ok(sections)
    }

    /// Starts one process; returns the URL, which is empty for roles without an HTTP API.
    async fn spawn(&mut self, role: &'static str, name: &str, config: &str) -> anyhow::Result<String> {
        let (process, url) = start(self.dir.path(), role, name.to_owned(), config).await?;
        self.processes.push(process);
        Ok(url)
    }

    /// Only of new engines does a router know the whole cache. Others may have dropped their first events.
    async fn wait_until_serving(
        &self,
        router: &str,
        metrics: &str,
        engines: &[String],
        are_new: bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + SERVING_TIMEOUT;
        let url = format!("http://{metrics}/status");
        loop {
            let waiting_for = match get_json(&url).await {
                Ok(status) => match engines
                    .iter()
                    .find(|engine| !serves(&status, engine, self.ranks, are_new))
                {
                    None => return Ok(()),
                    Some(engine) => format!("its view has no exact state of {engine}"),
                },
                Err(error) => error.to_string(),
            };
            if Instant::now() > deadline {
                let agent = self.dir.path().join("agent.log");
                bail!(
                    "{router} is not ready after {SERVING_TIMEOUT:?}: {waiting_for}\n{}",
                    log_tail(&agent)
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The finished requests for each rank's number; empty for engines with one rank.
    pub async fn requests_by_rank(&self) -> anyhow::Result<Vec<u64>> {
        requests_by_rank(&self.engines, self.ranks).await
    }

    /// Stops all processes, routers first.
    pub async fn stop(mut self) {
        drop(self.other.take());
        self.envoys.clear();
        while let Some(process) = self.processes.pop() {
            let name = process.spec.name.clone();
            if !process.stop(STOP_GRACE).await {
                output::note(format!("{name} did not exit within {STOP_GRACE:?} and was killed"));
            }
        }
    }
}

/// Starts one process; also returns the URL, which is empty for roles without an HTTP API.
async fn start(dir: &Path, role: &'static str, name: String, config: &str) -> anyhow::Result<(RoleProcess, String)> {
    let process = RoleProcess::start(RoleSpec::write(dir, &name, role, config)?).await?;
    let url = process.ready["http"].as_str().unwrap_or_default().to_owned();
    Ok((process, url))
}

/// Whether a router can use all ranks of an engine, and knows the exact state of the caches if the engine `is_new`.
fn serves(status: &Value, engine: &str, ranks: u32, is_new: bool) -> bool {
    let workers = status["workers"].as_array().map_or(&[][..], Vec::as_slice);
    let is_ready = |worker: &&Value| {
        worker["engine_url"] == engine && worker["eligible"] == true && (!is_new || worker["claim"] == "exact")
    };
    workers.iter().filter(is_ready).count() == ranks as usize
}

fn quoted(path: &Path) -> String {
    toml::Value::String(path.display().to_string()).to_string()
}
