//! `cairn bench cluster`: index nodes as processes with data on disk, sources that push block changes, and a router's view.

mod failover;
mod load;
mod measure;
mod node;
mod nodes;
mod process_stats;
mod source;
mod trace;
mod view;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use clap::Args;
use serde_json::{Value, json};

pub use self::failover::{FailoverBenchArgs, run as run_failover};
use self::measure::{Options, Report, measure};

/// Longest wait for threads of an interrupted benchmark.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Arguments of `cairn bench cluster`.
#[derive(Args, Debug)]
pub struct ClusterBenchArgs {
    /// Number of index nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: u8,
    /// Number of sources that push block changes in parallel.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    sources: u16,
    /// Blocks per stored chain.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=4096))]
    chain_blocks: u16,
    /// Duration of each measurement in seconds. There are three: at full rate, at half the target rate and at half the
    /// reached rate.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=3600))]
    seconds: u16,
    /// Blocks that the index holds before the measurements start, over all sources.
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=200_000_000))]
    preload_blocks: u32,
    /// Stop a Raft follower for this long under load, and measure how long it takes to catch up; 0: skip this.
    #[arg(long, value_name = "S", default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=3600))]
    follower_downtime_s: u16,
    /// Finally push the block changes that this request trace causes in 64 engines, each with a cache of 16,384 blocks of 16
    /// tokens.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Directory for the nodes' data; choose one on the disk to measure. The data is deleted at the end.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark and prints the results.
pub fn run(args: &ClusterBenchArgs) -> anyhow::Result<()> {
    let parent = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let dir = tempfile::Builder::new()
        .prefix("cairn-bench-cluster-")
        .tempdir_in(&parent)
        .with_context(|| format!("cannot create a directory for the nodes in {}", parent.display()))?;
    let trace = args.trace.as_deref().map(trace::source_batches).transpose()?;
    let options = Options {
        dir: dir.path().to_owned(),
        nodes: usize::from(args.nodes),
        sources: usize::from(args.sources),
        chain_blocks: usize::from(args.chain_blocks),
        preload_blocks: args.preload_blocks as usize,
        phase: Duration::from_secs(u64::from(args.seconds)),
        follower_downtime: (args.follower_downtime_s > 0)
            .then(|| Duration::from_secs(u64::from(args.follower_downtime_s))),
        trace: trace.unwrap_or_default(),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let interrupt = Interrupt::watch()?;
    let mut report = Report::default();
    let measured = runtime.block_on(interrupt.or(measure(options, &mut report)));
    // The sources' thread may still be pushing.
    runtime.shutdown_timeout(STOP_TIMEOUT);
    match measured {
        Some(measured) => measured?,
        None => {
            crate::version::print_json(&measured_only(&report))?;
            return interrupt.check();
        }
    }
    if args.json {
        return crate::version::print_json(&report);
    }
    crate::version::print()?;
    print(&report);
    Ok(())
}

/// The results of an interrupted benchmark as JSON, without the figures that weren't measured.
fn measured_only(report: &Report) -> Value {
    let mut results = json!(report);
    if let Some(results) = results.as_object_mut() {
        results.retain(|_, value| value.as_f64().is_some_and(|value| value > 0.0));
    }
    results
}

fn print(report: &Report) {
    output::line(format!(
        "{:.0} block changes/s committed and applied by all nodes, with {} blocks in the index",
        report.changes_per_s, report.memberships
    ));
    output::line(format!(
        "CPU per change: all nodes {:.0} ns, sources {:.0} ns, view {:.0} ns; {:.0} changes per CPU second of the nodes \
         (machine slowdown: {:.2})",
        report.node_cpu_ns_per_change,
        report.load_cpu_ns_per_change,
        report.view_cpu_ns_per_change,
        report.changes_per_node_core_s,
        report.slowdown
    ));
    output::line(format!(
        "delay until a change is in a router's view, at {:.0} changes/s: p50 {:.1} ms, p99 {:.1} ms; at half the reached \
         rate: p99 {:.1} ms",
        report.visible_at_changes_per_s,
        report.visible_p50_ms,
        report.visible_p99_ms,
        report.visible_p99_ms_at_half_reached
    ));
    output::line(format!(
        "snapshots: writes blocked for at most {:.1} ms, duration at most {:.2} s, memory at most {:.2} times the normal",
        report.snapshot_stall_ms_max, report.snapshot_s_max, report.snapshot_rss_ratio
    ));
    output::line(format!(
        "each node uses at most {:.0} MiB of memory and {:.0} MiB of disk",
        report.node_memory_bytes as f64 / f64::from(1 << 20),
        report.node_disk_bytes as f64 / f64::from(1 << 20)
    ));
    output::line(format!(
        "{:.2} bytes per change; a new view is up to date after {:.2} s, and after {:.2} s at {:.0} changes/s",
        report.bytes_per_change,
        report.view_cold_start_s,
        report.view_cold_start_under_load_s,
        report.visible_at_changes_per_s
    ));
    if let (Some(changes), Some(bytes), Some(rate)) = (
        report.trace_changes,
        report.trace_bytes_per_change,
        report.trace_changes_per_s,
    ) {
        output::line(format!(
            "trace: {changes} changes, {bytes:.2} bytes per change, {rate:.0} changes/s"
        ));
    }
    if let (Some(downtime), Some(restore), Some(catch_up)) = (report.away_s, report.restore_s, report.catch_up_s) {
        output::line(format!(
            "follower that was down for {downtime:.0} s: responds after {restore:.2} s, has caught up after {catch_up:.2} s"
        ));
    }
}
