//! `cairn bench live --compare`: sends the same requests at the same times through Cairn and through other routers, each in front
//! of its own simulated engines with empty caches.

mod cpu_use;
mod report;
mod targets;
mod text;
mod workload;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_replay::Options;
use cairn_replay::engine_model::Timing;
use clap::Args;
use futures::future::join_all;
use tokio::time::Instant;

use self::cpu_use::CpuUse;
use self::report::{LoadResults, Report};
use self::targets::{Compared, Target};
use self::text::Words;
use self::workload::Workload;
use super::cluster::{Cluster, Shape};
use super::{LiveBenchArgs, load};
use crate::other_routers::{DYNAMO, dynamo};

/// Default number of requests of each load.
const REQUESTS: usize = 1_000;
/// Default cache size of each engine in KV tokens. A run has the traffic of ten minutes in one, so caches are a tenth of those of
/// large models on GPUs.
const CAPACITY_TOKENS: u64 = 64_000;
/// Tokens per engine block, the default of vLLM.
const BLOCK_SIZE: u32 = 16;
/// Engines accept at least this length, for the request that shows whether a router serves.
const FIRST_REQUEST_TOKENS: u32 = 2_200;
/// Time between the last router's start and the first request. Some routers serve before they know all engines.
const SETTLE: Duration = Duration::from_secs(2);
/// Delay of each router's requests after those of the router before it, so that equal requests don't wait for the same CPU.
const STAGGER: Duration = Duration::from_millis(5);

/// Arguments of `cairn bench live --compare`.
#[derive(Args, Debug)]
pub struct CompareArgs {
    /// Compare Cairn with these routers: sglang-router, smg, vllm-router or dynamo. Each runs with its default and three other
    /// settings, and the best one counts. Or name a policy and options of the router, as in smg/cache_aware:cache-threshold=0.5.
    #[arg(long, value_name = "ROUTER[/POLICY],...", value_delimiter = ',')]
    compare: Vec<Compared>,
    /// Traces to compare with: the same values as for --trace.
    #[arg(
        long,
        value_name = "TRACE,...",
        value_delimiter = ',',
        requires = "compare",
        default_values = ["synthetic:system-prompts", "synthetic:unique"]
    )]
    load: Vec<String>,
    /// Directory with a Python virtual environment for each other router, such as DIR/smg.
    #[arg(
        long,
        value_name = "DIR",
        env = "CAIRN_PEERS_DIR",
        default_value = "target/peers-venv"
    )]
    compare_venv: PathBuf,
    /// Share of the time that engines need to compute prompts if every repeated prefix is cached. Prompts are lengthened or
    /// shortened to reach it.
    #[arg(long, value_name = "SHARE", default_value_t = 0.5, requires = "compare")]
    utilization: f64,
    /// Measure one router after the other instead of all at the same time. It takes longer and needs fewer CPUs.
    #[arg(long, requires = "compare")]
    one_by_one: bool,
}

/// Engines that compute 5,000 prompt tokens per second, such as those of a large model on few GPUs.
fn timing() -> Timing {
    Timing {
        step_base_s: 0.012,
        prefill_token_s: 2e-4,
        prefill_pair_s: 2e-9,
        ..Timing::llama_8b_h100()
    }
}

