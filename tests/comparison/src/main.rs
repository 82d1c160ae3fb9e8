//! Compares Cairn's index with other public indexes: all process the same event log and the same queries, and every
//! result is checked.
//!
//! Run `cargo run --release --manifest-path tests/comparison/Cargo.toml -- --help` for the options.

mod allocator;
mod baselines;
mod cairn;
mod churn;
mod clock;
mod dynamo;
mod index_under_test;
mod isolate;
mod log;
mod lossy;
mod measure;
mod mirror;
mod rows;
mod scale;
mod simulate;
mod smg;
mod targets;
mod trace;
mod workload;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde_json::{Value, json};

use index_under_test::IndexUnderTest;
use log::Log;
use rows::Row;
use workload::Workload;

#[global_allocator]
static ALLOCATOR: allocator::Counting = allocator::Counting;

/// Time after which a quick run measures only the fastest indexes, and each only once.
const QUICK_BUDGET: Duration = Duration::from_secs(200);
/// Rounds per workload. Results are medians over the rounds.
const ROUNDS: usize = 3;

/// An index and the measurements to run.
struct Entry {
    name: &'static str,
    /// Measures the speed of ingest and the memory use.
    ingest: Option<fn(&Log) -> Value>,
    /// Measures the speed of queries and checks the results.
    queries: Option<fn(&Log) -> Value>,
    /// Measured in every round; otherwise only in the first.
    every_round: bool,
    /// Measured even when a quick run is short of time: the index is the best of the others in some metric.
    always: bool,
    /// Measured on the first workload only.
    first_only: bool,
}

impl Entry {
    /// An index close to the best: two separate passes, in every round.
    fn new<C: IndexUnderTest>(name: &'static str) -> Self {
        Self {
            name,
            ingest: Some(measure::ingest::<C>),
            queries: Some(measure::queries::<C>),
            every_round: true,
            always: true,
            first_only: false,
        }
    }

    /// An index far from the best: one pass, in the first round.
    fn once<C: IndexUnderTest>(name: &'static str) -> Self {
        Self {
            name,
            ingest: None,
            queries: Some(measure::ingest_and_queries::<C>),
            every_round: false,
            always: false,
            first_only: false,
        }
    }
}

fn entries() -> Vec<Entry> {
    vec![
        Entry {
            queries: None,
            ..Entry::new::<baselines::Empty>("harness")
        },
        Entry::new::<cairn::Cairn>("cairn"),
        Entry::new::<mirror::Mirrored>("cairn+mirror"),
        Entry {
            always: true,
            first_only: true,
            ..Entry::once::<lossy::Lossy>("cairn+mirror/1% lost")
        },
        Entry::new::<smg::Chain<false>>("kv-index"),
        Entry {
            queries: Some(measure::queries::<smg::Chain<true>>),
            ..Entry::once::<smg::Chain<true>>("kv-index/find_matches")
        },
        Entry {
            always: true,
            ..Entry::once::<smg::Radix>("smg-radix-tree")
        },
        Entry::once::<dynamo::Compressed>("dynamo/compressed"),
        Entry::once::<dynamo::Radix>("dynamo/radix"),
        Entry::once::<dynamo::Positional>("dynamo/positional"),
        Entry::once::<baselines::MapOfSets>("map-of-sets"),
        Entry::once::<baselines::ShardedMap>("sharded-map"),
    ]
}

const HELP: &str = "\
Compares Cairn's index with other public ones on the same event log

  --quick        only the workloads that have targets; less than six minutes (default)
  --full         all workloads, numbers of workers and eviction patterns
  --json FILE    also write all results and targets to FILE
  --data DIR     directory with the public traces; default: CAIRN_DATA. Workloads without their trace are skipped
  --only TEXT    only workloads whose label contains TEXT. `scale` (1,000 workers), `churn` (memory after the contents were
                 replaced many times) and `huge` (100 million block locations) select measurements of Cairn alone
  --index TEXT   only indexes whose name contains TEXT
  --strict       exit with an error if a target is missed";

struct Options {
    full: bool,
    json: Option<PathBuf>,
    data: Option<PathBuf>,
    only: String,
    index: String,
    strict: bool,
}

fn options() -> anyhow::Result<Options> {
    let mut options = Options {
        full: false,
        json: None,
        data: std::env::var_os("CAIRN_DATA").map(PathBuf::from),
        only: String::new(),
        index: String::new(),
        strict: false,
    };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} needs a value"));
        match arg.as_str() {
            "--quick" => options.full = false,
            "--full" => options.full = true,
            "--json" => options.json = Some(value()?.into()),
            "--data" => options.data = Some(value()?.into()),
            "--only" => options.only = value()?,
            "--index" => options.index = value()?,
            "--strict" => options.strict = true,
            "-h" | "--help" => {
                println!("{HELP}");
                std::process::exit(0);
            }
            _ => bail!("unknown option {arg}; see --help"),
        }
    }
    Ok(options)
}

