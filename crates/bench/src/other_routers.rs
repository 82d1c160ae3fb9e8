//! Other public routers to compare with, each installed from PyPI into a separate virtual environment.

pub mod dynamo;
mod process;
mod program_scheduling;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use cairn_cli::http::get_json;
use cairn_cli::output;
use cairn_fleet::engine_model::ModelConfig;
use tokio::process::Command;

pub use self::process::RouterProcess;
use crate::router::MODEL;
use crate::{free_port, version};

/// How to install and start another router.
#[derive(Debug, PartialEq)]
pub struct OtherRouter {
    /// Name in the results, and of the virtual environment.
    pub name: &'static str,
    /// The settings that a comparison tries, as `POLICY[:option=value...]`. The first is the router's cache-aware default.
    pub settings: &'static [&'static str],
    /// The settings that a measurement of capacity tries. docs/bench.md says how the settings were chosen.
    pub overload_settings: &'static [&'static str],
    python: &'static str,
    /// PyPI packages, in the versions that the settings are for.
    packages: &'static str,
    /// Commands that start the router and print the version. The programs are in the environment.
    launch: &'static [&'static str],
    version: &'static [&'static str],
    /// The name that the program prints before the version.
    calls_itself: &'static str,
    /// The option that names the number of an engine's ranks, if the router can choose among vLLM's ranks.
    ranks_option: Option<&'static str>,
}

/// All routers.
pub const OTHER_ROUTERS: [&OtherRouter; 4] = [
    &OtherRouter {
        name: "sglang-router",
        // By default, a request follows a match of 30 % of the prompt until that engine has 64 requests more than
        // others.
        settings: &[
            "cache_aware",
            "cache_aware:balance-abs-threshold=8",
            "cache_aware:cache-threshold=0.7:balance-abs-threshold=16",
            "power_of_two",
        ],
        // These settings omit the router's queue, which limits concurrency and served fewer requests.
        overload_settings: &[
            "cache_aware:cache-threshold=0.7:balance-abs-threshold=16",
            "manual:assignment-mode=min_group",
            "cache_aware",
        ],
        python: "python3",
        packages: "sglang-router==0.3.2",
        launch: &["sglang-router", "launch"],
        version: &["sglang-router", "--version"],
        calls_itself: "sgl-model-gateway",
        ranks_option: None,
    },
    &OtherRouter {
        name: "smg",
        settings: &[
            "cache_aware",
            "cache_aware:balance-abs-threshold=2",
            "cache_aware:cache-threshold=0.7",
            "least_load",
        ],
        // These settings omit the router's queue, which limits concurrency and served fewer requests.
        overload_settings: &[
            "cache_aware:cache-threshold=0.7:disable-worker-overload-protection",
            "cache_aware:sticky-sessions",
            "cache_aware",
        ],
        python: "python3",
        packages: "smg==1.13.0",
        launch: &["smg", "launch"],
        version: &["smg", "--version"],
        calls_itself: "smg",
        ranks_option: None,
    },
    &OtherRouter {
        name: VLLM_ROUTER,
        settings: &[
            "cache_aware",
            KV_AWARE,
            "cache_aware:cache-threshold=0.7:balance-abs-threshold=16",
            "power_of_two",
        ],
        overload_settings: &[
            "program:binding_strategy=least_program_count:low_watermark_ratio=0.7:stats_window_size=20:\
             enable_batch_gain_admission=false",
            "sticky_least_loaded",
            program_scheduling::POLICY,
        ],
        python: "python3",
        packages: "vllm-router==0.2.0",
        launch: &["vllm-router"],
        // The program has no --version.
        version: &[
            "python",
            "-c",
            "import vllm_router as r; print('vllm-router', r.__version__)",
        ],
        calls_itself: "vllm-router",
        ranks_option: Some("--intra-node-data-parallel-size"),
    },
    DYNAMO,
];

/// Dynamo's frontend, which needs engines with KV events.
pub const DYNAMO: &OtherRouter = &OtherRouter {
    name: "dynamo",
    settings: &[
        "kv",
        "kv:router-prefill-load-scale=4",
        "kv:router-prefill-load-scale=16:router-kv-overlap-score-credit=2",
        "kv:no-router-track-active-blocks",
    ],
    overload_settings: &[
        "kv:router-queue-threshold=0:router-queue-policy=wspt:no-router-track-active-blocks",
        "kv:router-queue-threshold=0:router-queue-policy=wspt:router-session-affinity-ttl-secs=60",
        "kv:router-session-affinity-ttl-secs=60",
    ],
    python: "python3.10",
    packages: "ai-dynamo==1.6.1 aiohttp",
    launch: &["python"],
    version: &["python", "-m", "dynamo.frontend", "--version"],
    calls_itself: "Dynamo",
    ranks_option: Some("--ranks"),
};

