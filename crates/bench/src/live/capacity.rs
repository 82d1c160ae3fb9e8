//! `cairn bench live --users` and `--slo-ttft`: how many requests each router serves within a target for the first token.

mod chart;
mod client;
mod measurement;
mod report;
mod results;
mod traffic;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use cairn_cli::interrupt::Interrupt;
use cairn_cli::{output, time};
use cairn_replay::Options;
use cairn_replay::engine_model::Micros;
use clap::{ArgGroup, Args, value_parser};

use self::client::Plan;
use self::measurement::{Conditions, Measurement};
use self::report::Report;
use self::results::Results;
use self::traffic::Traffic;
use super::LiveBenchArgs;
use super::cluster::{Front, Shape};
use super::engines::Engines;
use super::side_by_side::{self, FIRST_REQUEST_TOKENS};
use super::targets::{self, Target};

/// Default of `--slo-ttft`.
const SLO_TTFT: Micros = Micros(2_000_000);
/// Most users; each has a connection.
const USERS_MAX: i64 = 10_000;

/// Arguments of `cairn bench live` for capacity.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("capacity").args(["users", "slo_ttft"]).multiple(true)))]
pub struct CapacityArgs {
    /// Measure capacity: let so many users work through the trace's conversations. Each waits for an answer before the next turn.
    /// Several numbers are measured one after the other.
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = value_parser!(u32).range(1..=USERS_MAX))]
    users: Vec<u32>,
    /// Measure capacity: report how much is served within this time to the first token, such as 5s [default with --users: 2s].
    #[arg(long, value_name = "TIME", value_parser = time)]
    slo_ttft: Option<Micros>,
    /// Time after which a measurement of capacity ends.
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "150s", requires = "capacity")]
    duration: Micros,
    /// Leave out the requests that have their first token within this time from the start, while queues still grow.
    #[arg(long, value_name = "TIME", value_parser = time, requires = "capacity")]
    warmup: Option<Micros>,
    /// Lengthen or shorten all prompts of a trace by one factor, so that their mean has so many tokens [default: as recorded].
    #[arg(long, value_name = "N", requires = "capacity", value_parser = value_parser!(u32).range(1..))]
    prompt_tokens: Option<u32>,
    /// Make each session of the trace a tenant of Cairn, and report the waits of each.
    #[arg(long, requires = "capacity")]
    tenants: bool,
    /// Add each measurement to this file as a line of JSON, and skip those that it has. So an interrupted command can be continued.
    #[arg(long, value_name = "FILE", requires = "capacity")]
    results: Option<PathBuf>,
    /// Draw the requests within the target against the number of users, as SVG.
    #[arg(long, value_name = "FILE", requires = "users")]
    chart: Option<PathBuf>,
}

impl CapacityArgs {
    /// Whether capacity is to be measured.
    pub fn is_wanted(&self) -> bool {
        !self.users.is_empty() || self.slo_ttft.is_some()
    }
}

