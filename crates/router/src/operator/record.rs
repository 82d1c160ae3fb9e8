//! Serves `POST /cairn/record`: the recorded requests with keyed ids, and what the router knows of their engines.

use std::sync::Arc;

use cairn_blocks::Namespace;
use cairn_index::Role;
use cairn_routing::{Accuracy, WorkerFacts};
use futures::future::join_all;
use hyper::body::Incoming;
use siphasher::sip::SipHasher24;

use crate::error::ApiError;
use crate::fleet::properties;
use crate::operator::Operator;
use crate::pipeline::choose::policies::pool_policy;
use crate::pipeline::prepare::target_of;
use crate::pipeline::track::recordings::{RECORDINGS_MAX, Recording};
use crate::record::{Arrival, BLOCK_SIZES, Engines, Page, Poll};

/// Ids have 53 bits, which every JSON reader keeps.
const ID_MASK: u64 = (1 << 53) - 1;
/// Without agents, the router reads the cache size of so many engines.
const ENGINES_READ_MAX: usize = 16;
/// Workers differ if one has this multiple of another's cache size or prefill time.
const UNEQUAL_FROM: f64 = 1.2;

/// Answers a poll with the JSON of a [`Page`].
pub(crate) async fn serve(operator: &Operator, body: &mut Incoming) -> Result<String, ApiError> {
    let poll = serde_json::from_slice::<Poll>(&operator.bodies.read(body, false).await?.bytes).ok();
    let poll = poll
        .filter(|poll| BLOCK_SIZES.contains(&poll.block_size))
        .ok_or_else(|| {
            let message =
                "the body needs `key` (16 bytes), `block_size` (16, 64, 128 or 512) and `then`; use `cairn record`";
            ApiError::invalid("invalid_value", message)
        })?;
    let recording = match operator.recordings.find(poll.key) {
        Some(recording) => recording,
        None => start(operator, &poll).await?,
    };
    let (mut buffer, counts) = operator.recordings.collect(&recording, poll.then);
    let key = SipHasher24::new_with_key(&poll.key);
    let engines = engines(operator, &recording, &key);
    // A full buffer takes too long for a thread that also carries requests.
    let writing = tokio::task::spawn_blocking(move || {
        for arrival in &mut buffer.arrivals {
            apply_key(arrival, &key, recording.block_size);
        }
        let page = Page {
            part: recording.part,
            now_us: recording.started.elapsed().as_micros() as u64,
            counts,
            arrivals: buffer.arrivals,
            ends: buffer.ends,
            engines,
        };
        serde_json::to_string(&page).expect("a page has no maps")
    });
    writing
        .await
        .map_err(|_| ApiError::unavailable("draining", "this router is shutting down"))
}

async fn start(operator: &Operator, poll: &Poll) -> Result<Arc<Recording>, ApiError> {
    let fleet = operator.cluster.fleet();
    let target = target_of(&fleet, poll.model.as_deref()).map_err(|_| {
        let names: Vec<&str> = fleet
            .pools
            .iter()
            .filter_map(|pool| pool.models.first())
            .map(String::as_str)
            .collect();
        if names.is_empty() {
            return ApiError::unavailable(
                "no_engine",
                "the router knows no model yet; record when its engines are ready",
            );
        }
        let message = format!(
            "a recording is of one model; use --model with one of: {}",
            names.join(", ")
        );
        ApiError::invalid("model_missing", message).at("model")
    })?;
    let without_size = target
        .pool
        .workers
        .iter()
        .filter(|worker| worker.spec.capacity_blocks == 0 && !worker.engine.is_down());
    let reads: Vec<_> = without_size
        .take(ENGINES_READ_MAX)
        .map(|worker| properties::settings(&worker.engine, &operator.upstream, true))
        .collect();
    let settings = join_all(reads).await.into_iter().flatten().collect();
    let pools = std::iter::once(target.pool)
        .chain(target.variants())
        .map(|pool| pool.name.clone());
    operator
        .recordings
        .start(poll.key, pools.collect(), settings, poll.block_size)
        .ok_or_else(|| {
            let message =
                format!("{RECORDINGS_MAX} recordings are running; stop one. One without a reader ends after a minute");
            ApiError::unavailable("too_many_recordings", message)
        })
}

fn keyed(key: &SipHasher24, value: u64, position: usize) -> u64 {
    key.hash([value.to_le_bytes(), (position as u64).to_le_bytes()].as_flattened()) & ID_MASK
}

