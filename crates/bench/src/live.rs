//! `cairn bench live`: sends a trace to real router and engine processes, and compares the hit rates with `cairn replay`. With
//! `--compare`, it compares Cairn with other routers instead, and with `--users` or `--slo-ttft` it measures capacity.

mod capacity;
mod cluster;
mod compare;
mod cpu_use;
mod engines;
mod envoy;
pub mod load;
mod markdown;
mod paced;
mod prompts;
mod ranks;
mod setting;
mod side_by_side;
mod targets;
pub mod text;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::progress::Progress;
use cairn_cli::{TraceOptions, open_trace, output};
use cairn_fleet::engine_model::Micros;
use cairn_replay::trace::{TimeUnit, Trace};
use cairn_replay::{Latency, Options};
use cairn_routing::PolicyConfig;
use clap::Args;
use clap::builder::ArgPredicate;
use serde::Serialize;
use tokio::time::Instant;

use self::cluster::{Cluster, Front, Shape};
use self::engines::{EngineArgs, Engines};
use self::setting::Setting;

/// Interval at which agents read the load of their engines; the replay simulates the same one.
const LOAD_INTERVAL_MS: u64 = 500;
/// Seeds of the replay; its results are means over them.
const REPLAY_SEEDS: u64 = 5;
/// Maximum number of live runs per policy.
const RUNS_MAX: u32 = 20;
/// Maximum number of engines; each is a process.
const ENGINES_MAX: i64 = 64;
/// Default number of routers, and of KV tokens that an engine's cache holds, without `--compare`.
const ROUTERS: u32 = 2;
const CAPACITY_TOKENS: u64 = 3_000_000;

/// Arguments of `cairn bench live`.
#[derive(Args, Debug)]
pub struct LiveBenchArgs {
    /// Request trace, with the same values as for `cairn replay`.
    #[arg(
        long,
        value_name = "FILE|synthetic:NAME",
        required_unless_present = "compare",
        conflicts_with = "compare"
    )]
    trace: Option<String>,
    #[command(flatten)]
    compare: compare::CompareArgs,
    #[command(flatten)]
    capacity: capacity::CapacityArgs,
    #[command(flatten)]
    engine: EngineArgs,
    /// Routing policies to measure [default: kv,prefix,random; with --compare kv,round-robin; for capacity kv]. For capacity, each
    /// may have options, as in kv:routers=2 or kv:no-queue:gate=28. With a gate, the client limits its open conversations to that number.
    /// With kv:envoy, requests go through the program envoy and the routers' endpoint pickers; with kv:envoy=metadata, in Istio's style.
    /// kv:target=MS:tpot=MS sets the TTFT and TPOT SLOs of the routers, as the default does with --slo-tpot. With kv:program=FILE, they are another build.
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
        default_value_if("paced", ArgPredicate::IsPresent, "1"),
        default_value_if("slo_tpot", ArgPredicate::IsPresent, "1")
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
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(RUNS_MAX)))]
    runs: u32,
    /// Fail if a request fails, or if a policy's live and replayed hit rates differ by more than this many percentage points.
    #[arg(long, value_name = "POINTS", conflicts_with_all = ["compare", "capacity"])]
    within: Option<f64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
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

/// Results of one policy.
#[derive(Serialize)]
struct Row {
    policy: String,
    replayed_hit: f64,
    live_hit: f64,
    /// Live minus replayed hit rate, in percentage points.
    difference_points: f64,
    live_hits: Vec<f64>,
    replayed_ttft_ms: Latency,
    live_ttft_ms: Latency,
    /// Times per output token and of whole responses; `None` if no response has one.
    replayed_tpot_ms: Option<Latency>,
    live_tpot_ms: Option<Latency>,
    replayed_e2e_ms: Option<Latency>,
    live_e2e_ms: Option<Latency>,
    failed: u64,
    /// Longest delay between the time at which a request was due and its sending.
    behind_ms_max: f64,
}

#[derive(Serialize)]
struct Report {
    trace: String,
    requests: usize,
    speed: f64,
    engines: u32,
    #[serde(flatten)]
    engine: EngineArgs,
    routers: u32,
    oracle_hit: f64,
    policies: Vec<Row>,
}

