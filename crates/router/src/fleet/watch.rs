//! Finds out whether silent workers make progress: by their KV events, their counters, or a request for one token.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_index::{EngineType, WorkerId};
use cairn_routing::{Counters, Ending, Failure, Inquiry, Micros, Probed, WATCH_INTERVAL, WorkerEvent};
use tokio::task::JoinSet;

use crate::body::Endpoint;
use crate::fleet::Fleet;
use crate::fleet::cluster::Cluster;
use crate::fleet::engines::Health;
use crate::fleet::own_requests::get;
use crate::fleet::pool::Worker;
use crate::fleet::settings::label;
use crate::fleet::trial::Trial;
use crate::pipeline::choose::routing_core::RoutingCore;
use crate::proxy::upstream::Upstream;

/// Time after which a probe is given up, and the next one is sent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(25);
/// Time for a page of metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// Metrics that count computed and generated tokens.
const TOKENS: [&str; 3] = [
    "vllm:prompt_tokens_total",
    "vllm:generation_tokens_total",
    "sglang:realtime_tokens_total",
];
/// Metrics with the used part of the KV cache.
pub(super) const USAGE: [&str; 2] = ["vllm:kv_cache_usage_perc", "vllm:gpu_cache_usage_perc"];

/// Answers the inquiries of the routing core.
pub(crate) struct Inquirer {
    cluster: Arc<Cluster>,
    routing: Arc<RoutingCore>,
    upstream: Upstream,
    /// Each task returns the worker whose counters it has read.
    tasks: JoinSet<Option<WorkerId>>,
    reading: HashSet<WorkerId>,
    /// The results of [`event_seq`] in the last round.
    seqs: HashMap<WorkerId, Option<u64>>,
}

impl Inquirer {
    pub(crate) fn new(cluster: Arc<Cluster>, routing: Arc<RoutingCore>, upstream: Upstream) -> Self {
        Self {
            cluster,
            routing,
            upstream,
            tasks: JoinSet::new(),
            reading: HashSet::new(),
            seqs: HashMap::new(),
        }
    }

    /// Begins one round.
    pub(crate) fn inquire(&mut self, fleet: &Fleet, inquiries: Vec<(WorkerId, Inquiry)>) {
        while let Some(done) = self.tasks.try_join_next() {
            done.ok().flatten().map(|worker| self.reading.remove(&worker));
        }
        let before = std::mem::take(&mut self.seqs);
        for (id, inquiry) in inquiries {
            let Some((_, worker)) = fleet.worker(id) else { continue };
            let (worker, routing, upstream) = (worker.clone(), self.routing.clone(), self.upstream.clone());
            match inquiry {
                Inquiry::Events => {
                    let seq = event_seq(&self.cluster, id);
                    if before.get(&id).is_some_and(|before| *before != seq) {
                        routing.handle_worker(id, WorkerEvent::Progress);
                    }
                    self.seqs.insert(id, seq);
                }
                Inquiry::Counters if has_agent(&worker, &routing) || !self.reading.insert(id) => {}
                Inquiry::Counters => drop(self.tasks.spawn(async move {
                    if let Some(counters) = read_counters(&worker, &upstream).await {
                        let age = Micros(0);
                        routing.handle_worker(id, WorkerEvent::Counters { counters, age });
                    }
                    Some(id)
                })),
                Inquiry::Probe => drop(self.tasks.spawn(async move {
                    let probed = probe(&worker, &upstream).await;
                    routing.handle_worker(id, WorkerEvent::Probed(probed));
                    None
                })),
            }
        }
        for (_, worker) in fleet.workers().filter(|(_, w)| w.engine.health() == Health::Unhealthy) {
            let serves = self.routing.lock().status().condition(worker.id).serves;
            worker.engine.set_serves(serves);
        }
    }
}

fn has_agent(worker: &Worker, routing: &RoutingCore) -> bool {
    worker.engine.agent_counts_tokens() && routing.lock().status().load(worker.id).report_age.is_some()
}

/// The number of the last batch of changes that the index has from a worker.
fn event_seq(cluster: &Cluster, worker: WorkerId) -> Option<u64> {
    let index = cluster.view().index();
    let registry = index.registry();
    Some(registry.sources.get(&registry.workers.get(&worker)?.source)?.seq.0)
}