/// Replaces all hashes that follow from content alone. Blocks without a key get ids that no other prompt has.
fn apply_key(arrival: &mut Arrival, key: &SipHasher24, block_size: u32) {
    arrival.session = arrival.session.map(|session| keyed(key, session, 0));
    for prompt in &mut arrival.prompts {
        prompt.ids.resize((prompt.tokens / block_size) as usize, rand::random());
        for (position, id) in prompt.ids.iter_mut().enumerate() {
            *id = keyed(key, *id, position);
        }
    }
}

fn engines(operator: &Operator, recording: &Recording, key: &SipHasher24) -> Option<Engines> {
    let Recording { pools, settings, .. } = recording;
    let fleet = operator.cluster.fleet();
    let pool = pools.iter().find_map(|name| fleet.pool(name))?;
    let namespace = Namespace {
        seed: fleet.seed,
        pool: &pool.name,
        block_size: pool.block_size,
        adapter: "",
        salt: "",
    };
    let (routing, now) = (operator.routing.lock(), operator.routing.now());
    let serves =
        |facts: &&WorkerFacts| pools.contains(&facts.pool) && facts.healthy && !facts.draining && !facts.asleep;
    let workers: Vec<&WorkerFacts> = routing.workers().filter(serves).collect();
    let ids = || workers.iter().map(|facts| facts.worker);
    let mut speeds: Vec<_> = ids().filter_map(|id| routing.speeds(id)).collect();
    speeds.sort_unstable_by_key(|speeds| speeds.prefill_ns_per_token);
    let sizes: Vec<u64> = workers
        .iter()
        .map(|facts| facts.capacity_tokens)
        .chain(settings.iter().map(|settings| settings.capacity_tokens))
        .filter(|tokens| *tokens > 0)
        .collect();
    let loads: Vec<_> = ids().map(|id| routing.load(now, id)).collect();
    let accuracy = routing.accuracy(&pool.name);
    let doubts = [
        (
            are_unequal(sizes.iter().copied()),
            "The engines' caches differ in size. The mean size was saved.",
        ),
        (
            are_unequal(speeds.iter().map(|speeds| speeds.prefill_ns_per_token.into())),
            "The engines differ in speed. The timings are those of the median engine.",
        ),
        (
            workers.iter().any(|facts| facts.role != Role::Both),
            "The fleet has prefill and decode engines. Replay needs --prefill and --decode to simulate that.",
        ),
        (
            workers.iter().any(|facts| facts.has_tier),
            "The fleet has a CPU tier or a store. Replay needs its size in --cpu-tokens or --shared-tokens.",
        ),
        (
            pool.workers.iter().any(|worker| worker.spec.ranks > 1),
            "Each data-parallel rank counts as one engine.",
        ),
        (
            workers.iter().any(|facts| facts.is_approximate()),
            "Without KV events from agents, the routers estimated cache hits, so the timings are less exact.",
        ),
        (
            accuracy.first_token.is_none(),
            "Without streamed responses, the routers saw no first tokens, so the timings are less exact.",
        ),
        (
            accuracy.unfit() != Accuracy::default(),
            "The timings predicted the engines badly. Measure them with `cairn calibrate`.",
        ),
    ];
    Some(Engines {
        model: pool.models.first().unwrap_or(&pool.name).clone(),
        namespace: keyed(key, namespace.root().0, 0),
        policy: pool_policy(&operator.config, pool).ok()?,
        workers: workers.len() as u32,
        speeds: *speeds.get(speeds.len() / 2)?,
        observations: routing.observations(&pool.name),
        capacity_tokens: sizes.iter().sum::<u64>().checked_div(sizes.len() as u64),
        slots: ids()
            .filter_map(|id| routing.slots(id))
            .chain(
                settings
                    .iter()
                    .map(|settings| settings.slots)
                    .filter(|slots| *slots > 0),
            )
            .min(),
        own_requests: loads.iter().map(|load| u64::from(load.own.requests)).sum(),
        all_requests: loads.iter().map(|load| u64::from(load.in_flight())).sum(),
        doubts: doubts
            .iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, doubt)| (*doubt).to_owned())
            .collect(),
    })
}

fn are_unequal(values: impl Iterator<Item = u64>) -> bool {
    let (least, most) = values.fold((u64::MAX, 0), |(least, most), value| {
        (least.min(value), most.max(value))
    });
    most as f64 >= UNEQUAL_FROM * least as f64
}
