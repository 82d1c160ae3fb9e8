//! `cairn bench`: benchmarks of Cairn itself. The benchmarks start Cairn's roles as processes and measure them from
//! outside, or run the core libraries in this process.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod chat;
mod cluster;
mod decide;
mod events;
mod live;
mod loads;
mod other_routers;
mod router;
mod stats;
mod tier;
mod version;

use std::mem::ManuallyDrop;

use anyhow::Context;
use cairn_net::HeldPort;
use clap::Subcommand;

/// The benchmarks.
#[derive(Subcommand)]
pub enum BenchCommand {
    /// Latency and CPU that a router adds to a request, and its throughput, with mock engines that respond immediately.
    Router(router::RouterBenchArgs),
    /// Time of one routing decision, while block changes are applied to the router's view.
    Decide(decide::DecideBenchArgs),
    /// Play a load through Cairn and other routers, on simulated engines or on your own, and compare with `cairn replay`.
    Live(Box<live::LiveBenchArgs>),
    /// Cairn's defaults against simple policies, on loads that are drawn from seeds and replayed in virtual time.
    Loads(loads::LoadsBenchArgs),
    /// Send steady multi-turn chat traffic to any running router or engine, and report its SLO attainment.
    Chat(chat::ChatBenchArgs),
    /// The TCP relay that `cairn bench router --compare` measures next to the routers.
    #[command(hide = true)]
    TcpRelay(router::relay::RelayArgs),
    /// Throughput of a replicated index on disk, and the delay until block changes are visible to routers.
    Cluster(cluster::ClusterBenchArgs),
    /// Bandwidth, latency and memory of `cairn tier`, compared with Redis or Valkey.
    Tier(tier::TierBenchArgs),
    /// How long a replicated index accepts no writes when its leader is killed or stopped.
    Failover(cluster::FailoverBenchArgs),
}

/// Runs one benchmark and prints the results.
///
/// # Errors
/// If a process can't be started, stops responding or returns a wrong result.
pub fn run(command: BenchCommand) -> anyhow::Result<()> {
    match command {
        BenchCommand::Router(args) => router::run(args),
        BenchCommand::Decide(args) => decide::run(&args),
        BenchCommand::Live(args) => live::run(&args),
        BenchCommand::Loads(args) => loads::run(&args),
        BenchCommand::Chat(args) => chat::run(&args),
        BenchCommand::TcpRelay(args) => router::relay::run(&args),
        BenchCommand::Cluster(args) => cluster::run(&args),
        BenchCommand::Tier(args) => tier::run(&args),
        BenchCommand::Failover(args) => cluster::run_failover(&args),
    }
}

/// A port on loopback that no other process gets until this process exits. A server may take minutes to start
/// listening.
fn free_port() -> anyhow::Result<u16> {
    let held = HeldPort::hold(0).context("no free port on loopback")?;
    Ok(ManuallyDrop::new(held).port())
}