/// Runs the comparison and prints its results.
pub fn run(args: &LiveBenchArgs) -> anyhow::Result<()> {
    let compare = &args.compare;
    if !(0.01..=2.0).contains(&compare.utilization) {
        bail!("--utilization is {}; use 0.01 to 2", compare.utilization);
    }
    let policies = super::policies(args.policies.as_deref().unwrap_or("kv,round-robin"))?;
    let options = Options {
        engines: args.engines,
        routers: args.routers.unwrap_or(1),
        capacity_tokens: args.capacity_tokens.unwrap_or(CAPACITY_TOKENS),
        block_size: args.block_size.unwrap_or(BLOCK_SIZE),
        timing: Some(timing()),
        ..Options::default()
    };
    options.validate()?;
    if compare.compare.iter().any(|other| other.router == DYNAMO) {
        dynamo::leave_network()?;
    }
    let targets = targets::all(&policies, &compare.compare, &compare.compare_venv)?;
    let mut rounds = targets::rounds(&targets);
    let together = if compare.one_by_one { 1 } else { targets.len() };
    let requests = args.requests.or(NonZeroUsize::new(REQUESTS));
    let words = Words::embedded()?;
    let loads = compare
        .load
        .iter()
        .map(|source| args.open(source, requests))
        .map(|trace| Ok(Workload::new(trace?, args.speed, &options, compare.utilization, &words)))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut results: Vec<LoadResults> = loads
        .iter()
        .map(|load| LoadResults::new(&load.facts, &targets))
        .collect();
    let runtime = super::runtime()?;
    let interrupt = Interrupt::watch()?;
    let requests: usize = loads.iter().map(|load| load.requests.len()).sum();
    let progress = Arc::new(Progress::new(
        "sending requests",
        (requests * targets.len() * args.runs as usize) as u64,
    ));
    'runs: for run in 0..args.runs as usize {
        // Another order in each run: the first router's requests arrive a little earlier than the others'.
        rounds.iter_mut().for_each(|round| round.rotate_left(run.min(1)));
        for (load, results) in loads.iter().zip(&mut results) {
            output::note(format!("{}: run {} of {}", load.facts.name, run + 1, args.runs));
            let shape = Shape::for_longest(load.longest.max(FIRST_REQUEST_TOKENS), &options);
            for group in rounds.iter().flat_map(|round| round.chunks(together)) {
                let members: Vec<(usize, &Target<'_>)> = group.iter().map(|at| (*at, &targets[*at])).collect();
                match runtime.block_on(interrupt.or(measure(&shape, load, &members, &progress))) {
                    Some(measured) => {
                        let (outcomes, cpu) = measured?;
                        results.add(outcomes, cpu);
                    }
                    None => break 'runs,
                }
            }
        }
    }
    progress.clear();
    if interrupt.is_requested() {
        results.retain(LoadResults::is_comparable);
        if results.is_empty() {
            bail!("interrupted before the first comparison was complete");
        }
    }
    let report = Report::new(&options, args.speed, args.runs, results);
    if args.json {
        crate::version::print_json(&report)?;
    } else {
        crate::version::print()?;
        output::line(report.to_markdown());
    }
    interrupt.check()
}

/// Sends the load through all `targets` at the same time. Returns the results by the targets' numbers.
async fn measure(
    shape: &Shape,
    load: &Workload,
    targets: &[(usize, &Target<'_>)],
    progress: &Arc<Progress>,
) -> anyhow::Result<(Vec<(usize, load::Outcome)>, CpuUse)> {
    let mut clusters = Vec::new();
    for (_, target) in targets {
        let cluster = Cluster::start(shape, &target.front)
            .await
            .with_context(|| format!("cannot start {}", target.name))?;
        clusters.push(cluster);
    }
    let start = Instant::now() + SETTLE;
    let clients = clusters.iter().zip(0u32..).map(|(cluster, position)| {
        let (requests, routers) = (Arc::clone(&load.requests), cluster.routers.clone());
        let (start, progress) = (start + STAGGER * position, Arc::clone(progress));
        tokio::spawn(async move {
            let path = "/v1/chat/completions";
            load::run(requests.iter().cloned(), &routers, path, start, &progress).await
        })
    });
    let clients: Vec<_> = clients.collect();
    tokio::time::sleep_until(start).await;
    let (finished, cpu) = cpu_use::during(join_all(clients)).await?;
    join_all(clusters.into_iter().map(Cluster::stop)).await;
    let mut outcomes = Vec::new();
    for ((number, _), outcome) in targets.iter().zip(finished) {
        outcomes.push((*number, outcome.context("a client panicked")??));
    }
    Ok((outcomes, cpu))
}
