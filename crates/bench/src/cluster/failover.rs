//! `cairn bench failover`: how long an index of three nodes accepts no writes when the leader is killed or stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_net::security::{AuthChannel, Credentials};
use cairn_proto::v1;
use clap::Args;
use serde_json::json;
use tokio::task::JoinHandle;

use super::measure::STEP_TIMEOUT;
use super::nodes::Nodes;
use super::source;
use crate::stats::percentile;

/// Election timeout of the nodes: the default.
const ELECTION_TIMEOUT_MS: u64 = 1_000;
/// A write without a reply for this long is sent to the next node.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two writes.
const PAUSE: Duration = Duration::from_millis(2);
/// Time of undisturbed writes before and after each fault.
const SETTLE: Duration = Duration::from_millis(300);

/// Arguments of `cairn bench failover`.
#[derive(Args, Debug)]
pub struct FailoverBenchArgs {
    /// How often the leader is killed, and how often it is stopped.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark and prints the results.
pub fn run(args: &FailoverBenchArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let interrupt = Interrupt::watch()?;
    let mut gaps = [Vec::new(), Vec::new()];
    let measured = runtime.block_on(interrupt.or(measure(usize::from(args.rounds), &mut gaps)));
    measured.transpose()?;
    let summary = |gaps: &[Duration]| [0.5, 0.95, 1.0].map(|share| percentile(gaps, share).as_secs_f64() * 1e3);
    if args.json {
        let value = |gaps: &Vec<Duration>| {
            let [p50, p95, max] = summary(gaps);
            // An interrupted benchmark may have no measurements.
            (!gaps.is_empty()).then(|| json!({"p50_ms": p50, "p95_ms": p95, "max_ms": max}))
        };
        let report = json!({"rounds": gaps[1].len(), "killed": value(&gaps[0]), "stopped": value(&gaps[1])});
        crate::version::print_json(&report)?;
        return interrupt.check();
    }
    crate::version::print()?;
    let measured = ["killed", "stopped with SIGTERM"].into_iter().zip(&gaps);
    for (what, gaps) in measured.filter(|(_, gaps)| !gaps.is_empty()) {
        let (rounds, [p50, p95, max]) = (gaps.len(), summary(gaps));
        output::line(format!(
            "leader {what}, {rounds} times: no write succeeded for p50 {p50:.0} ms, p95 {p95:.0} ms, at most {max:.0} ms"
        ));
    }
    interrupt.check()
}

/// Adds the longest time without a successful write for each killed and each stopped leader.
async fn measure(rounds: usize, gaps: &mut [Vec<Duration>; 2]) -> anyhow::Result<()> {
    let progress = Progress::new("stopping leaders", rounds as u64 * 2);
    let dir = tempfile::tempdir().context("cannot create a directory for the nodes")?;
    let mut nodes = Nodes::start_in(dir.path(), 3, ELECTION_TIMEOUT_MS).await?;
    let addresses: Vec<String> = nodes.addresses().iter().map(ToString::to_string).collect();
    let channels: Vec<AuthChannel> = addresses
        .iter()
        .map(|address| Credentials::default().client_channel(address))
        .collect::<Result<_, _>>()?;
    source::register_one(&channels[0]).await?;
    for (gaps, is_killed) in gaps.iter_mut().zip([true, false]) {
        for _ in 0..rounds {
            let writer = Writer::start(channels.clone());
            tokio::time::sleep(SETTLE).await;
            nodes.stop_leader(is_killed).await?;
            writer.wait_for_writes().await?;
            gaps.push(writer.finish().await?);
            nodes.restart_stopped().await?;
            progress.add(1);
        }
    }
    Ok(())
}

/// Writes all the time, to the next node whenever one rejects a write.
struct Writer {
    stop: Arc<AtomicBool>,
    last: Arc<parking_lot::Mutex<Instant>>,
    task: JoinHandle<Duration>,
}

impl Writer {
    fn start(channels: Vec<AuthChannel>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let last = Arc::new(parking_lot::Mutex::new(Instant::now()));
        let (stopped, written) = (stop.clone(), last.clone());
        let task = tokio::spawn(async move {
            let (mut longest, mut node, mut turn) = (Duration::ZERO, 0, 0u64);
            while !stopped.load(Ordering::Relaxed) {
                turn += 1;
                let request = v1::SetPolicyRequest {
                    pool: source::POOL.to_owned(),
                    policy: if turn % 2 == 0 { "kv" } else { "prefix" }.to_owned(),
                };
                let mut client = v1::admin_client::AdminClient::new(channels[node].clone());
                match tokio::time::timeout(WRITE_TIMEOUT, client.set_policy(request)).await {
                    Ok(Ok(_)) => {
                        let mut last = written.lock();
                        longest = longest.max(last.elapsed());
                        *last = Instant::now();
                    }
                    Ok(Err(_)) | Err(_) => node = (node + 1) % channels.len(),
                }
                tokio::time::sleep(PAUSE).await;
            }
            longest
        });
        Self { stop, last, task }
    }

    /// Waits until writes succeed again, and a little longer.
    async fn wait_for_writes(&self) -> anyhow::Result<()> {
        let fault = Instant::now();
        while *self.last.lock() < fault + SETTLE {
            anyhow::ensure!(
                fault.elapsed() < STEP_TIMEOUT,
                "no write succeeded within {STEP_TIMEOUT:?}"
            );
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// The longest time between two successful writes.
    async fn finish(self) -> anyhow::Result<Duration> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.context("the writer panicked")
    }
}