const VLLM_ROUTER: &str = "vllm-router";
/// The policy of vLLM's router that follows KV events.
const KV_AWARE: &str = "kv_aware";
/// The setting with which that policy follows real vLLM. The router finds the event sockets itself, and busy engines need
/// more than the default second to return a prompt's token ids.
const KV_AWARE_FOR_VLLM: &str = "kv_aware:kv-aware-completion-history:prefix-preparation-timeout-ms=2000";
/// What that policy needs of the engines, by the router's docs/load_balancing/kv_aware.md.
pub const EVENTS_REMEDY: &str = "start each vLLM with VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES=0, --enable-scale-out, \
     --prefix-caching-hash-algo sha256_cbor, and a \"topic\" of its own in --kv-events-config. The router also needs a CPU to \
     spare. For other engines, use --compare vllm-router/cache_aware";
/// The settings for the P/D mode of vLLM's router.
const DISAGGREGATED_SETTINGS: &[&str] = &[
    "cache_aware:cache-threshold=0.7:balance-abs-threshold=16:decode-policy=power_of_two",
    "kv_aware:decode-policy=power_of_two",
    "sticky_least_loaded",
];

/// How a cache-aware policy learns what the engines have cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheView {
    /// From their KV events.
    Events,
    /// From the requests that it has sent them.
    Requests,
}

impl CacheView {
    /// The view of another router with this setting; `None` if its policy isn't cache-aware.
    pub fn of(setting: &str) -> Option<Self> {
        match setting.split(':').next() {
            Some(KV_AWARE) => Some(Self::Events),
            Some("cache_aware") => Some(Self::Requests),
            Some(_) | None => None,
        }
    }
}

/// A router that was found in its environment.
#[derive(Clone, Debug)]
pub struct Installed {
    /// The router's description.
    pub router: &'static OtherRouter,
    /// Name and version, as reported by the program.
    pub version: String,
    bin: PathBuf,
}

impl OtherRouter {
    /// Finds the router in the environment `dir/NAME`, or else in the environment `dir`, and checks the program's
    /// identity: the package `sglang-router` also installs a script named `smg`.
    pub fn find(&'static self, dir: &Path) -> anyhow::Result<Installed> {
        let (name, own) = (self.name, dir.join(self.name));
        let (python, venv, packages) = (self.python, own.display(), self.packages);
        let remedy = format!("install it with: {python} -m venv {venv} && {venv}/bin/pip install {packages}");
        let mut places = [own.join("bin"), dir.join("bin")].into_iter();
        let bin = places.find(|bin| bin.join(self.launch[0]).exists());
        let bin = bin.with_context(|| format!("{name} is missing; {remedy}"))?;
        let version = match version::reported(&bin.join(self.version[0]), &self.version[1..]) {
            Ok(version) if version.starts_with(self.calls_itself) => version,
            Ok(version) => bail!("{name} in {} is another program, {version}; {remedy}", bin.display()),
            Err(error) => {
                output::note(format!("warning: {name} reports no version ({error:#}); {remedy}"));
                "unknown version".to_owned()
            }
        };
        Ok(Installed {
            router: self,
            version,
            bin,
        })
    }

    /// The settings that a measurement of capacity tries.
    pub fn capacity_settings(&self, is_disaggregated: bool) -> &'static [&'static str] {
        if is_disaggregated {
            DISAGGREGATED_SETTINGS
        } else {
            self.overload_settings
        }
    }

    /// The one setting that is played on running engines, where each run costs GPU time.
    pub fn proof_setting(&self) -> &'static [&'static str] {
        match self.name {
            VLLM_ROUTER => &[KV_AWARE_FOR_VLLM],
            _ => &self.overload_settings[..1],
        }
    }

    /// Fails if the router needs more of engines than their URLs, with this `setting` or with its usual one.
    pub fn check_for_running_engines(&self, setting: Option<&str>) -> anyhow::Result<()> {
        let policy = setting.and_then(|setting| setting.split(':').next());
        if self == DYNAMO || policy == Some(program_scheduling::POLICY) {
            bail!(
                "Dynamo and {VLLM_ROUTER}/{} aren't set up for --engine; compare with {VLLM_ROUTER}, sglang-router or smg",
                program_scheduling::POLICY
            );
        }
        Ok(())
    }

    /// The arguments that name the engines and their roles.
    fn workers<'a>(&self, engines: &'a [String], prefill: usize) -> anyhow::Result<Vec<&'a str>> {
        let urls = engines.iter().map(String::as_str);
        if prefill == 0 {
            return Ok(std::iter::once("--worker-urls").chain(urls).collect());
        }
        if self.name != VLLM_ROUTER {
            bail!("{} isn't set up for --prefill; compare with {VLLM_ROUTER}", self.name);
        }
        let roles = urls
            .enumerate()
            .flat_map(|(at, url)| [if at < prefill { "--prefill" } else { "--decode" }, url]);
        Ok(std::iter::once("--vllm-pd-disaggregation").chain(roles).collect())
    }

    /// The argument that makes the router choose among each engine's `ranks` ranks; `None` for one rank.
    fn by_rank(&self, ranks: u32) -> anyhow::Result<Option<String>> {
        match self.ranks_option {
            _ if ranks == 1 => Ok(None),
            Some(option) => Ok(Some(format!("{option}={ranks}"))),
            None => bail!(
                "{} isn't set up to choose a rank; compare groups with dynamo or vllm-router",
                self.name
            ),
        }
    }
}

