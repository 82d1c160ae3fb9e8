//! `cairn bench live --users` and `--slo-ttft`: how many requests each router serves within latency targets, and with how many engines.

mod chart;

mod measurement;
mod report;
mod results;
mod sizing;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};

use cairn_cli::{output, time};
use cairn_fleet::engine_model::Micros;
use cairn_replay::Options;
use clap::{ArgGroup, Args, value_parser};

use self::measurement::{Conditions, Measurement};
use self::report::Report;
use self::results::Results;
use self::sizing::Need;
use super::LiveBenchArgs;
use super::client::Plan;
use super::cluster::{Front, Shape};
use super::engines::Engines;
use super::side_by_side::{self, FIRST_REQUEST_TOKENS, Session};
use super::targets::{self, Target};
use super::traffic::Traffic;

/// Default of `--slo-ttft`.
const SLO_TTFT: Micros = Micros(2_000_000);
/// With `--slo-tpot`, the last requests have this long to end.
const GRACE: Duration = Duration::from_secs(120);
/// Most users; each has a connection.
const USERS_MAX: i64 = 10_000;

/// Arguments of `cairn bench live` for capacity.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("capacity").args(["users", "slo_ttft"]).multiple(true)))]
pub struct CapacityArgs {
    /// Measure capacity: this number of users works through the trace's conversations. Each waits for a response before the next turn.
    /// Several numbers are measured one after the other.
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = value_parser!(u32).range(1..=USERS_MAX))]
    users: Vec<u32>,
    /// Measure capacity: report the goodput for this SLO on the time to first token (TTFT), such as 5s [default with --users: 2s].
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub slo_ttft: Option<Micros>,
    /// SLO on the time per output token (TPOT), such as 50ms. Without --users, find the engines with which
    /// each router has an SLO attainment of 95 %, beginning at --engines.
    #[arg(long, value_name = "TIME", value_parser = time, requires = "slo_ttft")]
    pub slo_tpot: Option<Micros>,
    /// With --slo-tpot, measure only the given number of engines.
    #[arg(long, requires = "slo_tpot")]
    no_sizing: bool,
    /// With --slo-tpot, don't stream. A response then has the time of both SLOs together.
    #[arg(long, requires = "slo_tpot")]
    no_stream: bool,
    /// Time after which a measurement of capacity ends. With --engine, the time in which each run sends requests.
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "150s", requires = "capacity")]
    pub duration: Micros,
    /// Leave out the requests that have their first token within this time from the start, while queues still grow.
    /// With --engine, leave out those that are sent within it [default: a sixth of the duration].
    #[arg(long, value_name = "TIME", value_parser = time, requires = "capacity")]
    pub warmup: Option<Micros>,
    /// Lengthen or shorten all prompts of a trace by one factor, to this mean number of tokens [default: as recorded].
    #[arg(long, value_name = "N", requires = "capacity", value_parser = value_parser!(u32).range(1..))]
    prompt_tokens: Option<u32>,
    /// Make each session of the trace a tenant of Cairn, and report the waits of each.
    #[arg(long, requires = "capacity")]
    tenants: bool,
    /// Add each measurement to this file as a line of JSON, and skip measurements that the file already has. So an
    /// interrupted command can be continued.
    #[arg(long, value_name = "FILE", requires = "capacity")]
    results: Option<PathBuf>,
    /// Draw the goodput against the number of users, as SVG.
    #[arg(long, value_name = "FILE", requires = "users")]
    chart: Option<PathBuf>,
}

impl CapacityArgs {
    /// Whether capacity is to be measured.
    pub fn is_wanted(&self) -> bool {
        !self.users.is_empty() || self.slo_ttft.is_some()
    }
}

type Point = (Arc<Traffic>, Conditions);
/// A router with its number of engines.
type Entrant<'a> = (&'a Target<'a>, u32);

