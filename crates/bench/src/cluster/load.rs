//! All sources of block changes, on one thread.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use cairn_net::security::Credentials;

use super::measure::{Options, Shared, SourceBatches};
use super::process_stats;
use super::source::{Content, PushOptions, Source};

/// The activity of the sources until [`Load::run`] returns.
#[derive(Clone, Copy, Debug)]
pub enum Phase {
    /// Push until every source has stored all chains, or all batches of the trace.
    Fill,
    /// Push batches that store one chain and remove one, for a given time: at `rate` block changes per second over all
    /// sources, or as fast as possible.
    Push { rate: Option<f64>, length: Duration },
}

/// The sources.
pub struct Load {
    address: SocketAddr,
    shared: Arc<Shared>,
    content: Content,
    /// Block changes per batch in [`Phase::Push`].
    changes_per_batch: usize,
    sources: Vec<Source>,
}

impl Load {
    /// Sources that store and remove generated chains; `address` is the leader's.
    pub fn chains(options: &Options, address: SocketAddr, shared: Arc<Shared>) -> Self {
        let chains = options.preload_blocks / (options.sources * options.chain_blocks).max(1);
        Self {
            address,
            shared,
            content: Content::Chains {
                blocks: options.chain_blocks,
                kept: chains.max(1) as u64,
            },
            changes_per_batch: options.chain_blocks * 2,
            sources: (0..options.sources).map(|i| Source::new("bench", i)).collect(),
        }
    }

    /// Sources that push the batches of a trace.
    pub fn trace(batches: SourceBatches, address: SocketAddr, shared: Arc<Shared>) -> Self {
        Self {
            address,
            shared,
            changes_per_batch: 0,
            sources: (0..batches.len()).map(|i| Source::new("trace", i)).collect(),
            content: Content::Trace(Arc::new(batches)),
        }
    }

    /// Runs one phase until the index has acknowledged everything; returns the CPU time of the sources.
    pub async fn run(&mut self, phase: Phase) -> anyhow::Result<Duration> {
        self.shared.stop.store(false, Ordering::Relaxed);
        let sources = std::mem::take(&mut self.sources);
        let (address, shared, content, changes_per_batch) = (
            self.address,
            self.shared.clone(),
            self.content.clone(),
            self.changes_per_batch,
        );
        let pushing = tokio::task::spawn_blocking(move || {
            let cpu_start = process_stats::thread_cpu();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .context("cannot start the async runtime")?;
            let sources = runtime.block_on(push_all(sources, address, shared, (content, changes_per_batch), phase))?;
            anyhow::Ok((sources, process_stats::thread_cpu().saturating_sub(cpu_start)))
        });
        let (sources, cpu) = pushing.await.context("the sources' thread panicked")??;
        self.sources = sources;
        Ok(cpu)
    }
}

async fn push_all(
    sources: Vec<Source>,
    address: SocketAddr,
    shared: Arc<Shared>,
    (content, changes_per_batch): (Content, usize),
    phase: Phase,
) -> anyhow::Result<Vec<Source>> {
    let channel = Credentials::default().client_channel(&address.to_string())?;
    let changes_per_round = changes_per_batch as f64 * sources.len() as f64;
    let options = PushOptions {
        channel,
        shared: shared.clone(),
        content,
        fill: matches!(phase, Phase::Fill),
        interval: match phase {
            Phase::Fill | Phase::Push { rate: None, .. } => None,
            Phase::Push { rate: Some(rate), .. } => Some(Duration::from_secs_f64(changes_per_round / rate.max(1.0))),
        },
    };
    let mut running = tokio::task::JoinSet::new();
    for source in sources {
        running.spawn(source.push(options.clone()));
    }
    if let Phase::Push { length, .. } = phase {
        let start = Instant::now();
        while start.elapsed() < length && !shared.stop.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        shared.stop.store(true, Ordering::Relaxed);
    }
    let mut sources = Vec::new();
    while let Some(source) = running.join_next().await {
        sources.push(source.context("a source panicked")??);
    }
    sources.sort_by_key(|source| source.number);
    Ok(sources)
}
