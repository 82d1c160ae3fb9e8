//! `cairn up`: a whole cluster on this machine, with one process per role instance.

mod agents;
mod applied_file;
mod data_lock;
mod hints;
mod load;
mod monitoring;
mod peer_fetch;
mod plan;
mod report;
mod router_settings;
mod secret_copy;
mod supervise;
#[cfg(test)]
mod tests;
mod tier;
mod tokens;

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, ensure};
use cairn_index::LockstepSetting;
use clap::Args;

/// The engines of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EngineSource {
    /// Number of simulated engines to start.
    Simulated(u32),
    /// Base URLs of engines that run already.
    Urls(Vec<String>),
}

/// Arguments of `cairn up`.
#[derive(Args, Clone, Debug)]
pub struct UpArgs {
    /// Number of simulated engines, as `sim:N`. With --load, the default is sim:6.
    #[arg(long, value_name = "sim:N", default_value = "sim:4", value_parser = parse_simulated, conflicts_with = "engine")]
    #[arg(default_value_if("load", "true", "sim:6"))]
    engines: u32,
    /// Send steady chat traffic to the simulated engines until the cluster stops, and give the routers SLOs for it. Prints the
    /// `cairn trial` to try.
    #[arg(long, conflicts_with = "sim_speed")]
    load: bool,
    /// Base URL of a running engine (vLLM or SGLang), such as http://gpu-3:8000; repeat for more. Replaces --engines.
    #[arg(long, value_name = "URL")]
    engine: Vec<String>,
    /// Whether the ranks of each running engine are a data-parallel (DP) group, as in a mixture of experts (MoE): true, false, auto, or the name of a group
    /// that has several API servers. Give it once for all, or once for each --engine in their order [default: auto].
    #[arg(long, value_name = "VALUE", requires = "engine")]
    lockstep: Vec<LockstepSetting>,
    /// Role of the engines, for prefill/decode (P/D) disaggregation. Give it once for each engine, in their order [default: auto, the role that an engine reports].
    #[arg(long, value_name = "ROLE", value_parser = ["auto", "both", "prefill", "decode"])]
    role: Vec<String>,
    /// Size in GiB of a directory in which all engines keep KV blocks. Simulated engines then show a hit from it. Running engines need
    /// the flags in docs/tiering.md, and --revision.
    #[arg(long, value_name = "GIB", value_parser = tier::parse_gib)]
    tier_gib: Option<f64>,
    /// Path of that directory [default: /dev/shm/cairn-tier; for simulated engines, in --data].
    #[arg(long, value_name = "DIR", requires = "tier_gib")]
    tier_dir: Option<PathBuf>,
    /// Name of the engines' weights, which a store or a tier needs. Change it with the weights. In a tier, engines write to POOL/NAME.
    #[arg(long, value_name = "NAME", value_parser = parse_revision)]
    revision: Option<String>,
    /// Let running vLLM engines fetch cached blocks from each other's CPU memory. Prints the flag that each engine needs.
    #[arg(long, requires = "engine")]
    peer_fetch: bool,
    /// Port of an engine's `p2p` tier. Give it once for each engine, in their order [default: 5710, and 100 more for each further engine of a host].
    #[arg(long, value_name = "PORT", requires = "peer_fetch", value_parser = clap::value_parser!(u16).range(1..))]
    peer_port: Vec<u16>,
    /// URL of a store that the engines use through LMCache, such as redis://store:6379; repeat for more. Routers then know its chunks.
    #[arg(long, value_name = "URL", value_parser = parse_store)]
    store: Vec<String>,
    /// File with the API key of the running engines (their --api-key).
    #[arg(long, value_name = "FILE", requires = "engine")]
    engine_api_key_file: Option<PathBuf>,
    /// Directory with the model's tokenizer.json, if Cairn doesn't find it by itself.
    #[arg(long, value_name = "DIR")]
    tokenizer: Option<PathBuf>,
    /// Number of index nodes: 1, 3 or 5.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = parse_index_nodes)]
    index_nodes: u32,
    /// Number of routers.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=16))]
    routers: u32,
    /// Port P of the first router. Further routers use the ports after it, all other roles ports from P+20 on. 0: any
    /// free ports.
    #[arg(long, value_name = "P", default_value_t = 8080)]
    port: u16,
    /// Directory for state and logs; by default a temporary one, deleted on exit unless something failed.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[arg(long, default_value = "kv", help = policy_help(), value_parser = parse_policy)]
    policy: String,
    /// Base URL of the router that serves the engines today. Cairn passes all requests through to it, and only measures them,
    /// until `cairn policy` or `cairn trial` changes that.
    #[arg(long, value_name = "URL", requires = "engine", conflicts_with = "policy")]
    #[arg(value_parser = |url: &str| cairn_cli::http::base_url("--pass-through", url))]
    pass_through: Option<String>,
    /// File with further settings of the routers, such as their SLOs. The file overrides the options. Paths in it must
    /// be absolute. Agents get the keys of each `[[engine]]` too.
    #[arg(long, value_name = "FILE")]
    router_config: Option<PathBuf>,
    /// File with tenants, pools and queue, as for `cairn apply`. The routers then follow the cluster, and have only this file's SLOs.
    /// Prints the `cairn apply` with which to try a change.
    #[arg(long, value_name = "FILE")]
    apply: Option<PathBuf>,
    /// Admit this tenant's keys although an earlier run with the same --data has revoked them; repeat for more.
    #[arg(long, value_name = "TENANT", requires = "apply")]
    readmit: Vec<String>,
    /// OTLP endpoint for traces, such as http://127.0.0.1:4317 (Jaeger); empty: that of OTEL_EXPORTER_OTLP_ENDPOINT, if set.
    #[arg(long, value_name = "URL", default_value = "")]
    otlp: String,
    /// Write an access log line for each request into the logs of the routers.
    #[arg(long)]
    access_log: bool,
    /// Speed of the simulated engines relative to a GPU; 0: no delay at all.
    #[arg(long, value_name = "X", default_value_t = 1.0)]
    sim_speed: f64,
    /// Print the ready message as one line of JSON.
    #[arg(long)]
    json: bool,
}

