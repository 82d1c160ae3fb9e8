//! `cairn bench live --compare`: sends the same requests at the same times through Cairn and through other routers, each in front
//! of its own engines with empty caches.

mod report;
mod workload;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::bail;

use cairn_cli::output;
use cairn_cli::progress::Progress;
use clap::Args;

use self::report::{LoadResults, Report};
use self::workload::Workload;
use super::LiveBenchArgs;
use super::client::Plan;
use super::cluster::Shape;
use super::engines::Engines;
use super::outcome::Outcome;
use super::setting::Setting;
use super::side_by_side::{self, FIRST_REQUEST_TOKENS, Session};
use super::targets::{self, Compared, Target};
use super::text::Words;

/// Default number of requests of each load.
const REQUESTS: usize = 1_000;

/// Arguments of `cairn bench live --compare`.
#[derive(Args, Debug)]
pub struct CompareArgs {
    /// Compare Cairn with these routers: sglang-router, smg, vllm-router or dynamo. Each runs with several
    /// settings, and the best one counts; with --engine, it runs with its best cache-aware one. Or name a policy and options of the router, as in smg/cache_aware:cache-threshold=0.5.
    #[arg(long, value_name = "ROUTER[/POLICY],...", value_delimiter = ',')]
    pub compare: Vec<Compared>,
    /// Traces to compare with: the same values as for --trace. With --engine, give one.
    #[arg(
        long,
        value_name = "TRACE,...",
        value_delimiter = ',',
        requires = "comparison",
        default_values = ["synthetic:system-prompts", "synthetic:unique"]
    )]
    pub load: Vec<String>,
    /// Directory with a Python virtual environment for each other router, such as DIR/smg.
    #[arg(
        long,
        value_name = "DIR",
        env = "CAIRN_PEERS_DIR",
        default_value = "target/peers-venv"
    )]
    pub compare_venv: PathBuf,
    /// Share of the time that engines need to compute prompts if every repeated prefix is cached. Prompts are lengthened or
    /// shortened to reach it.
    #[arg(
        long,
        value_name = "SHARE",
        default_value_t = 0.5,
        requires = "compare",
        conflicts_with = "capacity"
    )]
    utilization: f64,
    /// Measure one router after the other instead of all at the same time. Takes longer and needs fewer CPUs.
    #[arg(long)]
    pub one_by_one: bool,
}

/// Runs the comparison and prints the results.
pub fn run(args: &LiveBenchArgs, engines: &Arc<Engines>) -> anyhow::Result<()> {
    let compare = &args.compare;
    if !(0.01..=2.0).contains(&compare.utilization) {
        bail!("--utilization is {}; use 0.01 to 2", compare.utilization);
    }
    let policies = super::policies(args.policies.as_deref().unwrap_or("kv,round-robin"))?;
    let options = side_by_side::fleet(args, engines)?;
    let own = policies.iter().map(Setting::of).collect();
    let targets = targets::all(own, &compare.compare, |router| router.settings, &compare.compare_venv)?;
    let mut rounds = targets::rounds(&targets);
    let together = if compare.one_by_one { 1 } else { targets.len() };
    let requests = args.requests.or(NonZeroUsize::new(REQUESTS));
    let words = Words::embedded()?;
    let loads = compare
        .load
        .iter()
        .map(|source| args.open(source, requests, args.speed))
        .map(|trace| Ok(Workload::new(trace?, args.speed, &options, compare.utilization, &words)))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut results: Vec<LoadResults> = loads
        .iter()
        .map(|load| LoadResults::new(&load.facts, &targets))
        .collect();
    let session = Session::new()?;
    let requests: usize = loads.iter().map(|load| load.facts.requests).sum();
    let progress = Arc::new(Progress::new(
        "sending requests",
        (requests * targets.len() * args.runs as usize) as u64,
    ));
    'runs: for run in 0..args.runs as usize {
        // Another order in each run: the first router's requests arrive a little earlier than the others'.
        rounds.iter_mut().for_each(|round| round.rotate_left(run.min(1)));
        for (load, results) in loads.iter().zip(&mut results) {
            output::note(format!("{}: run {} of {}", load.facts.name, run + 1, args.runs));
            let shape = Shape::for_longest(load.longest.max(FIRST_REQUEST_TOKENS), &options, engines);
            for group in rounds.iter().flat_map(|round| round.chunks(together)) {
                let members: Vec<&Target<'_>> = group.iter().map(|at| &targets[*at]).collect();
                let plan = |_: &Target<'_>, routers, start| Plan::once(&load.traffic, routers, start, &progress);
                let Some((runs, cpu)) = session.measure(std::slice::from_ref(&shape), &members, plan)? else {
                    break 'runs;
                };
                let outcomes = runs.iter().map(|run| Outcome::of([&run.client]));
                results.add(group.iter().copied().zip(outcomes).collect(), cpu);
            }
        }
    }
    progress.clear();
    if session.interrupt.is_requested() {
        results.retain(LoadResults::is_comparable);
        if results.is_empty() {
            bail!("interrupted before the first comparison was complete");
        }
    }
    let report = Report::new(&options, args.engine.clone(), args.speed, args.runs, results);
    session.report(args, &report, |report| output::line(report.to_markdown()))
}