impl Installed {
    /// Starts the router with a `setting` in front of `engines`, of which the first `prefill` only prefill. `model` is the
    /// engines' configuration, if they publish KV events.
    pub async fn start(
        &self,
        setting: &str,
        engines: &[String],
        prefill: usize,
        model: Option<&ModelConfig>,
    ) -> anyhow::Result<RouterProcess> {
        let workers = self.router.workers(engines, prefill)?;
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        let mut options = setting.split(':');
        let policy = options.next().unwrap_or_default();
        let mut command = self.command();
        let by_rank = self.router.by_rank(model.map_or(1, |model| model.timing.ranks))?;
        let model = model.with_context(|| format!("{policy} needs engines with KV events; use `cairn bench live`"));
        if self.router == DYNAMO {
            command.args(dynamo::prepare(dir.path(), policy, model?)?);
        } else {
            listen_on_loopback(&mut command)?;
            if policy == program_scheduling::POLICY {
                command.args(program_scheduling::arguments(model?, &mut options));
            } else if policy == KV_AWARE {
                command.args(["--policy", policy]);
                command.args(event_options(engines, prefill, model?).await?);
            } else {
                command.args(["--policy", policy]);
            }
        }
        command.args(by_rank).args(options.map(|option| format!("--{option}")));
        command.args(workers);
        RouterProcess::start(self.router.name, command, dir).await
    }

    /// Starts the router in front of engines that the user has started. `serves` waits until its URL serves requests.
    pub async fn start_in_front_of(
        &self,
        engines: &[String],
        setting: &str,
        serves: impl AsyncFnOnce(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<RouterProcess> {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        let mut command = self.command();
        listen_on_loopback(&mut command)?;
        let is_bare = self.router.name == VLLM_ROUTER && setting == KV_AWARE;
        let mut options = if is_bare { KV_AWARE_FOR_VLLM } else { setting }.split(':');
        command.args(["--policy", options.next().unwrap_or_default()]);
        command.args(options.map(|option| format!("--{option}")));
        command.args(self.router.workers(engines, 0)?);
        RouterProcess::start_until(self.router.name, command, dir, serves).await
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.bin.join(self.router.launch[0]));
        command.args(&self.router.launch[1..]).env("HF_HUB_OFFLINE", "1");
        command
    }
}

/// Adds the options that all routers but Dynamo share.
fn listen_on_loopback(command: &mut Command) -> anyhow::Result<()> {
    command.args(["--host", "127.0.0.1", "--log-level", "error"]);
    command.args(["--prometheus-host", "127.0.0.1"]);
    command.args(["--prometheus-port", &free_port()?.to_string()]);
    Ok(())
}

/// The options that name the engines' event sockets to vLLM's router.
async fn event_options(engines: &[String], prefill: usize, model: &ModelConfig) -> anyhow::Result<Vec<String>> {
    let mut options = Vec::new();
    let (engines, kinds): (_, &[_]) = if prefill == 0 {
        options.push(format!("--kv-event-model={MODEL}"));
        options.push(format!("--kv-event-block-size={}", model.block_size));
        (
            engines,
            &[
                ("--kv-event-source", "endpoint"),
                ("--kv-event-replay-source", "replay_endpoint"),
            ],
        )
    } else if model.block_size == 16 {
        (&engines[..prefill], &[("--pd-kv-events", "endpoint")])
    } else {
        bail!("with --prefill, {KV_AWARE} reads only blocks of 16 tokens; leave --block-size out");
    };
    for engine in engines {
        let sources = get_json(&format!("{engine}/kv_event_sources")).await?;
        for &(option, field) in kinds {
            let sockets = (0..model.timing.ranks).map(|rank| sources[rank.to_string()][field].as_str());
            let sockets: Option<Vec<&str>> = sockets.collect();
            let sockets = sockets.with_context(|| format!("{engine} lists no {field} for its KV events"))?;
            // vLLM reports the wildcard listen address.
            options.push(format!(
                "{option}={engine}={}",
                sockets.join(",").replace('*', "127.0.0.1")
            ));
        }
    }
    Ok(options)
}