/// Runs the benchmark and prints its results.
pub fn run(args: &LiveBenchArgs) -> anyhow::Result<()> {
    if !args.speed.is_finite() || args.speed <= 0.0 {
        bail!("--speed is {}; use a number above 0", args.speed);
    }
    let engines = Engines::new(&args.engine)?;
    if args.capacity.is_wanted() {
        return capacity::run(args, &Arc::new(engines));
    }
    let Some(trace) = &args.trace else {
        return compare::run(args, &Arc::new(engines));
    };
    let trace = args.open(trace, args.requests, args.speed)?;
    let policies = policies(args.policies.as_deref().unwrap_or("kv,prefix,random"))?;
    let options = options(args, &engines, &trace);
    options.validate()?;
    let shape = Shape::new(&trace, &options, &Arc::new(engines.faster(args.speed)));
    let runtime = runtime()?;
    let mut report = Report {
        trace: trace.name.clone(),
        requests: trace.rows.len(),
        speed: args.speed,
        engines: args.engines,
        engine: args.engine.clone(),
        routers: options.routers,
        oracle_hit: trace.oracle_hit(),
        policies: Vec::new(),
    };
    let interrupt = Interrupt::watch()?;
    let requests = trace.rows.len() * policies.len() * args.runs as usize;
    let progress = Progress::new("sending requests", requests as u64);
    for policy in &policies {
        match runtime.block_on(interrupt.or(measure(args, &trace, &options, &shape, policy, &progress))) {
            Some(row) => report.policies.push(row?),
            None => break,
        }
    }
    progress.clear();
    if args.json {
        crate::version::print_json(&report)?;
    } else {
        crate::version::print()?;
        print(&report);
    }
    interrupt.check()?;
    args.within.map_or(Ok(()), |within| check(&report, within))
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

fn policies(names: &str) -> anyhow::Result<Vec<PolicyConfig>> {
    let names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
    let policies: Vec<PolicyConfig> = names.map(PolicyConfig::by_name).collect::<Result<_, _>>()?;
    if policies.is_empty() {
        bail!("--policies is empty");
    }
    Ok(policies)
}

/// Options of the replay. The trace is sped up already, so engines that are `speed` times as fast have costs that are lower by
/// the same factor.
fn options(args: &LiveBenchArgs, engines: &Engines, trace: &Trace) -> Options {
    let options = Options {
        engines: args.engines,
        routers: args.routers.unwrap_or(ROUTERS),
        capacity_tokens: CAPACITY_TOKENS,
        block_size: args.block_size.unwrap_or(0),
        load_period: Micros(LOAD_INTERVAL_MS * 1_000),
        ..Options::default()
    };
    let options = engines.options(args.capacity_tokens, options).for_trace(trace);
    Options {
        timing: Some(options.default_timing().faster(args.speed)),
        ..options
    }
}

async fn measure(
    args: &LiveBenchArgs,
    trace: &Trace,
    options: &Options,
    shape: &Shape,
    policy: &PolicyConfig,
    progress: &Progress,
) -> anyhow::Result<Row> {
    let mut live = load::Outcome::default();
    let mut live_hits = Vec::new();
    for number in 1..=args.runs {
        output::note(format!("{}: run {number} of {}", policy.name(), args.runs));
        let cluster = Cluster::start(shape, &Front::Cairn(Setting::of(policy))).await?;
        let requests = trace.rows.iter().enumerate().map(|(index, row)| {
            let body = Bytes::from(prompts::body(trace, index, policy));
            (Duration::from_micros(row.at.0), body)
        });
        let outcome = load::run(requests, &cluster.routers, "/v1/completions", Instant::now(), progress).await;
        cluster.stop().await;
        let outcome = outcome?;
        live_hits.push(outcome.hit());
        live.merge(outcome);
    }
    let mut replayed = Vec::new();
    for seed in 1..=REPLAY_SEEDS {
        replayed.push(cairn_replay::run(trace, policy, seed, options, &mut |_| {})?);
        // Lets an interruption end this between two simulations.
        tokio::task::yield_now().await;
    }
    let replayed_hit = replayed.iter().map(|run| run.hit).sum::<f64>() / replayed.len() as f64;
    let live_hit = live_hits.iter().sum::<f64>() / live_hits.len() as f64;
    Ok(Row {
        policy: policy.name().to_owned(),
        replayed_hit,
        live_hit,
        difference_points: (live_hit - replayed_hit) * 100.0,
        live_hits,
        replayed_ttft_ms: Latency::mean_of(replayed.iter().map(|run| run.ttft_ms)).unwrap_or_default(),
        live_ttft_ms: Latency::of(live.first_token_ms),
        replayed_tpot_ms: Latency::mean_of(replayed.iter().filter_map(|run| run.tpot_ms)),
        live_tpot_ms: Latency::of_any(live.tpot_ms),
        replayed_e2e_ms: Latency::mean_of(replayed.iter().map(|run| run.e2e_ms)),
        live_e2e_ms: Latency::of_any(live.e2e_ms),
        failed: live.failed,
        behind_ms_max: live.behind_ms_max,
    })
}

fn print(report: &Report) {
    output::line(format!(
        "{}: {} requests at {} times the recorded rate, {} {}, {} routers; at most {:.1} % of the prompt tokens can be cached",
        report.trace,
        report.requests,
        report.speed,
        report.engines,
        report.engine.label(),
        report.routers,
        report.oracle_hit * 100.0
    ));
    let head = [
        "policy",
        "replayed hits %",
        "live hits %",
        "difference",
        "replayed p50 ms",
        "live p50 ms",
        "failed",
        "max delay ms",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for row in &report.policies {
        rows.push(vec![
            row.policy.clone(),
            format!("{:.2}", row.replayed_hit * 100.0),
            format!("{:.2}", row.live_hit * 100.0),
            format!("{:+.2}", row.difference_points),
            format!("{:.0}", row.replayed_ttft_ms.p50),
            format!("{:.0}", row.live_ttft_ms.p50),
            row.failed.to_string(),
            format!("{:.0}", row.behind_ms_max),
        ]);
    }
    output::table(&rows);
    output::line("\nTimes per output token and of whole responses, as p50 / p90 in ms:");
    let head = [
        "policy",
        "replayed per token",
        "live per token",
        "replayed response",
        "live response",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for row in &report.policies {
        let times = [
            row.replayed_tpot_ms,
            row.live_tpot_ms,
            row.replayed_e2e_ms,
            row.live_e2e_ms,
        ];
        let cells = times.map(|ms| ms.map_or_else(|| "-".to_owned(), |ms| format!("{:.1} / {:.1}", ms.p50, ms.p90)));
        rows.push(std::iter::once(row.policy.clone()).chain(cells).collect());
    }
    output::table(&rows);
}

fn check(report: &Report, within: f64) -> anyhow::Result<()> {
    for row in &report.policies {
        if row.failed > 0 {
            bail!("{}: {} requests failed", row.policy, row.failed);
        }
        if row.difference_points.abs() > within {
            bail!(
                "{}: the live hit rate of {:.2} % and the replayed one of {:.2} % differ by more than {within} points",
                row.policy,
                row.live_hit * 100.0,
                row.replayed_hit * 100.0
            );
        }
    }
    Ok(())
}
