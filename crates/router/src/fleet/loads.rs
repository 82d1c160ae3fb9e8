//! Reads the load of engines that have no agent for that: for a trainer's router, for headroom, and for recordings.
//!
//! Rollouts aren't streamed, so only a report shows that rollouts wait for an engine's memory. Without reports, the
//! queue would hold none back. Headroom needs the reports to find an engine's slots.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_facts::Loads;
use cairn_routing::{LoadReport, WorkerEvent};
use tokio::task::JoinSet;

use crate::fleet::cluster::Cluster;
use crate::fleet::engine_api::EngineApi;
use crate::fleet::engines::Engine;
use crate::fleet::pool::Worker;
use crate::fleet::routing_core::RoutingCore;
use crate::upstream::Upstream;

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the loads whenever they are needed, for as long as the router runs.
pub(crate) async fn run(
    cluster: Arc<Cluster>,
    routing: Arc<RoutingCore>,
    upstream: Upstream,
    are_needed: impl Fn() -> bool,
) {
    let (mut tasks, mut reading) = (JoinSet::new(), HashSet::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        while let Some(Ok(engine)) = tasks.try_join_next() {
            reading.remove(&engine);
        }
        if !are_needed() {
            continue;
        }
        let fleet = cluster.fleet();
        for ranks in fleet
            .pools
            .iter()
            .flat_map(|pool| pool.workers.chunk_by(|a, b| a.engine.tag == b.engine.tag))
        {
            let engine = ranks[0].engine.clone();
            if !ranks[0].source.is_empty() || !engine.serves() || engine.is_asleep() || !reading.insert(engine.tag) {
                continue;
            }
            let (ranks, routing, upstream) = (ranks.to_vec(), routing.clone(), upstream.clone());
            tasks.spawn(async move {
                let asked = routing.now();
                let load_of = read(&engine, &upstream, TIMEOUT).await;
                for worker in ranks {
                    if let Some(report) = load_of(&worker) {
                        let age = routing.now().since(asked);
                        routing.handle_worker(worker.id, WorkerEvent::Load(LoadReport { age, ..report }));
                    }
                }
                engine.tag
            });
        }
    }
}

/// Reads an engine once. The result gives the load of each worker.
pub(crate) async fn read(
    engine: &Engine,
    upstream: &Upstream,
    timeout: Duration,
) -> impl Fn(&Worker) -> Option<LoadReport> + use<> {
    let mut loads = Loads::read(&EngineApi::new(engine, upstream, timeout), engine.engine_type())
        .await
        .ok();
    if let Some(loads) = &mut loads {
        loads.clear_stale(Instant::now(), engine.engine_type(), &mut engine.stale_load.lock());
    }
    move |worker| {
        let load = loads.as_ref()?.of_rank(worker.spec.rank, worker.spec.ranks)?;
        Some(LoadReport {
            running: load.running,
            waiting: load.waiting,
            kv_usage: load.kv_usage,
            // Routing learns an engine's slots and speed from this count.
            generated_tokens: load.generated_tokens,
            ..LoadReport::default()
        })
    }
}
