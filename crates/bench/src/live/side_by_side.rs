//! The measurement behind all reports: runs several routers at the same time, each in front of its own engines with
//! empty caches.

use std::time::Duration;

use anyhow::Context;
use cairn_cli::interrupt::Interrupt;
use cairn_fleet::engine_model::Timing;
use cairn_replay::Options;
use futures::future::join_all;
use serde::Serialize;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::LiveBenchArgs;
use super::client::{self, Log, Plan};
use super::cluster::{Cluster, Shape};
use super::cpu_use::{self, CpuUse};
use super::engines::Engines;
use super::targets::Target;

/// Engines accept at least this length, for the request that shows whether a router serves.
pub const FIRST_REQUEST_TOKENS: u32 = 2_200;
/// Default cache size of each engine in KV tokens. A run has the traffic of ten minutes in one minute, so caches are a
/// tenth of the size for large models on GPUs.
const CAPACITY_TOKENS: u64 = 64_000;
/// Tokens per engine block, the default of vLLM.
const BLOCK_SIZE: u32 = 16;
/// Time between the last router's start and the first request. Some routers serve before they know all engines.
const SETTLE: Duration = Duration::from_secs(2);
/// Delay of each router's requests after the previous router's, so that equal requests don't wait for the same CPU.
const STAGGER: Duration = Duration::from_millis(5);

/// The fleet behind each router. By default, the engines compute 5,000 prompt tokens per second, like a large model on
/// few GPUs.
pub fn fleet(args: &LiveBenchArgs, engines: &Engines) -> anyhow::Result<Options> {
    let options = Options {
        engines: args.engines,
        routers: args.routers.unwrap_or(1),
        capacity_tokens: CAPACITY_TOKENS,
        block_size: args.block_size.unwrap_or(BLOCK_SIZE),
        timing: Some(Timing {
            step_base_s: 0.012,
            prefill_token_s: 2e-4,
            prefill_pair_s: 2e-9,
            ..Timing::llama_8b_h100()
        }),
        ..Options::default()
    };
    let options = engines.options(args.capacity_tokens, options);
    options.validate()?;
    Ok(options)
}

/// What one target has done.
pub struct Run {
    /// The log of the target's client.
    pub client: Log,
    /// See [`Cluster::requests_by_rank`].
    pub requests_by_rank: Vec<u64>,
}

/// The runs of the targets of one measurement, and the CPU use of the machine meanwhile.
pub type Measured = (Vec<Run>, CpuUse);

/// The measurements of one command, until it is interrupted.
pub struct Session {
    runtime: Runtime,
    pub interrupt: Interrupt,
}

impl Session {
    pub fn new() -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();
        Ok(Self {
            runtime: runtime.context("cannot start the async runtime")?,
            interrupt: Interrupt::watch()?,
        })
    }

    /// Runs a client for each target; `None` after an interruption. `plan` gets the routers' URLs and the client's start. There is one
    /// shape for all targets, or one for each.
    pub fn measure(
        &self,
        shapes: &[Shape],
        targets: &[&Target<'_>],
        plan: impl Fn(&Target<'_>, Vec<String>, Instant) -> Plan,
    ) -> anyhow::Result<Option<Measured>> {
        self.runtime
            .block_on(self.interrupt.or(measure(shapes, targets, plan)))
            .transpose()
    }

    /// Runs other work with this session's runtime.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Prints a report as JSON or with `print`. Then fails if the command was interrupted.
    pub fn report<R: Serialize>(&self, args: &LiveBenchArgs, report: &R, print: impl Fn(&R)) -> anyhow::Result<()> {
        if args.json {
            crate::version::print_json(report)?;
        } else {
            crate::version::print()?;
            print(report);
        }
        self.interrupt.check()
    }
}

async fn measure(
    shapes: &[Shape],
    targets: &[&Target<'_>],
    plan: impl Fn(&Target<'_>, Vec<String>, Instant) -> Plan,
) -> anyhow::Result<Measured> {
    let mut clusters = Vec::new();
    for (target, shape) in targets.iter().zip(shapes.iter().cycle()) {
        let cluster = Cluster::start(shape, &target.front).await;
        clusters.push(cluster.with_context(|| format!("cannot start {}", target.name))?);
    }
    let start = Instant::now() + SETTLE;
    let clients = targets.iter().zip(&clusters).zip(0u32..);
    let clients = clients.map(|((target, cluster), at)| plan(target, cluster.routers.clone(), start + STAGGER * at));
    let clients: Vec<_> = clients.map(|plan| tokio::spawn(client::run(plan))).collect();
    tokio::time::sleep_until(start).await;
    let (finished, cpu) = cpu_use::during(join_all(clients)).await?;
    let spreads = join_all(clusters.iter().map(Cluster::requests_by_rank)).await;
    join_all(clusters.into_iter().map(Cluster::stop)).await;
    let runs = finished.into_iter().zip(spreads).map(|(client, spread)| {
        Ok(Run {
            client: client.context("a client panicked")?,
            requests_by_rank: spread?,
        })
    });
    Ok((runs.collect::<anyhow::Result<_>>()?, cpu))
}