async fn read_counters(worker: &Worker, upstream: &Upstream) -> Option<Counters> {
    let (_, page) = get(&worker.engine, upstream, "/metrics", METRICS_TIMEOUT).await.ok()?;
    counters_in(&String::from_utf8_lossy(&page), worker.spec.rank, worker.spec.ranks)
}

/// `None` if the page counts no tokens.
fn counters_in(page: &str, rank: u32, ranks: u32) -> Option<Counters> {
    let sum = sums_in(page, rank, ranks);
    Some(Counters {
        tokens: sum(&TOKENS)? as u64,
        kv_usage: sum(&USAGE).unwrap_or(0.0) as f32,
    })
}

/// Adds up the named metrics of one rank, or of all if the page doesn't distinguish so many `ranks`.
pub(super) fn sums_in(page: &str, rank: u32, ranks: u32) -> impl Fn(&[&str]) -> Option<f64> {
    let rank_of = |series| {
        ["dp_rank", "engine"]
            .iter()
            .find_map(|name| label(series, name)?.parse::<u32>().ok())
    };
    let numbers: BTreeSet<u32> = page.lines().filter(|_| ranks > 1).filter_map(rank_of).collect();
    let own = numbers
        .iter()
        .nth(rank as usize)
        .copied()
        .filter(|_| numbers.len() == ranks as usize);
    move |names: &[&str]| {
        let samples = page.lines().filter_map(|line| line.rsplit_once(' '));
        let wanted = samples.filter(|(series, _)| names.contains(&series.split('{').next().unwrap_or_default()));
        wanted
            .filter(|(series, _)| own.is_none() || rank_of(series) == own)
            .filter_map(|(_, value)| value.parse::<f64>().ok())
            .reduce(|a, b| a + b)
    }
}

/// Lets a worker generate one token.
async fn probe(worker: &Worker, upstream: &Upstream) -> Probed {
    let mut trial = Trial::like(worker, Endpoint::Completions, false);
    // SGLang's own check doesn't wait in the queue, but passes on the output of any rank. A busy rank shows progress by its counters.
    if worker.engine.engine_type() == EngineType::Sglang
        && (trial.rank.is_none() || read_counters(worker, upstream).await.is_none())
    {
        trial.endpoint = None;
    }
    loop {
        match trial.send(&worker.engine, upstream, PROBE_TIMEOUT).await.0.ending() {
            Some(Ending::Done { .. }) => return Probed::Served,
            Some(Ending::Failed(Failure::Stalled)) => {}
            Some(_) | None => return Probed::Refused,
        }
        // After its own check has failed, SGLang looks paused until one passes. A paused engine gets no new probe.
        let is_unready = async || {
            matches!(
                get(&worker.engine, upstream, "/ready", METRICS_TIMEOUT).await,
                Ok((http::StatusCode::SERVICE_UNAVAILABLE, _))
            )
        };
        if trial.endpoint.is_some() || !is_unready().await {
            return Probed::Silent;
        }
        tokio::time::sleep(Duration::from_micros(WATCH_INTERVAL.0)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_summed_and_other_lines_ignored() {
        let page = "# HELP vllm:prompt_tokens_total 5\nvllm:prompt_tokens_total{model_name=\"a b\"} 10.0\n\
                    vllm:generation_tokens_total{engine=\"1\"} 2e1\nvllm:generation_tokens_total_x 1\n\
                    vllm:kv_cache_usage_perc 0.5\nvllm:generation_tokens_total oops\n";
        let counters = counters_in(page, 0, 1).unwrap();
        assert_eq!((counters.tokens, counters.kv_usage), (30, 0.5));
        assert_eq!(counters_in("vllm:kv_cache_usage_perc 0.5\n", 0, 1), None);
        let ranks = "vllm:prompt_tokens_total{engine=\"4\"} 1\nvllm:prompt_tokens_total{engine=\"5\"} 2\n";
        let tokens = |(rank, count)| counters_in(ranks, rank, count).unwrap().tokens;
        assert_eq!([(0, 2), (1, 2), (1, 3)].map(tokens), [1, 2, 3]);
    }
}
