//! Serves `POST /cairn/record`: the recorded requests with keyed ids, and what the router knows of the engines.

mod keys;
mod roster;

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_blocks::Namespace;
use cairn_index::Role;
use cairn_routing::{Accuracy, Speeds, WorkerFacts};
use futures::future::join_all;
use siphasher::sip::SipHasher24;

use self::keys::keyed;
use self::roster::{LOAD_TIMEOUT, serves};
use crate::error::ApiError;
use crate::fleet::{loads, properties};
use crate::operator::Operator;
use crate::pipeline::choose::policies::pool_policy;
use crate::pipeline::track::recordings::{RECORDINGS_MAX, Recording};
use crate::proxy::client_body::ClientBody;
use crate::record::{Arrival, BLOCK_SIZES, Engines, Page, Poll};

/// Maximum number of engines whose cache size the router reads without agents.
const ENGINES_READ_MAX: usize = 16;
/// The ratio of cache sizes or prefill times from which workers count as unequal.
const UNEQUAL_FROM: f64 = 1.2;
/// One worker can't stand for all if the others differ by more than this share on average.
const DEVIATION_MAX: f64 = 0.15;

/// Answers a poll with the JSON of a [`Page`].
pub(crate) async fn serve(operator: &Operator, body: &mut ClientBody) -> Result<String, ApiError> {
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
    let key = SipHasher24::new_with_key(&poll.key);
    let mut engines = engines(operator, &recording, &key, in_flight(operator, &recording).await);
    if let Some(engines) = engines.as_mut().filter(|_| poll.wants_workers) {
        engines.roster = roster::read(operator, &recording, &key).await;
    }
    let (mut buffer, counts) = operator.recordings.collect(&recording, poll.then);
    // A full buffer takes too long for a thread that also carries requests.
    let writing = tokio::task::spawn_blocking(move || {
        for arrival in &mut buffer.arrivals {
            apply_key(arrival, &key, recording.block_size);
        }
        for attempt in buffer
            .courses
            .iter_mut()
            .filter_map(|(_, course)| course.attempt.as_mut())
        {
            for place in std::iter::once(&mut attempt.prefill).chain(&mut attempt.decode) {
                place.engine = keyed(&key, place.engine, 0);
            }
        }
        let page = Page {
            part: recording.part,
            now_us: recording.started.elapsed().as_micros() as u64,
            counts,
            arrivals: buffer.arrivals,
            ends: buffer.ends,
            courses: buffer.courses,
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
    let target = fleet.target_of(poll.model.as_deref()).map_err(|_| {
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
        .map(|worker| async move {
            let settings = properties::settings(&worker.engine, &operator.upstream, true)
                .await
                .ok()?;
            Some((worker.engine.tag, settings))
        })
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

/// Replaces all hashes that follow from content alone. Blocks without a key get ids that no other prompt has.
fn apply_key(arrival: &mut Arrival, key: &SipHasher24, block_size: u32) {
    arrival.session = arrival.session.map(|session| keyed(key, session, 0));
    let sender = &mut arrival.sender;
    sender.tenant = keyed(key, sender.tenant, 0);
    sender.adapter = sender.adapter.map(|adapter| keyed(key, adapter, 0));
    for prompt in &mut arrival.prompts {
        prompt.ids.resize((prompt.tokens / block_size) as usize, rand::random());
        for (position, id) in prompt.ids.iter_mut().enumerate() {
            *id = keyed(key, *id, position);
        }
    }
}

/// This router's requests in flight, and the requests of all clients. Without agents, each call samples one worker.
/// Routing never sees that sample.
async fn in_flight(operator: &Operator, recording: &Recording) -> Option<(u64, u64)> {
    let fleet = operator.cluster.fleet();
    let names = BTreeSet::from_iter(&recording.pools);
    let pools = names.iter().filter_map(|name| fleet.pool(name));
    let workers: Vec<_> = pools
        .flat_map(|pool| &pool.workers)
        .filter(|worker| worker.engine.serves())
        .collect();
    let others = &operator.cluster.other_routers;
    let of_pool = |pool: &String| Some(others.of(fleet.pool(pool).map(AsRef::as_ref))?.in_flight(pool));
    let passed: u64 = names.into_iter().filter_map(of_pool).sum();
    if workers.iter().all(|worker| !worker.source.is_empty()) {
        let routing = operator.routing.lock();
        let loads = workers.iter().map(|worker| routing.status().load(worker.id));
        return Some(loads.fold((passed, 0), |(own, all), load| {
            (own + u64::from(load.own.requests), all + u64::from(load.in_flight()))
        }));
    }
    let worker = workers[rand::random_range(0..workers.len())];
    let report = loads::read(&worker.engine, &operator.upstream, LOAD_TIMEOUT).await(worker)?;
    let own = operator.routing.lock().status().load(worker.id).own;
    // Requests that were passed through may be on any worker, so the sample then stands for all.
    let times = if passed > 0 { workers.len() as u64 } else { 1 };
    Some((
        times * u64::from(own.requests) + passed,
        times * (u64::from(report.running) + u64::from(report.waiting)),
    ))
}

fn engines(
    operator: &Operator,
    recording: &Recording,
    key: &SipHasher24,
    in_flight: Option<(u64, u64)>,
) -> Option<Engines> {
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
    let locked = operator.routing.lock();
    let routing = locked.status();
    let workers: Vec<&WorkerFacts> = routing.workers().filter(|facts| serves(facts, pools)).collect();
    // Only engines of one role should be alike.
    let by_role = [Role::Both, Role::Prefill, Role::Decode].map(|role| {
        let of_role = workers.iter().filter(|facts| facts.role == role);
        let mut speeds: Vec<_> = of_role.filter_map(|facts| routing.speeds(facts.worker)).collect();
        speeds.sort_unstable_by_key(|speeds| speeds.prefill_ns_per_token);
        speeds
    });
    let sizes: Vec<u64> = workers
        .iter()
        .map(|facts| facts.capacity_tokens)
        .chain(settings.iter().map(|(_, settings)| settings.cache.capacity_tokens()))
        .filter(|tokens| *tokens > 0)
        .collect();
    let (own_requests, all_requests) = in_flight.unwrap_or_default();
    // The prefill speed of a decode engine with small steps depends on its load.
    let computing = || by_role[..2].iter();
    let are_unlike = computing().any(|speeds| deviation(speeds, |speeds| speeds.prefill_ns_per_token) > DEVIATION_MAX)
        || (by_role.iter()).any(|speeds| deviation(speeds, |speeds| speeds.step_us) > DEVIATION_MAX);
    let targets = fleet.targets_of(&pool.name);
    let accuracy = routing.accuracy(&pool.name);
    let is_unfit = accuracy.unfit() != Accuracy::default();
    let is_split = workers.iter().any(|facts| facts.role != Role::Both);
    let usual_speeds = match is_split {
        true => routing.pool_speeds(&pool.name)?,
        false => *by_role[0].get(by_role[0].len() / 2)?,
    };
    let has_outlier =
        |speeds: &Vec<Speeds>| are_unequal(speeds.iter().map(|speeds| speeds.prefill_ns_per_token.into()));
    let doubts = [
        (
            in_flight.is_none(),
            "load",
            "The engines' load couldn't be read, so the recording assumes that they have no other clients.",
        ),
        (
            are_unequal(sizes.iter().copied()),
            "unequal_caches",
            "The engines' caches differ in size. The mean size was saved.",
        ),
        (
            are_unlike || computing().any(has_outlier),
            "unequal_speeds",
            "The engines differ in speed. The timings are those of the median engine. `cairn doctor` names very slow ones.",
        ),
        (
            is_split,
            "roles",
            "The fleet has prefill and decode engines. Replay needs --prefill and --decode to simulate that.",
        ),
        (
            workers.iter().any(|facts| facts.has_tier),
            "tier",
            "The fleet has a CPU tier or a store. Replay needs its size in --cpu-tokens or --shared-tokens.",
        ),
        (
            pool.workers.iter().any(|worker| worker.spec.ranks > 1),
            "ranks",
            "Each data-parallel rank counts as one engine.",
        ),
        (
            workers.iter().any(|facts| facts.is_approximate()),
            "timings",
            "Without KV events from agents, the routers estimated cache hits, so the timings are less exact.",
        ),
        (
            accuracy.first_token.is_none() && !operator.passes_through(pool),
            "timings",
            "Without streamed responses, the routers saw no first tokens, so the timings are less exact.",
        ),
        (
            is_unfit,
            "timings",
            "The timings predicted the engines badly. Measure them with `cairn calibrate`.",
        ),
    ];
    let doubts = || doubts.iter().filter(|(holds, ..)| *holds);
    Some(Engines {
        model: pool.models.first().unwrap_or(&pool.name).clone(),
        namespace: keyed(key, namespace.root().0, 0),
        policy: pool_policy(&operator.config, pool).ok()?,
        passes_through: operator.passes_through(pool),
        workers: workers.len() as u32,
        has_targets: targets.first_token.or(targets.output_token).is_some(),
        speeds: usual_speeds,
        is_timing_unfit: are_unlike || is_unfit,
        observations: routing.observations(&pool.name),
        capacity_tokens: sizes.iter().sum::<u64>().checked_div(sizes.len() as u64),
        // Prompts wait in a prefill engine, and transfers in a decode engine, however few requests run there.
        slots: workers
            .iter()
            .filter(|facts| !is_split || (facts.role != Role::Prefill && facts.max_num_seqs > 0))
            .filter_map(|facts| routing.slots(facts.worker))
            .chain(
                settings
                    .iter()
                    .map(|(_, settings)| settings.slots)
                    .filter(|slots| *slots > 0),
            )
            .min(),
        own_requests,
        all_requests,
        doubts: doubts().map(|(_, _, sentence)| (*sentence).to_owned()).collect(),
        doubt_codes: doubts().map(|(_, code, _)| (*code).to_owned()).collect(),
        roster: None,
    })
}

/// The mean absolute deviation of a cost from the median of the sorted `speeds`, as a share of the median.
fn deviation(speeds: &[Speeds], cost: fn(&Speeds) -> u32) -> f64 {
    speeds.get(speeds.len() / 2).map_or(0.0, |median| {
        let differences = speeds
            .iter()
            .map(|speeds| f64::from(cost(speeds).abs_diff(cost(median))));
        differences.sum::<f64>() / speeds.len() as f64 / f64::from(cost(median))
    })
}

fn are_unequal(values: impl Iterator<Item = u64>) -> bool {
    let (least, most) = values.fold((u64::MAX, 0), |(least, most), value| {
        (least.min(value), most.max(value))
    });
    most as f64 >= UNEQUAL_FROM * least as f64
}
