//! `cairn bench live --trace`: compares the hit rates of real router and engine processes with the predictions of
//! `cairn replay`.

use std::sync::Arc;

use anyhow::bail;
use bytes::Bytes;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_fleet::engine_model::Micros;
use cairn_replay::trace::Trace;
use cairn_replay::{Latency, Options};
use cairn_routing::PolicyConfig;
use serde::Serialize;

use super::client::{Log, Plan};
use super::cluster::Shape;
use super::engines::{EngineArgs, Engines};
use super::outcome::Outcome;
use super::setting::Setting;
use super::side_by_side::Session;
use super::traffic::{COMPLETIONS, Traffic};
use super::{LOAD_INTERVAL_MS, LiveBenchArgs, prompts, targets};

/// Number of replay seeds; results are means over the seeds.
const REPLAY_SEEDS: u64 = 5;
/// Default number of routers, and of KV tokens that an engine's cache holds, without `--compare`.
const ROUTERS: u32 = 2;
const CAPACITY_TOKENS: u64 = 3_000_000;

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
    /// Longest delay between a request's due time and the actual sending.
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

/// Measures one policy after the other, and prints the results.
pub fn run(args: &LiveBenchArgs, engines: Engines, source: &str) -> anyhow::Result<()> {
    let trace = Arc::new(args.open(source, args.requests, args.speed)?);
    let policies = super::policies(args.policies.as_deref().unwrap_or("kv,prefix,random"))?;
    let options = options(args, &engines, &trace);
    options.validate()?;
    let shapes = [Shape::new(&trace, &options, &Arc::new(engines.faster(args.speed)))];
    let targets = targets::all(
        policies.iter().map(Setting::of).collect(),
        &[],
        |_| &[],
        &args.compare.compare_venv,
    )?;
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
    let session = Session::new()?;
    let requests = trace.rows.len() * policies.len() * args.runs as usize;
    let progress = Arc::new(Progress::new("sending requests", requests as u64));
    'policies: for (policy, target) in policies.iter().zip(&targets) {
        let (source, own, mut logs) = (Arc::clone(&trace), policy.clone(), Vec::new());
        let body = move |row| Bytes::from(prompts::body(&source, row, &own));
        let traffic = Arc::new(Traffic::new(Arc::clone(&trace), COMPLETIONS, body));
        for number in 1..=args.runs {
            output::note(format!("{}: run {number} of {}", policy.name(), args.runs));
            let measured = session.measure(&shapes, &[target], |_, routers, start| {
                Plan::once(&traffic, routers, start, &progress)
            })?;
            let Some((runs, _)) = measured else { break 'policies };
            logs.extend(runs.into_iter().map(|run| run.client));
        }
        let mut replayed = Vec::new();
        for seed in 1..=REPLAY_SEEDS {
            if session.interrupt.is_requested() {
                break 'policies;
            }
            replayed.push(cairn_replay::run(&trace, policy, seed, &options, &mut |_| {})?);
        }
        report.policies.push(row(policy, &logs, &replayed));
    }
    progress.clear();
    session.report(args, &report, print)?;
    args.within.map_or(Ok(()), |within| check(&report, within))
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

fn row(policy: &PolicyConfig, logs: &[Log], replayed: &[cairn_replay::Run]) -> Row {
    let (live, live_hits) = (
        Outcome::of(logs),
        Vec::from_iter(logs.iter().map(|log| Outcome::of([log]).hit())),
    );
    let replayed_hit = replayed.iter().map(|run| run.hit).sum::<f64>() / replayed.len() as f64;
    let live_hit = live_hits.iter().sum::<f64>() / live_hits.len() as f64;
    Row {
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
    }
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
