//! The measurements: full rate, visibility at a fixed rate, a follower's restart, a new view and a trace.
//!
//! Each index node is a process; the sources and the view have one thread each in this process. Nodes are measured from
//! outside: over gRPC, by metrics, and by what the operating system reports about CPU and memory.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairn_cli::progress::Progress;
use cairn_index::Op;
use parking_lot::Mutex;
use serde::Serialize;

use super::load::{Load, Phase};
use super::nodes::Nodes;
use super::process_stats::Slowdown;
use super::view;
use crate::stats::percentile;

/// Longest wait for a leader, for a single step, or until all nodes have caught up.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between two status requests to the nodes.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Half of the target of 2 million block changes per second. Visibility is measured at this rate, or at half of the reached
/// rate if that is lower.
const HALF_TARGET_RATE: f64 = 1e6;

/// Ops of several sources: for each source, the batches in order.
pub type SourceBatches = Vec<Vec<Vec<Op>>>;

/// Parameters of the benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// Empty directory for the nodes' data.
    pub dir: PathBuf,
    /// Number of index nodes.
    pub nodes: usize,
    /// Number of sources that push in parallel.
    pub sources: usize,
    /// Blocks per stored chain.
    pub chain_blocks: usize,
    /// Blocks that the index holds before the measurements start.
    pub preload_blocks: usize,
    /// Duration of each measurement.
    pub phase: Duration,
    /// How long a follower is down while writes continue; `None`: skip this measurement.
    pub follower_downtime: Option<Duration>,
    /// Batches of a trace, pushed at the end; empty: skip this measurement.
    pub trace: SourceBatches,
}

/// Results, under the names that the JSON output has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Report {
    /// Block changes (stored or removed) per second at full rate, until applied on every node.
    pub changes_per_s: f64,
    /// Rate of the visibility measurement: half the target rate, or half the reached rate if that is lower.
    pub visible_at_changes_per_s: f64,
    /// Median time from when a batch is due until a router's view has applied the batch, at that rate, while each node
    /// takes a snapshot.
    pub visible_p50_ms: f64,
    /// 99th percentile of the same.
    pub visible_p99_ms: f64,
    /// 99th percentile at half the reached rate.
    pub visible_p99_ms_at_half_reached: f64,
    /// Longest time that a snapshot blocked writes.
    pub snapshot_stall_ms_max: f64,
    /// Bytes of log commands per block change.
    pub bytes_per_change: f64,
    /// Block changes of the trace.
    pub trace_changes: Option<u64>,
    /// Bytes of log commands per block change of the trace.
    pub trace_bytes_per_change: Option<f64>,
    /// Block changes of the trace per second, until applied on every node.
    pub trace_changes_per_s: Option<f64>,
    /// CPU time of all nodes together per block change, at full rate.
    pub node_cpu_ns_per_change: f64,
    /// CPU time of the sources per block change, at full rate.
    pub load_cpu_ns_per_change: f64,
    /// CPU time of the view per block change, at full rate.
    pub view_cpu_ns_per_change: f64,
    /// Block changes per CPU second of all nodes together.
    pub changes_per_node_core_s: f64,
    /// Wall time divided by CPU time of a fixed loop, at full rate. Above about 1.2 the machine is too busy for wall times to
    /// mean much; compare CPU times then.
    pub slowdown: f64,
    /// Blocks in the index during the measurements.
    pub memberships: u64,
    /// Longest time from the request for a snapshot until the file is on disk.
    pub snapshot_s_max: f64,
    /// Highest memory use of a node during a snapshot, including pages copied by the writer, relative to before.
    pub snapshot_rss_ratio: f64,
    /// Most memory that a node uses with these blocks, before the measurements.
    pub node_memory_bytes: u64,
    /// Most disk space that a node uses after the measurements.
    pub node_disk_bytes: u64,
    /// Time until a new view has loaded the index and caught up.
    pub view_cold_start_s: f64,
    /// `view_cold_start_s` while block changes arrive at `visible_at_changes_per_s`.
    pub view_cold_start_under_load_s: f64,
    /// Time until a killed node responds after a restart, which includes loading snapshot and log.
    pub restore_s: Option<f64>,
    /// How long that node was down.
    pub away_s: Option<f64>,
    /// Time until that node has caught up with the leader after the restart, while writes continue.
    pub catch_up_s: Option<f64>,
}

