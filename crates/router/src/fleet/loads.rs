//! Reads the load of engines that have no agent for that: for a trainer's router, and for recordings.
//!
//! Rollouts aren't streamed, so only a report shows that they wait for an engine's memory. Without it, the queue would hold none back.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_index::EngineType;
use cairn_routing::{LoadReport, WorkerEvent};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::fleet::cluster::Cluster;
use crate::fleet::engines::Engine;
use crate::fleet::own_requests::get;
use crate::fleet::pool::Worker;
use crate::fleet::watch::{USAGE, sums_in};
use crate::pipeline::choose::routing_core::RoutingCore;
use crate::proxy::upstream::Upstream;

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Reads them for as long as the router runs.
pub(crate) async fn run(cluster: Arc<Cluster>, routing: Arc<RoutingCore>, upstream: Upstream) {
    let (mut tasks, mut reading) = (JoinSet::new(), HashSet::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        while let Some(Ok(engine)) = tasks.try_join_next() {
            reading.remove(&engine);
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

/// Reads an engine once. The result gives the load of each of its workers.
pub(crate) async fn read(
    engine: &Engine,
    upstream: &Upstream,
    timeout: Duration,
) -> impl Fn(&Worker) -> Option<LoadReport> + use<> {
    let (path, parse): (_, fn(&str, u32, u32) -> _) = match engine.engine_type() {
        EngineType::Sglang => ("/v1/loads?include=core", of_sglang),
        EngineType::Vllm => ("/metrics", of_vllm),
    };
    let (_, page) = get(engine, upstream, path, timeout).await.unwrap_or_default();
    move |worker| parse(&String::from_utf8_lossy(&page), worker.spec.rank, worker.spec.ranks)
}

/// This route needs no `--enable-metrics`.
fn of_sglang(page: &str, rank: u32, _ranks: u32) -> Option<LoadReport> {
    let page: Value = serde_json::from_str(page).ok()?;
    let load = page["loads"]
        .as_array()?
        .iter()
        .find(|load| load["dp_rank"].as_u64().unwrap_or(0) == u64::from(rank))?;
    report(["num_running_reqs", "num_waiting_reqs", "token_usage"].map(|key| load[key].as_f64()))
}

fn of_vllm(page: &str, rank: u32, ranks: u32) -> Option<LoadReport> {
    let sum = sums_in(page, rank, ranks);
    let usage = USAGE.iter().find_map(|name| sum(&[name]));
    report([
        sum(&["vllm:num_requests_running"]),
        sum(&["vllm:num_requests_waiting"]),
        usage,
    ])
}

fn report([running, waiting, usage]: [Option<f64>; 3]) -> Option<LoadReport> {
    Some(LoadReport {
        running: running? as u32,
        waiting: waiting? as u32,
        kv_usage: usage? as f32,
        ..LoadReport::default()
    })
}
