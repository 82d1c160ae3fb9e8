//! `cairn bench router`: latency and CPU that a router adds to a request, relative to a direct connection to the engine, and
//! optionally the same for other routers.

mod cached_prefixes;
mod calibration;
mod cpu;
mod load;
mod mock;
mod prompts;
pub mod relay;
mod rows;
mod sessions;
mod target;
mod turns;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use clap::Args;
use serde_json::{Value, json};

use self::calibration::Calibration;
use self::load::Shape;
pub use self::prompts::MODEL;
use self::prompts::Sharing;
use self::target::Target;
use crate::other_routers::{DYNAMO, Installed, OTHER_ROUTERS};

/// Time between two chunks of a response when the CPU per chunk is measured.
const CHUNK_GAP: Duration = Duration::from_millis(3);

/// Arguments of `cairn bench router`.
#[derive(Args, Debug)]
pub struct RouterBenchArgs {
    /// Also measure other routers (sglang-router, smg, vllm-router) and a plain TCP relay.
    #[arg(long)]
    compare: bool,
    /// Directory with a Python virtual environment for each other router, such as DIR/smg.
    #[arg(
        long,
        value_name = "DIR",
        env = "CAIRN_PEERS_DIR",
        default_value = "target/peers-venv"
    )]
    compare_venv: PathBuf,
    /// Routing policy of the other routers, under their own name for it, such as `round_robin`.
    #[arg(long, value_name = "NAME", default_value = "cache_aware")]
    compare_policy: String,
    /// Number of mock engines behind each router.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=4_096))]
    engines: u16,
    /// Send only a few requests, to check that the benchmark works. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Measure only one kind of request, given as prompt bytes, response type and number of connections, such as
    /// `32768:whole:1`. Response types: `whole`, `stream`, or `paced` (a stream with pauses, to measure the CPU per chunk).
    /// `turns` measures only the turns of coding agents.
    #[arg(long, value_name = "BYTES:KIND:CONNECTIONS", value_parser = only)]
    only: Option<Only>,
    /// Directory with the `tokenizer.json` for the turns of coding agents; by default the built-in tokenizer.
    #[arg(long, value_name = "DIR")]
    tokenizer: Option<PathBuf>,
    /// Number of requests per row; by default it depends on the kind of request.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(3..=1_000_000))]
    requests: Option<u32>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Only {
    Instant {
        bytes: usize,
        stream: bool,
        connections: usize,
    },
    Paced,
    Turns,
}

impl RouterBenchArgs {
    fn wants(&self, shape: Shape) -> bool {
        let (bytes, stream, connections) = (shape.bytes, shape.stream, shape.connections);
        let kind = Only::Instant {
            bytes,
            stream,
            connections,
        };
        match self.only {
            None => true,
            Some(only) => only == kind && !matches!(shape.sharing, Sharing::Unique),
        }
    }

    fn wants_paced(&self) -> bool {
        self.only.is_none_or(|only| only == Only::Paced)
    }

    fn requests(&self, quick: usize, full: usize) -> usize {
        match self.requests {
            Some(requests) => requests as usize,
            None if self.quick => quick,
            None => full,
        }
    }
}

fn only(text: &str) -> Result<Only, String> {
    let invalid = || {
        format!(
            "`{text}` is not a kind of request; use BYTES:KIND:CONNECTIONS with 2048 or 32768, whole or stream, and 1 or 32, such as \
             32768:whole:1; or use 2048:paced:32, or turns"
        )
    };
    if text == "turns" {
        return Ok(Only::Turns);
    }
    let [bytes, kind, connections] = text.split(':').collect::<Vec<_>>()[..] else {
        return Err(invalid());
    };
    match (bytes.parse(), kind, connections.parse()) {
        (Ok(2048), "paced", Ok(32)) => Ok(Only::Paced),
        (Ok(bytes @ (2048 | 32_768)), "whole" | "stream", Ok(connections @ (1 | 32))) => Ok(Only::Instant {
            bytes,
            stream: kind == "stream",
            connections,
        }),
        _ => Err(invalid()),
    }
}

/// Runs the benchmark and prints the results.
pub fn run(args: RouterBenchArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let interrupt = Interrupt::watch()?;
    let (mut runs, mut calibration, mut extra) = (Vec::new(), Calibration::default(), serde_json::Map::new());
    let measured = runtime.block_on(interrupt.or(measure(&args, &mut runs, &mut calibration, &mut extra)));
    measured.transpose()?;
    extra.insert("calibration_ms".into(), json!(round1(calibration.median_ms())));
    extra.insert("slowdown".into(), json!(round2(calibration.slowdown())));
    extra.insert("runs".into(), Value::Array(runs));
    let report = Value::Object(extra);
    if args.json {
        crate::version::print_json(&report)?;
    } else {
        crate::version::print()?;
        print(&report);
    }
    interrupt.check()
}