/// State that the sources, the view and the measurements share.
#[derive(Default)]
pub struct Shared {
    /// Stops the sources.
    pub stop: AtomicBool,
    /// Block changes that the index acknowledged.
    pub acked_changes: AtomicU64,
    /// Block changes that the view received.
    pub view_changes: AtomicU64,
    /// Bytes of the commands that the view received.
    pub view_bytes: AtomicU64,
    /// Last log index that the view applied.
    pub view_applied: AtomicU64,
    /// Digest of the view's contents.
    pub view_digest: AtomicU64,
    /// CPU time of the view's thread.
    pub view_cpu_ns: AtomicU64,
    /// When each batch, by source and sequence number, was due; filled only while pushing at a fixed rate.
    pub due: Mutex<HashMap<(u32, u64), Instant>>,
    /// Times from when a batch was due until the batch was in the view.
    pub delays: Mutex<Vec<Duration>>,
}

impl Shared {
    /// Block changes that the view received, and the bytes of the commands.
    fn received(&self) -> (u64, u64) {
        (
            self.view_changes.load(Ordering::Relaxed),
            self.view_bytes.load(Ordering::Relaxed),
        )
    }
}

/// Number of steps of [`measure`] without the optional steps, for the progress bar.
const STEPS: u64 = 6;

/// Runs all measurements, and writes each result to `report` at once.
pub async fn measure(options: Options, report: &mut Report) -> anyhow::Result<()> {
    let progress = Progress::new("measuring", STEPS);
    let mut nodes = Nodes::start(&options).await?;
    let shared = Arc::new(Shared::default());
    let mut load = Load::chains(&options, nodes.leader_address(), shared.clone());
    let view = view::start(nodes.view_address(), shared.clone());
    load.run(Phase::Fill).await?;
    nodes.wait_until_equal(&shared).await?;
    progress.add(1);

    report.memberships = nodes.blocks().await?;
    report.node_memory_bytes = nodes.memory_bytes_max();
    full_rate(&options, &nodes, &mut load, &shared, report).await?;
    progress.add(1);
    let half = report.changes_per_s / 2.0;
    report.visible_at_changes_per_s = half.min(HALF_TARGET_RATE);
    let rate = report.visible_at_changes_per_s;
    let (p50, p99) = visibility(&options, &nodes, &mut load, &shared, rate, report).await?;
    progress.add(1);
    (report.visible_p50_ms, report.visible_p99_ms) = (p50, p99);
    if half > rate {
        (_, report.visible_p99_ms_at_half_reached) =
            visibility(&options, &nodes, &mut load, &shared, half, report).await?;
    } else {
        report.visible_p99_ms_at_half_reached = p99;
    }
    progress.add(1);
    report.snapshot_stall_ms_max = nodes.snapshot_stall_ms_max().await?;
    report.node_disk_bytes = nodes.disk_bytes_max();
    if let (Some(downtime), true) = (options.follower_downtime, options.nodes > 2) {
        report.away_s = Some(downtime.as_secs_f64());
        follower_restart(&mut nodes, &mut load, &shared, rate, downtime, report).await?;
        nodes.wait_until_equal(&shared).await?;
    }
    drop(view);
    report.view_cold_start_under_load_s = cold_start_under_load(&options, &nodes, &mut load, rate).await?;
    progress.add(1);
    let start = Instant::now();
    let shared = Arc::new(Shared::default());
    let view = view::start(nodes.view_address(), shared.clone());
    nodes.wait_until_equal(&shared).await?;
    report.view_cold_start_s = start.elapsed().as_secs_f64();
    if !options.trace.is_empty() {
        push_trace(options.trace, &nodes, &shared, report).await?;
    }
    progress.add(1);
    drop(view);
    Ok(())
}

/// Seconds until a new view has caught up with the leader, at `rate` block changes per second.
async fn cold_start_under_load(options: &Options, nodes: &Nodes, load: &mut Load, rate: f64) -> anyhow::Result<f64> {
    let starting = async {
        tokio::time::sleep(options.phase / 4).await;
        let (start, shared) = (Instant::now(), Arc::new(Shared::default()));
        let _view = view::start(nodes.view_address(), shared.clone());
        nodes.wait_until_caught_up(&shared).await?;
        anyhow::Ok(start.elapsed().as_secs_f64())
    };
    let pushing = load.run(Phase::Push {
        rate: Some(rate),
        length: options.phase,
    });
    let (pushed, started) = tokio::join!(pushing, starting);
    pushed?;
    started
}

