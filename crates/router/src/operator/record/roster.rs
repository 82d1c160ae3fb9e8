//! Describes each worker of a recording, and the tiers that the workers read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_facts::EngineMetrics;
use cairn_index::{IndexState, Reach, Role, Tier, WorkerId};
use cairn_routing::{Micros, WorkerFacts};
use rand::seq::IndexedRandom;
use siphasher::sip::SipHasher24;

use super::keys::keyed;
use crate::fleet::Fleet;
use crate::fleet::engine_api::EngineApi;
use crate::fleet::pool::Worker;
use crate::operator::Operator;
use crate::pipeline::track::recordings::{Recording, place_of};
use crate::record::{self, Place, Roster};

/// A poll's longest wait for an engine's load.
pub(super) const LOAD_TIMEOUT: Duration = Duration::from_millis(200);

/// Whether a worker takes the requests of these pools.
pub(super) fn serves(facts: &WorkerFacts, pools: &[String]) -> bool {
    pools.contains(&facts.pool) && facts.healthy && !facts.draining && !facts.asleep
}

/// `None` for a recording without a pool.
pub(super) async fn read(operator: &Operator, recording: &Recording, key: &SipHasher24) -> Option<Roster> {
    let fleet = operator.cluster.fleet();
    let pools = || fleet.pools.iter().filter(|pool| recording.pools.contains(&pool.name));
    let all: Vec<&Worker> = pools().flat_map(|pool| &pool.workers).collect();
    sample_adapter_slots(operator, &all).await;
    let tiers = Tiers::of(&operator.cluster.view().index(), &fleet, &recording.pools);
    let queue = operator.cluster.live.queue();
    let (config, locked) = (&operator.config, operator.routing.lock());
    let routing = locked.status();
    let with_facts = all
        .iter()
        .filter_map(|worker| Some((*worker, routing.worker(worker.id)?)));
    let serving: Vec<_> = with_facts
        .filter(|(_, facts)| serves(facts, &recording.pools))
        .collect();
    let mut hosts: BTreeMap<&str, BTreeSet<Place>> = BTreeMap::new();
    for (worker, _) in &serving {
        hosts.entry(&worker.spec.host).or_default().insert(place_of(worker));
    }
    hosts.retain(|host, _| tiers.of_hosts.contains_key(*host));
    let workers = serving.iter().filter_map(|(worker, facts)| {
        let (place, spec) = (place_of(worker), &worker.spec);
        let read = recording.settings.iter().find(|(tag, _)| *tag == worker.engine.tag);
        let read = read.map(|(_, settings)| settings);
        let of_host = tiers.of_hosts.get(&spec.host).zip(hosts.get(spec.host.as_str()));
        Some(record::Worker {
            place: Place {
                engine: keyed(key, place.engine, 0),
                ..place
            },
            prefills: facts.role != Role::Decode,
            decodes: facts.role != Role::Prefill,
            speeds: routing.speeds(worker.id)?,
            capacity_tokens: known(facts.capacity_tokens).or_else(|| known(read?.cache.capacity_tokens())),
            cpu_tokens: tiers.of_workers.get(&worker.id).unwrap_or(&0)
                + of_host.map_or(0, |(tokens, places)| tokens / places.len() as u64),
            named_slots: known(facts.max_num_seqs).or_else(|| known(read?.slots)),
            assumed_slots: routing.slots(worker.id),
            adapter_slots: known(worker.engine.adapter_slots.load(Ordering::Relaxed)),
            step_tokens: known(spec.max_batched_tokens).or_else(|| known(read?.max_batched_tokens)),
        })
    });
    let engines = |places: &BTreeSet<Place>| places.iter().map(|place| place.engine).collect::<BTreeSet<_>>().len();
    let targets = fleet.targets_of(recording.pools.first()?);
    Some(Roster {
        workers: workers.collect(),
        engines_per_host: hosts.values().map(engines).max().unwrap_or(0) as u32,
        shared_tokens: tiers.shared,
        has_queue: queue.enabled,
        targets_ms: [targets.first_token, targets.output_token].map(|time| time.map(|Micros(us)| us / 1_000)),
        target_share: targets.share,
        deadline_ms: known(queue.deadline_ms),
        disaggregation: config.disaggregation,
        decoders_serve_whole: serving
            .iter()
            .all(|(_, facts)| facts.role != Role::Decode || facts.decode_serves_whole),
        adapters_differ: serving.windows(2).any(|pair| pair[0].0.adapters != pair[1].0.adapters),
    })
}

fn known<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// Agents report an engine's adapter slots. Without agents, each call reads the slots of one engine that has adapters.
async fn sample_adapter_slots(operator: &Operator, workers: &[&Worker]) {
    let is_unknown = |worker: &&&Worker| {
        let engine = &worker.engine;
        worker.source.is_empty()
            && !worker.adapters.is_empty()
            && worker.dialect().names.shows_slots
            && engine.adapter_slots.load(Ordering::Relaxed) == 0
    };
    let unknown: Vec<_> = workers.iter().filter(is_unknown).collect();
    let Some(engine) = unknown.choose(&mut rand::rng()).map(|worker| &worker.engine) else {
        return;
    };
    let api = EngineApi::new(engine, &operator.upstream, LOAD_TIMEOUT);
    if let Ok(Some(metrics)) = EngineMetrics::read(&api, engine.engine_type()).await {
        let slots = metrics.ranks.values().map(|rank| rank.adapters.slots).max();
        engine.adapter_slots.store(slots.unwrap_or(0), Ordering::Relaxed);
    }
}

/// The tokens outside of the GPUs, by scope: worker, host or shared. No engine reports the size of such a cache.
#[derive(Default)]
struct Tiers {
    of_workers: BTreeMap<WorkerId, u64>,
    of_hosts: BTreeMap<String, u64>,
    shared: u64,
}

impl Tiers {
    fn of(index: &IndexState, fleet: &Fleet, pools: &[String]) -> Self {
        let (registry, mut tiers) = (index.registry(), Self::default());
        for (id, holder) in registry
            .holders
            .iter()
            .filter(|(_, holder)| holder.spec.tier != Tier::Gpu)
        {
            let Some(source) = registry.sources.get(&holder.source) else {
                continue;
            };
            let worker = registry
                .workers
                .get(&source.worker)
                .filter(|worker| pools.contains(&worker.pool));
            let Some((worker, pool)) = worker.and_then(|worker| Some((worker, fleet.pool(&worker.pool)?))) else {
                continue;
            };
            // A store has one key for each chunk.
            let rule = worker.spec.chunk_rule().ok().flatten();
            let each = rule.map_or(pool.block_size.tokens(), |rule| rule.tokens);
            let tokens = index.residency().holder_blocks(*id).saturating_mul(each.into());
            match &holder.spec.reach {
                _ if tokens == 0 => {}
                Reach::Worker => *tiers.of_workers.entry(source.worker).or_default() += tokens,
                Reach::Host(host) => *tiers.of_hosts.entry(host.clone()).or_default() += tokens,
                Reach::Pool => tiers.shared += tokens,
            }
        }
        tiers
    }
}