impl UpArgs {
    fn engine_source(&self) -> EngineSource {
        if self.engine.is_empty() {
            EngineSource::Simulated(self.engines)
        } else {
            EngineSource::Urls(self.engine.clone())
        }
    }
}

fn policy_help() -> String {
    format!(
        "Default routing policy: {}",
        cairn_routing::PolicyConfig::NAMES.join(", ")
    )
}

fn parse_policy(text: &str) -> Result<String, cairn_routing::PolicyError> {
    cairn_routing::PolicyConfig::by_name(text).map(|policy| policy.name().to_owned())
}

fn parse_simulated(text: &str) -> Result<u32, String> {
    let count = text
        .strip_prefix("sim:")
        .and_then(|n| u32::from_str(n).ok())
        .filter(|n| (1..=64).contains(n));
    count.ok_or_else(|| format!("`{text}` is not sim:N with N from 1 to 64; for running engines use --engine URL"))
}

fn parse_revision(text: &str) -> Result<String, &'static str> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let is_name = is_plain && text.starts_with(|c: char| c.is_ascii_alphanumeric());
    is_name
        .then(|| text.to_owned())
        .ok_or("use a name such as v1, of letters, digits, `-`, `_` and `.`")
}

fn parse_store(text: &str) -> Result<String, &'static str> {
    let is_store = text.starts_with("redis://") || text.starts_with("rediss://");
    is_store
        .then(|| text.to_owned())
        .ok_or("use a URL such as redis://store:6379")
}

fn parse_index_nodes(text: &str) -> Result<u32, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("use 1 (no fault tolerance), 3 or 5; a majority of the nodes must be up".into()),
    }
}

/// Starts the cluster, supervises the processes until a shutdown request, and stops the cluster.
pub fn run(args: UpArgs) -> anyhow::Result<()> {
    ensure!(
        !args.load || args.engine.is_empty(),
        "--load is only for simulated engines, because it would slow down the users of yours. Leave it out; to load your engines on \
         purpose, then run `cairn bench chat --url ROUTER --rate N --duration TIME`"
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(async {
        let plan = plan::Plan::new(&args)?;
        let json = args.json;
        supervise::run(plan, json).await
    })
}