async fn full_rate(
    options: &Options,
    nodes: &Nodes,
    load: &mut Load,
    shared: &Arc<Shared>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (changes_before, bytes_before) = shared.received();
    shared.acked_changes.store(0, Ordering::Relaxed);
    let slowdown = Slowdown::start();
    let (nodes_cpu_before, view_cpu_before) = (nodes.cpu(), shared.view_cpu_ns.load(Ordering::Relaxed));
    let start = Instant::now();
    let pushing = load.run(Phase::Push {
        rate: None,
        length: options.phase,
    });
    let load_cpu = pushing.await?;
    nodes.wait_until_equal(shared).await?;
    let elapsed = start.elapsed();
    let nodes_cpu = nodes.cpu().saturating_sub(nodes_cpu_before);
    let view_cpu = shared.view_cpu_ns.load(Ordering::Relaxed) - view_cpu_before;
    report.slowdown = slowdown.stop();
    let acked = shared.acked_changes.load(Ordering::Relaxed).max(1) as f64;
    let (changes, bytes) = shared.received();
    report.changes_per_s = acked / elapsed.as_secs_f64();
    report.bytes_per_change = (bytes - bytes_before) as f64 / (changes - changes_before).max(1) as f64;
    report.node_cpu_ns_per_change = nodes_cpu.as_nanos() as f64 / acked;
    report.load_cpu_ns_per_change = load_cpu.as_nanos() as f64 / acked;
    report.view_cpu_ns_per_change = view_cpu as f64 / acked;
    report.changes_per_node_core_s = 1e9 / report.node_cpu_ns_per_change.max(f64::MIN_POSITIVE);
    Ok(())
}

/// Median and 99th percentile of the time until a batch is in the view, in milliseconds, at `rate` block changes per second.
/// Every node takes a snapshot meanwhile.
async fn visibility(
    options: &Options,
    nodes: &Nodes,
    load: &mut Load,
    shared: &Arc<Shared>,
    rate: f64,
    report: &mut Report,
) -> anyhow::Result<(f64, f64)> {
    let snapshots = async {
        tokio::time::sleep(options.phase / 4).await;
        nodes.take_snapshots().await
    };
    let pushing = load.run(Phase::Push {
        rate: Some(rate),
        length: options.phase,
    });
    let (pushed, snapshots) = tokio::join!(pushing, snapshots);
    pushed?;
    let (longest_s, memory_ratio) = snapshots?;
    report.snapshot_s_max = report.snapshot_s_max.max(longest_s);
    report.snapshot_rss_ratio = report.snapshot_rss_ratio.max(memory_ratio);
    nodes.wait_until_equal(shared).await?;
    let delays = std::mem::take(&mut *shared.delays.lock());
    shared.due.lock().clear();
    let ms = |p| percentile(&delays, p).as_secs_f64() * 1e3;
    Ok((ms(0.5), ms(0.99)))
}

/// Kills a follower under load and restarts it after `downtime`.
async fn follower_restart(
    nodes: &mut Nodes,
    load: &mut Load,
    shared: &Shared,
    rate: f64,
    downtime: Duration,
    report: &mut Report,
) -> anyhow::Result<()> {
    let restarting = async {
        let result = nodes.restart_follower(downtime).await;
        shared.stop.store(true, Ordering::Relaxed);
        result
    };
    let pushing = load.run(Phase::Push {
        rate: Some(rate),
        length: downtime + STEP_TIMEOUT,
    });
    let (pushed, restarted) = tokio::join!(pushing, restarting);
    pushed?;
    let (restore, catch_up) = restarted?;
    report.restore_s = Some(restore.as_secs_f64());
    report.catch_up_s = Some(catch_up.as_secs_f64());
    Ok(())
}

/// Pushes the batches of a trace at full rate.
async fn push_trace(
    trace: SourceBatches,
    nodes: &Nodes,
    shared: &Arc<Shared>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (changes_before, bytes_before) = shared.received();
    let start = Instant::now();
    let mut load = Load::trace(trace, nodes.leader_address(), shared.clone());
    load.run(Phase::Fill).await?;
    nodes.wait_until_equal(shared).await?;
    let (changes, bytes) = shared.received();
    let changes = changes - changes_before;
    report.trace_changes = Some(changes);
    report.trace_bytes_per_change = Some((bytes - bytes_before) as f64 / changes.max(1) as f64);
    report.trace_changes_per_s = Some(changes as f64 / start.elapsed().as_secs_f64());
    Ok(())
}