/// Runs the measurements and prints their results.
pub fn run(args: &LiveBenchArgs, engines: &Arc<Engines>) -> anyhow::Result<()> {
    let (capacity, compare) = (&args.capacity, &args.compare);
    let fleet = side_by_side::fleet(args, engines)?;
    let own = args.policies.as_deref().unwrap_or("kv").split(',');
    let own = own.map(str::parse).collect::<Result<_, _>>()?;
    let targets = targets::all(
        own,
        &compare.compare,
        |router| router.overload_settings,
        &compare.compare_venv,
    )?;
    let points = points(args, &fleet)?;
    let mut results = Results::open(capacity.results.as_deref())?;
    let together = if compare.one_by_one { 1 } else { targets.len() };
    let rounds = targets::rounds(&targets);
    let (runtime, interrupt) = (super::runtime()?, Interrupt::watch()?);
    'runs: for run in 1..=args.runs {
        for (traffic, conditions) in &points {
            for group in rounds.iter().flat_map(|round| round.chunks(together)) {
                let mut group: Vec<&Target<'_>> = group.iter().map(|at| &targets[*at]).collect();
                group.retain(|target| results.of(conditions, target).count() < run as usize);
                if group.is_empty() {
                    continue;
                }
                let names: Vec<&str> = group.iter().map(|target| target.name.as_str()).collect();
                output::note(format!(
                    "{conditions}, run {run} of {}: {}",
                    args.runs,
                    names.join(", ")
                ));
                match runtime.block_on(interrupt.or(measure(&fleet, engines, traffic, conditions, &group))) {
                    Some(measured) => results.add(measured?)?,
                    None => break 'runs,
                }
            }
        }
    }
    let report = Report::new(points.iter().map(|(_, conditions)| conditions), &targets, &results);
    if args.json {
        crate::version::print_json(&report)?;
    } else {
        crate::version::print()?;
        output::line(report.to_markdown());
    }
    interrupt.check()?;
    if let Some(path) = &capacity.chart {
        std::fs::write(path, chart::svg(&report)).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Every load with every number of users.
fn points(args: &LiveBenchArgs, fleet: &Options) -> anyhow::Result<Vec<(Arc<Traffic>, Conditions)>> {
    let capacity = &args.capacity;
    let sources = args.trace.as_ref().map_or(&args.compare.load[..], std::slice::from_ref);
    if capacity.warmup.is_some_and(|warmup| warmup >= capacity.duration) {
        bail!("--warmup leaves nothing to measure; give a longer --duration");
    }
    let mut users = capacity.users.clone();
    users.sort_unstable();
    users.dedup();
    let mut points = Vec::new();
    for source in sources {
        let trace = args.open(source, args.requests, 1.0)?;
        let traffic = Arc::new(Traffic::new(
            trace,
            args.speed,
            capacity.prompt_tokens,
            capacity.tenants,
        )?);
        if u64::from(traffic.longest()) > fleet.capacity_tokens {
            bail!(
                "a request of {source} has {} tokens, more than an engine's cache; lower --prompt-tokens or raise --capacity-tokens",
                traffic.longest()
            );
        }
        for users in users.iter().copied().chain(users.is_empty().then_some(0)) {
            let conditions = Conditions {
                load: traffic.trace.name.clone(),
                trace_requests: traffic.trace.rows.len(),
                prompt_tokens_mean: traffic.prompt_tokens_mean(),
                speed_percent: (args.speed * 100.0).round() as u64,
                tenants: traffic.tenants().len(),
                users,
                engines: fleet.engines,
                engine: args.engine.clone(),
                routers: fleet.routers,
                capacity_tokens: fleet.capacity_tokens,
                block_size: fleet.block_size,
                duration_ms: capacity.duration.0 / 1_000,
                warmup_ms: capacity.warmup.map_or(0, |warmup| warmup.0 / 1_000),
                slo_ttft_ms: capacity.slo_ttft.unwrap_or(SLO_TTFT).0 / 1_000,
            };
            points.push((Arc::clone(&traffic), conditions));
        }
    }
    Ok(points)
}

async fn measure(
    fleet: &Options,
    engines: &Arc<Engines>,
    traffic: &Arc<Traffic>,
    conditions: &Conditions,
    targets: &[&Target<'_>],
) -> anyhow::Result<Vec<Measurement>> {
    let mut shape = Shape::for_longest(traffic.longest().max(FIRST_REQUEST_TOKENS), fleet, engines);
    shape.tenants = conditions.tenants;
    let (logs, cpu) = side_by_side::measure(&shape, targets, |target, routers, start| {
        let (gate, names_sessions) = match &target.front {
            Front::Cairn(setting) => (setting.gate, false),
            Front::Other { .. } => (None, true),
        };
        let plan = Plan {
            traffic: Arc::clone(traffic),
            routers,
            users: conditions.users,
            start,
            duration: Duration::from_millis(conditions.duration_ms),
            gate,
            names_sessions,
        };
        client::run(plan)
    })
    .await?;
    let measured = targets.iter().zip(logs);
    Ok(measured
        .map(|(target, log)| Measurement::new(conditions, target, &log, &cpu))
        .collect())
}