fn main() -> anyhow::Result<()> {
    let options = options()?;
    let began = Instant::now();
    let mut calibrations = vec![clock::calibration_ns()];
    let workloads = if options.full {
        Workload::full()
    } else {
        Workload::quick()
    };
    let mut measured = Vec::new();
    let mut derivation = Value::Null;
    for workload in workloads.into_iter().filter(|w| w.label().contains(&options.only)) {
        if let Err(reason) = workload.available(options.data.as_deref()) {
            eprintln!("{reason}");
            continue;
        }
        let log = workload.log(options.data.as_deref())?;
        eprintln!(
            "{}: {} events, {} block changes, {} block locations at the end",
            workload.label(),
            log.events.len(),
            log.changes,
            log.memberships
        );
        if derivation.is_null() {
            derivation = measure::derivation(&log);
        }
        let budget = Duration::from_secs(if options.full { 600 } else { 40 });
        let late = !options.full && began.elapsed() > QUICK_BUDGET;
        let budget = if late { Duration::ZERO } else { budget };
        let rows = run(&log, measured.is_empty(), &options, budget, &mut calibrations)?;
        print!("{}", rows::table(&workload.label(), &rows));
        measured.push((workload, rows));
    }
    let scale = if options.index.is_empty() && (options.only.is_empty() || options.only == "scale") {
        isolate::run(scale::measure).context("the measurement with 1,000 workers failed")?
    } else {
        Value::Null
    };
    println!("\nCairn with 1,000 workers: {scale}");
    let cairn_only = |name: &str, measure: fn() -> Value| {
        if options.index.is_empty() && (options.only.is_empty() || options.only == name) {
            isolate::run(measure).with_context(|| format!("the measurement {name} failed"))
        } else {
            Ok(Value::Null)
        }
    };
    let churned = cairn_only("churn", churn::churn)?;
    println!("Cairn with 200,000 blocks at a time and 20 million in total: {churned}");
    // Takes a minute and more than 1 GiB of memory.
    let huge = if options.full || options.only == "huge" {
        cairn_only("huge", churn::huge)?
    } else {
        Value::Null
    };
    println!("Cairn with 100 million block locations: {huge}");
    let mut targets = targets::compared(&measured);
    targets.extend(targets::cairn_only(&scale, &churned, &huge));
    println!();
    targets.iter().for_each(|target| println!("{}", target.line()));
    let least = calibrations.iter().copied().min().unwrap_or(1).max(1);
    let slowdown = |ns: u64| ns as f64 / least as f64;
    calibrations.sort_unstable();
    let (median, worst) = (
        calibrations[calibrations.len() / 2],
        calibrations[calibrations.len() - 1],
    );
    println!(
        "\ncalibration loop: fastest {:.2} ms; slowdown: median {:.2}, worst {:.2}; time per block key: {derivation}; total time: {:.0} s",
        least as f64 / 1e6,
        slowdown(median),
        slowdown(worst),
        began.elapsed().as_secs_f64()
    );
    if let Some(path) = &options.json {
        let rows: Vec<Value> = measured
            .iter()
            .flat_map(|(w, rows)| rows.iter().map(|r| r.to_json(w)))
            .collect();
        let report = json!({
            "machine": machine(),
            "commit": commit(),
            "mode": if options.full { "full" } else { "quick" },
            "calibration": { "best_ns": least, "slowdown_median": slowdown(median), "slowdown_worst": slowdown(worst) },
            "derivation": derivation,
            "rows": rows,
            "scale": scale,
            "churn": churned,
            "huge": huge,
            "marks": targets.iter().map(targets::Target::to_json).collect::<Vec<_>>(),
        });
        std::fs::write(path, format!("{report:#}\n")).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let missed = targets.iter().filter(|target| !target.is_met()).count();
    if options.strict && missed > 0 {
        bail!("{missed} of {} targets were missed", targets.len());
    }
    Ok(())
}

/// Measures all indexes on one workload. The indexes take turns in several rounds, so that a slow moment of the machine
/// affects all.
fn run(
    log: &Log,
    is_first: bool,
    options: &Options,
    budget: Duration,
    calibrations: &mut Vec<u64>,
) -> anyhow::Result<Vec<Row>> {
    let began = Instant::now();
    let mut entries: Vec<Entry> = entries()
        .into_iter()
        .filter(|e| e.name.contains(&options.index) && (is_first || !e.first_only))
        .collect();
    if budget.is_zero() {
        let (kept, skipped): (Vec<Entry>, Vec<Entry>) = entries.into_iter().partition(|e| e.always);
        entries = kept;
        let names: Vec<&str> = skipped.iter().map(|e| e.name).collect();
        eprintln!("SKIPPED to save time: {}; --full measures all", names.join(", "));
    }
    let mut results: Vec<Vec<Value>> = entries.iter().map(|_| Vec::new()).collect();
    for round in 0..ROUNDS {
        if round > 0 && began.elapsed() > budget {
            break;
        }
        calibrations.push(clock::calibration_ns());
        for (entry, results) in entries.iter().zip(&mut results) {
            if round > 0 && !entry.every_round {
                continue;
            }
            for pass in [entry.ingest, entry.queries].into_iter().flatten() {
                let result = isolate::run(|| pass(log));
                results.push(result.with_context(|| format!("the measurement of {} failed", entry.name))?);
            }
        }
    }
    Ok(entries
        .iter()
        .zip(&results)
        .map(|(entry, results)| Row::from_rounds(entry.name, results))
        .collect())
}

fn machine() -> String {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").ok().and_then(|text| {
        let line = text.lines().find(|l| l.starts_with("model name"))?;
        Some(line.split(':').nth(1)?.trim().to_owned())
    });
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').next().unwrap_or("unknown").to_owned();
    format!(
        "{}, {cores} cores, load {load} at the end",
        cpu.unwrap_or_else(|| std::env::consts::ARCH.into())
    )
}

fn commit() -> String {
    let output = std::process::Command::new("git")
        .args([
            "-C",
            env!("CARGO_MANIFEST_DIR"),
            "describe",
            "--always",
            "--dirty",
            "--abbrev=12",
        ])
        .output();
    output.ok().filter(|o| o.status.success()).map_or_else(
        || "unknown".into(),
        |o| String::from_utf8_lossy(&o.stdout).trim().to_owned(),
    )
}
