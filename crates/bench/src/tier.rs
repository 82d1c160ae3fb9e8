//! `cairn bench tier`: bandwidth, latency and memory of `cairn tier`, and of other servers with the protocol of Redis.

mod load;
mod servers;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use clap::Args;
use serde_json::{Value, json};

use self::load::{Load, Phase};
use self::servers::Server;
use crate::stats::{median, percentile};

/// Arguments of `cairn bench tier`.
#[derive(Args, Debug)]
pub struct TierBenchArgs {
    /// Also measure this program, such as `redis-server` or `valkey-server`. Can be repeated.
    #[arg(long, value_name = "PROGRAM")]
    compare: Vec<String>,
    /// Size of a value in KiB.
    #[arg(long, value_name = "KIB", default_value_t = 1_024, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    value_kib: u32,
    /// Number of stored values.
    #[arg(long, value_name = "N", default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    values: u32,
    /// Number of connections, each with one request at a time.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    connections: u16,
    /// Number of rounds. In each one, all servers are measured one after the other.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Duration of a measurement in milliseconds. Each round has one of SET and one of GET for each server.
    #[arg(long, value_name = "MS", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(10..=600_000))]
    duration_ms: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The measurements of one server.
#[derive(Default)]
struct Results {
    /// Bytes per second of each round.
    set: Vec<f64>,
    get: Vec<f64>,
    set_latency: Vec<Duration>,
    get_latency: Vec<Duration>,
    /// Resident memory, divided by the bytes of all values.
    memory: f64,
}

impl Results {
    /// Measures SET, then GET.
    fn add_round(&mut self, load: &Load, address: SocketAddr, duration: Duration) -> anyhow::Result<()> {
        let (set, set_latency) = load.run(address, Phase::Set, duration)?;
        let (get, get_latency) = load.run(address, Phase::Get, duration)?;
        self.set.push(set);
        self.set_latency.extend(set_latency);
        self.get.push(get);
        self.get_latency.extend(get_latency);
        Ok(())
    }
}

/// Runs the benchmark and prints the results.
pub fn run(args: &TierBenchArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let load = Load {
        value_bytes: args.value_kib as usize * 1_024,
        values: args.values as usize,
        connections: usize::from(args.connections),
    };
    let total = load.value_bytes as u64 * load.values as u64;
    let interrupt = Interrupt::watch()?;
    let dir = tempfile::tempdir().context("cannot create a directory for configuration files")?;
    let mut servers = vec![runtime.block_on(Server::tier(dir.path(), total, load.value_bytes as u64))?];
    for program in &args.compare {
        servers.push(Server::other(program, dir.path())?);
    }
    let mut results: Vec<Results> = servers.iter().map(|_| Results::default()).collect();
    for (server, result) in servers.iter().zip(&mut results) {
        load.fill(server.address)?;
        result.memory = server.resident_bytes()? as f64 / total as f64;
    }
    let duration = Duration::from_millis(u64::from(args.duration_ms));
    let progress = Progress::new("measuring", u64::from(args.rounds) * servers.len() as u64);
    'rounds: for _ in 0..args.rounds {
        for (server, result) in servers.iter().zip(&mut results) {
            match result.add_round(&load, server.address, duration) {
                // Ctrl-C also ends the other servers.
                _ if interrupt.is_requested() => break 'rounds,
                measured => measured?,
            }
            progress.add(1);
        }
    }
    progress.clear();
    if interrupt.is_requested() && results.iter().any(|result| result.get.is_empty()) {
        bail!("interrupted before every server was measured");
    }
    let report: Vec<Value> = servers
        .iter()
        .zip(results)
        .map(|(server, result)| summary(server, result))
        .collect();
    if report
        .iter()
        .any(|row| row["get_bytes_per_s"].as_f64().is_none_or(|rate| rate <= 0.0))
    {
        bail!("a server completed no request; raise --duration-ms");
    }
    if args.json {
        output::line(serde_json::to_string(&report)?);
    } else {
        crate::version::print()?;
        print(&report);
    }
    interrupt.check()
}

fn summary(server: &Server, result: Results) -> Value {
    let milliseconds = |latency: &[Duration], p| percentile(latency, p).as_secs_f64() * 1e3;
    json!({
        "server": server.name,
        "version": server.version,
        "set_bytes_per_s": median(result.set),
        "set_p50_ms": milliseconds(&result.set_latency, 0.5),
        "set_p99_ms": milliseconds(&result.set_latency, 0.99),
        "get_bytes_per_s": median(result.get),
        "get_p50_ms": milliseconds(&result.get_latency, 0.5),
        "get_p99_ms": milliseconds(&result.get_latency, 0.99),
        "memory_per_value_byte": result.memory,
    })
}

fn print(report: &[Value]) {
    let number = |row: &Value, name: &str| row[name].as_f64().unwrap_or(f64::NAN);
    let header = [
        "SERVER",
        "SET GB/s",
        "p50 ms",
        "p99 ms",
        "GET GB/s",
        "p50 ms",
        "p99 ms",
        "MEMORY / VALUES",
    ];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    for row in report {
        rows.push(vec![
            row["server"].as_str().unwrap_or_default().to_owned(),
            format!("{:.2}", number(row, "set_bytes_per_s") / 1e9),
            format!("{:.2}", number(row, "set_p50_ms")),
            format!("{:.2}", number(row, "set_p99_ms")),
            format!("{:.2}", number(row, "get_bytes_per_s") / 1e9),
            format!("{:.2}", number(row, "get_p50_ms")),
            format!("{:.2}", number(row, "get_p99_ms")),
            format!("{:.3}", number(row, "memory_per_value_byte")),
        ]);
    }
    output::table(&rows);
    let [tier, others @ ..] = report else { return };
    for other in others {
        let ratio = |name| number(tier, name) / number(other, name);
        output::line(format!(
            "cairn tier / {}: SET {:.2}, GET {:.2}, memory {:.2} ({})",
            other["server"].as_str().unwrap_or_default(),
            ratio("set_bytes_per_s"),
            ratio("get_bytes_per_s"),
            ratio("memory_per_value_byte"),
            other["version"].as_str().unwrap_or_default(),
        ));
    }
}
