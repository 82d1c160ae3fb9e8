//! `cairn bench live`: sends a trace to real router and engine processes.
//!
//! There is one measurement: `side_by_side` starts the processes, and `client` sends the `traffic` and logs each request. Three
//! reports read those logs:
//!
//! | report | option | question |
//! |---|---|---|
//! | `hits` | `--trace` | Does `cairn replay` predict the hit rate? |
//! | `compare` | `--compare` | How do other routers do on the same requests? |
//! | `capacity` | `--users`, `--slo-ttft` | How many requests meet the SLOs? |
//!
//! With `--engine`, `proof` uses the same client on engines that already run.

mod capacity;
mod client;
mod cluster;
mod compare;
mod cpu_use;
mod engines;
mod envoy;
mod hits;
pub mod load;
mod markdown;
mod outcome;
mod paced;
mod prompts;
mod proof;
mod ranks;
mod setting;
mod side_by_side;
mod targets;
pub mod text;
mod traffic;

use std::num::NonZeroUsize;
use std::sync::Arc;

use anyhow::bail;
use cairn_cli::{TraceOptions, open_trace, output};
use cairn_replay::trace::{TimeUnit, Trace};
use cairn_routing::PolicyConfig;
use clap::builder::ArgPredicate;
use clap::{ArgGroup, Args};

use self::engines::{EngineArgs, Engines};

/// Interval at which agents read engine load; the replay simulates the same interval.
const LOAD_INTERVAL_MS: u64 = 500;
/// Maximum number of live runs per policy.
const RUNS_MAX: u32 = 20;
/// Maximum number of engines; each is a process.
const ENGINES_MAX: i64 = 64;

/// Arguments of `cairn bench live`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("comparison").args(["compare", "engine_urls"]).multiple(true)))]
pub struct LiveBenchArgs {
    /// Request trace, with the same values as for `cairn replay`.
    #[arg(
        long,
        value_name = "FILE|synthetic:NAME",
        required_unless_present_any = ["compare", "engine_urls"],
        conflicts_with = "compare"
    )]
    trace: Option<String>,
    #[command(flatten)]
    compare: compare::CompareArgs,
    #[command(flatten)]
    capacity: capacity::CapacityArgs,
    #[command(flatten)]
    engine: EngineArgs,
    /// Routing policies to measure [default: kv,prefix,random; with --compare kv,round-robin; for capacity kv; with --engine
    /// kv,least-tokens]. For capacity, each may have options, as in kv:routers=2 or kv:no-queue:gate=28. With a gate, the client limits its
    /// open conversations to that number. With kv:envoy, requests go through the program envoy and the routers'
    /// endpoint pickers; with kv:envoy=metadata, in Istio's style. kv:target=MS:tpot=MS sets the TTFT and TPOT SLOs of
    /// the routers, as the default does with --slo-tpot. With kv:program=FILE, the routers run that build.
    #[arg(long, value_name = "A,B,...")]
    policies: Option<String>,
    /// Number of engines. A data-parallel (DP) group in --timing is one engine.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=ENGINES_MAX))]
    engines: u32,
    /// Number of Cairn's router processes; requests are sent to them in turn [default: 2; with --compare or for capacity 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    routers: Option<u32>,
    /// Cache size of each engine or rank, in KV tokens [default: that in --timing, or else 3000000; with --compare or for capacity 64000].
    #[arg(long, value_name = "TOKENS")]
    capacity_tokens: Option<u64>,
    /// Tokens per engine block; default: the trace's block size, limited to 16-128, and with --compare or for capacity 16.
    #[arg(long, value_name = "TOKENS")]
    block_size: Option<u32>,
    /// Speed of the trace and of the engines relative to real time. With --compare or for capacity, engines compute in real time, and outputs are as many times shorter.
    /// With --paced or --slo-tpot, the default is 1.
    #[arg(
        long,
        value_name = "X",
        default_value_t = 10.0,
        default_value_ifs([("paced", ArgPredicate::IsPresent, "1"), ("slo_tpot", ArgPredicate::IsPresent, "1")])
    )]
    speed: f64,
    /// Unit of the times of traces, as for `cairn replay`: d, s, ms, us or ns.
    #[arg(long, value_name = "UNIT")]
    time_unit: Option<TimeUnit>,
    /// Which column or JSON field of the traces holds what, as for `cairn replay`.
    #[arg(long, value_name = "MEANING=NAME")]
    field: Vec<cairn_replay::trace::NamedField>,
    /// Use only the first N requests of each trace [default: all; with --compare 1000, except for capacity].
    #[arg(long, value_name = "N")]
    requests: Option<NonZeroUsize>,
    /// Number of live runs per policy, each with new engines; the result is their mean, and with --compare or for capacity their median.
    /// With --engine, the runs share the engines, and their requests count together.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(RUNS_MAX)))]
    runs: u32,
    /// Fail if a request fails, or if a policy's live and replayed hit rates differ by more than this many percentage points.
    #[arg(long, value_name = "POINTS", conflicts_with_all = ["compare", "capacity"])]
    within: Option<f64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    proof: proof::ProofArgs,
}

impl LiveBenchArgs {
    /// Reads the first requests of a trace, and prints what was read.
    fn open(&self, source: &str, requests: Option<NonZeroUsize>, speed: f64) -> anyhow::Result<Trace> {
        let reading = TraceOptions {
            requests,
            time_unit: self.time_unit,
            fields: &self.field,
            ..TraceOptions::default()
        };
        let trace = open_trace(source, speed, &reading)?;
        output::note(trace.summary().to_string());
        Ok(trace)
    }
}

/// Runs the benchmark and prints the results.
pub fn run(args: &LiveBenchArgs) -> anyhow::Result<()> {
    if !args.speed.is_finite() || args.speed <= 0.0 {
        bail!("--speed is {}; use a number above 0", args.speed);
    }
    let engines = Engines::new(&args.engine)?;
    if args.proof.is_wanted()? {
        return proof::run(args, &engines);
    }
    if engines.prefill >= args.engines as usize {
        bail!("--prefill leaves no decode engine; raise --engines, which counts both roles");
    }
    match &args.trace {
        _ if args.capacity.is_wanted() => capacity::run(args, &Arc::new(engines)),
        Some(trace) => hits::run(args, engines, trace),
        None => compare::run(args, &Arc::new(engines)),
    }
}

fn policies(names: &str) -> anyhow::Result<Vec<PolicyConfig>> {
    let names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
    let policies: Vec<PolicyConfig> = names.map(PolicyConfig::by_name).collect::<Result<_, _>>()?;
    if policies.is_empty() {
        bail!("--policies is empty");
    }
    Ok(policies)
}
