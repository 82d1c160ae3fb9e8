//! Finds out whether silent workers make progress: by KV events, counters, or a probe.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_facts::{Activity, EngineMetrics, is_absent};
use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, Counters, Failure, Inquiry, Micros, Probed, WATCH_INTERVAL, WorkerEvent};
use tokio::task::JoinSet;

use crate::api::Endpoint;
use crate::fleet::Fleet;
use crate::fleet::cluster::Cluster;
use crate::fleet::engine_api::EngineApi;
use crate::fleet::engines::Health;
use crate::fleet::pool::Worker;
use crate::fleet::probe::Probe;
use crate::fleet::routing_core::RoutingCore;
use crate::upstream::Upstream;

/// Time after which a probe is given up, and the next probe is sent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(25);
/// Time for a page of metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers the inquiries of the routing core.
pub(crate) struct Inquirer {
    cluster: Arc<Cluster>,
    routing: Arc<RoutingCore>,
    upstream: Upstream,
    /// Each task returns the worker whose counters were read.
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
            let routing = self.routing.clone();
            match inquiry {
                Inquiry::Events => {
                    let seq = event_seq(&self.cluster, id);
                    if before.get(&id).is_some_and(|before| *before != seq) {
                        routing.handle_worker(id, WorkerEvent::Progress);
                    }
                    self.seqs.insert(id, seq);
                }
                Inquiry::Counters if has_agent(worker, &routing) || !self.reading.insert(id) => {}
                Inquiry::Counters => {
                    let worker = worker.clone();
                    let upstream = self.upstream.clone();
                    self.tasks.spawn(async move {
                        if let Some(counters) = read_counters(&worker, &upstream).await {
                            let age = Micros(0);
                            routing.handle_worker(id, WorkerEvent::Counters { counters, age });
                        }
                        Some(id)
                    });
                }
                Inquiry::Probe => {
                    let worker = worker.clone();
                    let upstream = self.upstream.clone();
                    self.tasks.spawn(async move {
                        let probed = probe(&worker, &upstream).await;
                        routing.handle_worker(id, WorkerEvent::Probed(probed));
                        None
                    });
                }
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

/// `None` if the engine counts no tokens.
async fn read_counters(worker: &Worker, upstream: &Upstream) -> Option<Counters> {
    let api = EngineApi::new(&worker.engine, upstream, METRICS_TIMEOUT);
    let metrics = EngineMetrics::read(&api, worker.spec.engine_type()).await.ok()??;
    let load = metrics.load(worker.spec.rank, worker.spec.ranks)?;
    Some(Counters {
        tokens: load.processed_tokens?,
        kv_usage: load.kv_usage,
    })
}

/// Lets a worker generate one token.
async fn probe(worker: &Worker, upstream: &Upstream) -> Probed {
    let ordinary = Probe::like(worker, Endpoint::Completions, false);
    let mut trial = ordinary;
    // SGLang's own check doesn't wait in the queue, but passes on the output of any rank. A busy rank shows progress by
    // counters.
    if worker.dialect().routes.scheduler_check.is_some()
        && (trial.rank.is_none() || read_counters(worker, upstream).await.is_none())
    {
        trial.endpoint = None;
    }
    loop {
        let (observed, _) = trial.send(&worker.engine, upstream, PROBE_TIMEOUT).await;
        // A proxy such as NVIDIA NIM's hides SGLang's own check.
        if trial.endpoint.is_none() && ordinary.endpoint.is_some() && observed.status.is_some_and(is_absent) {
            trial = ordinary;
            continue;
        }
        match observed.ending() {
            Some(AttemptResult::Done { .. }) => return Probed::Served,
            Some(AttemptResult::Failed(Failure::Stalled)) => {}
            Some(_) | None => return Probed::Refused,
        }
        // After SGLang's own check has failed, the engine looks paused until a check passes. A paused engine gets no
        // new probe.
        let api = EngineApi::new(&worker.engine, upstream, METRICS_TIMEOUT);
        let is_unready = async || Activity::read(&api, worker.spec.engine_type()).await == Some(Activity::Paused);
        if trial.endpoint.is_some() || !is_unready().await {
            return Probed::Silent;
        }
        tokio::time::sleep(Duration::from_micros(WATCH_INTERVAL.0)).await;
    }
}