/// Adds each result once complete: a row to `runs`, everything else to `extra`.
async fn measure(
    args: &RouterBenchArgs,
    runs: &mut Vec<Value>,
    calibration: &mut Calibration,
    extra: &mut serde_json::Map<String, Value>,
) -> anyhow::Result<()> {
    let others = OTHER_ROUTERS
        .into_iter()
        .filter(|router| args.compare && *router != DYNAMO);
    let others: Vec<Installed> = others
        .map(|router| router.find(&args.compare_venv))
        .collect::<Result<_, _>>()?;
    let versions = others.iter().map(|other| (other.router.name, other.version.as_str()));
    extra.insert("other_versions".into(), versions.collect());
    if args.only.is_none_or(|only| only == Only::Turns) {
        extra.insert("turns".into(), turns::measure(args, &others).await?.into());
    }
    if args.only == Some(Only::Turns) {
        return Ok(());
    }
    let mut setup = Setup::start(args, &others, Duration::ZERO).await?;
    let seconds = if args.quick { 1 } else { 5 };
    extra.insert(
        "idle_cpu_ms_per_s".into(),
        json!(idle_cpu_ms_per_s(setup.targets[0].pid, seconds).await?),
    );
    let rows = instant_rows(args);
    let progress = Progress::new(
        "measuring",
        ((rows.len() + usize::from(args.wants_paced())) * rows::ROUNDS) as u64,
    );
    for (shape, requests) in rows {
        runs.extend(rows::measure(&setup, shape, requests, 0, calibration, &progress).await?);
    }
    if args.wants_paced() {
        // Stop the first set of routers before starting the next: idle routers use CPU too.
        drop(setup);
        setup = Setup::start(args, &others, CHUNK_GAP).await?;
        let shape = Shape {
            bytes: 2048,
            stream: true,
            connections: 32,
            sharing: Sharing::Shared,
        };
        let requests = args.requests(64, 960);
        let gap_ms = CHUNK_GAP.as_millis() as u64;
        runs.extend(rows::measure(&setup, shape, requests, gap_ms, calibration, &progress).await?);
    }
    drop(setup);
    extra.insert(
        "tokenised_mb_per_s".into(),
        json!(cached_prefixes::tokenized_mb_per_s()?),
    );
    Ok(())
}

/// The mock engines, and all measured routers in front.
struct Setup {
    engines: mock::Mocks,
    targets: Vec<Target>,
}

impl Setup {
    async fn start(args: &RouterBenchArgs, others: &[Installed], gap: Duration) -> anyhow::Result<Self> {
        let engines = mock::Mocks::start(args.engines.into(), "bench", gap)?;
        let mut targets = vec![Target::cairn(&engines.urls).await?];
        if args.compare {
            targets.push(Target::relay(&engines.urls).await?);
            for other in others {
                targets.push(Target::other(other, &args.compare_policy, &engines.urls).await?);
            }
        }
        Ok(Self { engines, targets })
    }
}

/// Kinds of requests to engines that respond immediately, with the number of requests of each.
fn instant_rows(args: &RouterBenchArgs) -> Vec<(Shape, usize)> {
    let mut rows = Vec::new();
    for bytes in [2048, 32_768] {
        for (stream, connections, sharing) in [
            (false, 1, Sharing::Shared),
            (true, 1, Sharing::Shared),
            (false, 32, Sharing::Shared),
            (true, 32, Sharing::Shared),
            (false, 1, Sharing::Unique),
        ] {
            let shape = Shape {
                bytes,
                stream,
                connections,
                sharing,
            };
            if args.wants(shape) {
                rows.push((shape, args.requests(60, if bytes == 2048 { 1500 } else { 600 })));
            }
        }
    }
    rows
}

/// CPU time of a router without requests.
async fn idle_cpu_ms_per_s(pid: u32, seconds: u64) -> anyhow::Result<f64> {
    let before = cpu::of_process(pid)?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let spent = cpu::of_process(pid)?.saturating_sub(before);
    Ok(round1(spent.as_secs_f64() * 1e3 / seconds as f64))
}

fn round1(x: f64) -> f64 {
    (x * 10.0).round() / 10.0
}

fn round2(x: f64) -> f64 {
    (x * 100.0).round() / 100.0
}

/// Waits until a completion request to `url` succeeds.
pub async fn wait_until_serving(url: &str, within: Duration) -> anyhow::Result<()> {
    let shape = Shape {
        bytes: 2048,
        stream: false,
        connections: 1,
        sharing: Sharing::Shared,
    };
    let deadline = Instant::now() + within;
    loop {
        match load::run(url, shape, 1, 1).await {
            Ok(outcome) if outcome.errors == 0 => return Ok(()),
            Ok(_) | Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(100)).await,
            Ok(_) => bail!("{url} responds with errors"),
            Err(error) => return Err(error),
        }
    }
}

/// A head with the `columns`, and a line with these members of each row.
fn table(columns: &[&str], rows: &[Value]) -> Vec<Vec<String>> {
    let cell = |row: &Value, column: &str| row[column].to_string().trim_matches('"').to_owned();
    let mut lines = vec![Vec::from_iter(columns.iter().map(|column| (*column).to_owned()))];
    lines.extend(
        rows.iter()
            .map(|row| Vec::from_iter(columns.iter().map(|column| cell(row, column)))),
    );
    lines
}

fn print(report: &Value) {
    if let Some(rows) = report["turns"].as_array() {
        turns::print(rows);
    }
    for (name, version) in report["other_versions"].as_object().into_iter().flatten() {
        output::line(format!("{name} reports the version {version}"));
    }
    let Some(runs) = report["runs"].as_array().filter(|runs| !runs.is_empty()) else {
        return;
    };
    let columns = [
        "router",
        "bytes",
        "stream",
        "connections",
        "prompts",
        "direct_p50_us",
        "router_p50_us",
        "added_p50_us",
        "added_p99_us",
        "cpu_us_per_request",
        "cpu_us_per_chunk",
        "requests_per_s",
        "errors",
    ];
    output::table(&table(&columns, runs));
    output::line(format!(
        "idle router: {} ms CPU per second; tokenizer: {} MB/s; calibration loop: {} ms, {} times its fastest run",
        report["idle_cpu_ms_per_s"], report["tokenised_mb_per_s"], report["calibration_ms"], report["slowdown"]
    ));
}
