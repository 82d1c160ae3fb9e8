//! Measures one kind of request through every router, and directly. All take turns in several rounds, so that a
//! temporary slowdown of the machine affects all routers; results are medians over the rounds.

use std::time::Duration;

use anyhow::bail;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use serde_json::{Value, json};

use super::calibration::Calibration;
use super::load::{self, Outcome, Shape};
use super::target::Target;
use super::{Setup, cpu, prompts, round1};
use crate::stats::median;

/// Rounds per row.
pub const ROUNDS: usize = 5;

/// Results of one router over all rounds.
#[derive(Default)]
struct Results {
    all: Outcome,
    p50_us: Vec<f64>,
    cpu_us_per_request: Vec<f64>,
    cpu_us_per_chunk: Vec<f64>,
    requests_per_s: Vec<f64>,
}

impl Results {
    fn add(&mut self, round: Outcome, cpu: Duration) {
        let (cpu_us, requests) = (cpu.as_secs_f64() * 1e6, round.requests() as f64);
        if requests > 0.0 {
            self.p50_us.push(round.percentile(0.5));
            self.cpu_us_per_request.push(cpu_us / requests);
            self.cpu_us_per_chunk.push(cpu_us / round.chunks.max(1) as f64);
            self.requests_per_s.push(requests / round.wall.as_secs_f64());
        }
        self.all.merge(round);
    }
}

/// Sends `requests` requests of the kind `shape` through every router; returns one row of results per router. Each round is a
/// step of `progress`.
pub async fn measure(
    setup: &Setup,
    shape: Shape,
    requests: usize,
    gap_ms: u64,
    calibration: &mut Calibration,
    progress: &Progress,
) -> anyhow::Result<Vec<Value>> {
    let seed = shape.bytes as u64 * 64 + shape.connections as u64 * 2 + u64::from(shape.stream);
    let engine = &setup.engines.urls[0];
    // Warm-up, for connections, tokenizer caches and the prefix trees of the routers.
    for target in &setup.targets {
        load::run(&target.url, shape, prompts::SYSTEM_MESSAGES * 2, seed ^ 0xdead).await?;
    }
    load::run(engine, shape, 32, seed ^ 0xbeef).await?;
    let each = (requests / ROUNDS).max(1);
    let mut direct = Results::default();
    let mut routed: Vec<Results> = setup.targets.iter().map(|_| Results::default()).collect();
    for round in 0..ROUNDS {
        calibration.run();
        let seed = seed + 10_000 * round as u64;
        direct.add(load::run(engine, shape, each, seed).await?, Duration::ZERO);
        // The order of the routers changes from round to round.
        for step in 0..setup.targets.len() {
            let at = (step + round) % setup.targets.len();
            let target = &setup.targets[at];
            let before = cpu::of_process(target.pid)?;
            let outcome = load::run(&target.url, shape, each, seed + 5_000).await?;
            routed[at].add(outcome, cpu::of_process(target.pid)?.saturating_sub(before));
        }
        progress.add(1);
    }
    progress.clear();
    setup
        .targets
        .iter()
        .zip(routed)
        .map(|(target, routed)| row(target, shape, gap_ms, &direct, routed))
        .collect()
}

fn row(target: &Target, shape: Shape, gap_ms: u64, direct: &Results, routed: Results) -> anyhow::Result<Value> {
    if routed.all.requests() == 0 {
        bail!("no request through {} succeeded: {shape:?}", target.name);
    }
    let (direct_p50, routed_p50) = (median(direct.p50_us.clone()), median(routed.p50_us));
    let added_p50 = round1(routed_p50 - direct_p50);
    let cpu = round1(median(routed.cpu_us_per_request));
    let per_chunk = (shape.stream && gap_ms > 0).then(|| round1(median(routed.cpu_us_per_chunk)));
    output::note(format!(
        "{} {} B stream={} x{} {}: added p50 {added_p50} us, cpu {cpu} us",
        target.name,
        shape.bytes,
        shape.stream,
        shape.connections,
        shape.sharing.name(),
    ));
    Ok(json!({
        "router": target.name, "bytes": shape.bytes, "stream": shape.stream, "connections": shape.connections,
        "prompts": shape.sharing.name(), "chunk_gap_ms": gap_ms,
        "direct_p50_us": round1(direct_p50), "router_p50_us": round1(routed_p50), "added_p50_us": added_p50,
        "added_p99_us": round1(routed.all.percentile(0.99) - direct.all.percentile(0.99)),
        "cpu_us_per_request": cpu, "cpu_us_per_chunk": per_chunk,
        "requests_per_s": round1(median(routed.requests_per_s)),
        "requests": routed.all.requests(), "errors": routed.all.errors + direct.all.errors,
    }))
}