/// Runs the measurements and prints the results.
pub fn run(args: &LiveBenchArgs, engines: &Arc<Engines>) -> anyhow::Result<()> {
    let (capacity, compare) = (&args.capacity, &args.compare);
    let fleet = side_by_side::fleet(args, engines)?;
    let told = |(first, later): (Micros, Micros)| {
        format!("kv:target={}:tpot={}", first.0.div_ceil(1_000), later.0.div_ceil(1_000))
    };
    let usual = capacity.slo_ttft.zip(capacity.slo_tpot).map_or("kv".to_owned(), told);
    let own = args.policies.as_deref().unwrap_or(&usual).split(',');
    let own = own.map(str::parse).collect::<Result<_, _>>()?;
    let targets = targets::all(
        own,
        &compare.compare,
        |router| router.capacity_settings(engines.prefill > 0),
        &compare.compare_venv,
    )?;
    let points = points(args, &fleet)?;
    let mut results = Results::open(capacity.results.as_deref())?;
    let together = if compare.one_by_one { 1 } else { targets.len() };
    let rounds = targets::rounds(&targets);
    let session = Session::new()?;
    let interrupt = &session.interrupt;
    // Measures each target with the given number of engines, unless the results have that run.
    let complete = |results: &mut Results, run: u32, (traffic, first): &Point, round: &[Entrant<'_>]| {
        let is_missing =
            |(target, count): &Entrant<'_>| results.of(&first.with_engines(*count), target).count() < run as usize;
        let missing: Vec<_> = round.iter().copied().filter(is_missing).collect();
        for group in missing.chunks(together).take_while(|_| !interrupt.is_requested()) {
            for (target, count) in group {
                output::note(format!(
                    "{}, run {run} of {}: {}",
                    first.with_engines(*count),
                    args.runs,
                    target.name
                ));
            }
            results.add(measure(&session, &fleet, engines, (traffic, first), group)?)?;
        }
        anyhow::Ok(())
    };
    for (run, point) in (1..=args.runs).flat_map(|run| points.iter().map(move |point| (run, point))) {
        for round in &rounds {
            let round: Vec<_> = round.iter().map(|at| (&targets[*at], fleet.engines)).collect();
            complete(&mut results, run, point, &round)?;
        }
    }
    let searches = capacity.slo_tpot.is_some() && capacity.users.is_empty() && !capacity.no_sizing;
    let mut needs = Vec::new();
    for point in points.iter().filter(|_| searches) {
        loop {
            let best = Need::of_best(&point.1, &targets, &results);
            let round: Vec<_> = best
                .iter()
                .filter_map(|(target, need)| Some((*target, need.next()?)))
                .collect();
            if round.is_empty() || interrupt.is_requested() {
                break needs.extend(best.into_iter().map(|(_, need)| need));
            }
            (1..=args.runs).try_for_each(|run| complete(&mut results, run, point, &round))?;
        }
    }
    let sizes = if searches {
        1..=super::ENGINES_MAX as u32
    } else {
        fleet.engines..=fleet.engines
    };
    let shown = points
        .iter()
        .flat_map(|(_, first)| sizes.clone().map(|count| first.with_engines(count)));
    let mut report = Report::new(Vec::from_iter(shown).iter(), &targets, &results);
    report.engines_needed = needs;
    session.report(args, &report, |report| output::line(report.to_markdown()))?;
    if let Some(path) = &capacity.chart {
        std::fs::write(path, chart::svg(&report)).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Every load with every number of users.
fn points(args: &LiveBenchArgs, fleet: &Options) -> anyhow::Result<Vec<Point>> {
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
        let mut traffic = Traffic::of_chats(trace, args.speed, capacity.prompt_tokens, !capacity.no_stream)?;
        if capacity.tenants {
            traffic.use_tenants()?;
        }
        let traffic = Arc::new(traffic);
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
                slo_tpot_us: capacity.slo_tpot.map_or(0, |time| time.0),
                no_stream: capacity.no_stream,
            };
            points.push((Arc::clone(&traffic), conditions));
        }
    }
    Ok(points)
}

fn measure(
    session: &Session,
    fleet: &Options,
    engines: &Arc<Engines>,
    (traffic, conditions): (&Arc<Traffic>, &Conditions),
    group: &[Entrant<'_>],
) -> anyhow::Result<Vec<Measurement>> {
    let mut shape = Shape::for_longest(traffic.longest().max(FIRST_REQUEST_TOKENS), fleet, engines);
    shape.tenants = conditions.tenants;
    let sized = group.iter().map(|(target, count)| {
        shape.engines = *count;
        (*target, shape.clone())
    });
    let (targets, shapes): (Vec<_>, Vec<_>) = sized.unzip();
    let measured = session.measure(&shapes, &targets, |target, routers, start| {
        let (gate, names_sessions) = match &target.front {
            Front::Cairn(setting) => (setting.gate, false),
            Front::Other { .. } => (None, true),
        };
        Plan {
            traffic: Arc::clone(traffic),
            routers,
            users: conditions.users,
            start,
            duration: Duration::from_millis(conditions.duration_ms),
            grace: GRACE * u32::from(conditions.slo_tpot_us > 0 && conditions.users == 0),
            gate,
            names_sessions,
            repeats: true,
            progress: None,
        }
    })?;
    let (runs, cpu) = measured.unwrap_or_default();
    let measured = group.iter().zip(runs);
    Ok(measured
        .map(|((target, count), run)| Measurement::new(&conditions.with_engines(*count), target, run, &cpu))
        .collect())
}
