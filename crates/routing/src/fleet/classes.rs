//! The load of each priority class in a pool, from all routers, and the headroom that follows from it.

use std::collections::BTreeMap;
use std::f64::consts::GOLDEN_RATIO;

use cairn_index::{Role, WorkerId};

use super::{Fleet, WorkerState};
use crate::average::{DecayingSum, MovingMean, RecentPeak};
use crate::ids::RouterName;
use crate::load::class_load::{Background, ClassKey, ClassLoad, MAX_FRAME_CLASSES, Need};
use crate::load::growth::{GrowingRequest, Growth, OutputLengths};
use crate::load::headroom::{Headroom, HeadroomSample, Room};
use crate::load::ledger::{FRAME_TTL, MAX_WORKERS_PER_FRAME, ReservationId};
use crate::{Claim, Micros};

/// Time between two updates of the headroom.
const UPDATE_INTERVAL: Micros = Micros::from_ms(100);
/// Limits a reported peak to far more than an engine can have, so that no frame can overflow the sums.
const PEAK_TOKENS_MAX: u64 = 1 << 36;
/// While a worker's slots are unknown, lower classes exceed the most sequences that it has run by only this share, or
/// this number. Further ones would wait in the engine, ahead of the higher classes.
const PROBE_SHARE: f64 = 1.0 / 16.0;
const PROBE_SLOTS_MIN: f64 = 4.0;

/// The number of requests that wait for a pool in this router, by class.
pub(crate) type WaitingByClass = BTreeMap<ClassKey, u32>;

/// A request that is being dispatched.
pub(crate) struct ClassDispatch<'a> {
    pub(crate) claim: &'a Claim,
    /// The worker that generates the response, and its estimated TPOT.
    pub(crate) worker: WorkerId,
    pub(crate) token_us: u32,
    pub(crate) work: u64,
    pub(crate) request: GrowingRequest,
}

/// What a request has added to its class's load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClassShare {
    key: ClassKey,
    worker: WorkerId,
    request: GrowingRequest,
    tokens: u64,
}

/// What a request of a lower class has to respect on one worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkerHeadroom {
    /// The slots and the KV memory that stay free. With negative slots, as many requests may wait in the engine.
    pub(crate) kept: Room,
    /// The most sequences while the slots are unknown. `None` unless the class [must probe](Headroom::must_probe).
    pub(crate) probed_slots: Option<f64>,
    /// The most KV memory that will be in use without further requests of this or lower classes.
    pub(crate) peak_tokens: f64,
    /// The usual length of the class's responses.
    pub(crate) output_tokens: f64,
    /// Whether the class has enough of the pool that even its overdue requests leave the headroom free.
    pub(crate) is_served: bool,
}

/// This router's requests with one [`ClassKey`].
#[derive(Debug, Default)]
struct OwnClass {
    /// The tightest of about the last minute. `urgency` has the reciprocals.
    ttft_slo: Option<Micros>,
    urgency: RecentPeak,
    running: u32,
    tokens: u64,
    ended: DecayingSum<10>,
    freed_tokens: DecayingSum<10>,
    work: DecayingSum<10>,
    duration_s: MovingMean<32>,
    prompt_tokens: MovingMean<32>,
}

/// This router's responses of one class.
#[derive(Debug, Default)]
struct ClassResponses {
    lengths: OutputLengths,
    /// The mean expected length of the latest requests.
    expected: MovingMean<8>,
    /// Only requests that were dispatched while the class left headroom.
    growth: BTreeMap<WorkerId, Growth>,
}

/// The classes of one pool. The configuration bounds their number.
#[derive(Debug, Default)]
pub(super) struct Classes {
    own: BTreeMap<ClassKey, OwnClass>,
    responses: BTreeMap<i32, ClassResponses>,
    /// The latest frame of each other router that has requests, with its time.
    remote: BTreeMap<RouterName, (Micros, Vec<ClassLoad>)>,
    /// The sums of [`ClassLoad::peaks`] over `remote`.
    remote_peaks: BTreeMap<(WorkerId, i32), u64>,
    headroom: Headroom,
    pub(super) background: Background,
    has_own_lenders: bool,
    /// The requests of each class that waited in all routers at the last update.
    waiting: BTreeMap<i32, u64>,
    updated: Option<Micros>,
    /// Whether any router has had a background request for the pool.
    pub(super) has_had_job: bool,
}

impl Fleet {
    /// Adds a request to its class's load; `None` if the pool or the worker is unknown.
    pub(crate) fn add_to_class(&mut self, pool: &str, dispatch: &ClassDispatch<'_>) -> Option<ClassShare> {
        let facts = &self.by_id(dispatch.worker)?.facts;
        let capacity_tokens = facts.capacity_tokens;
        let reserves_output = facts.reserves_output;
        let pool = self.pools.get_mut(pool)?;
        let request = dispatch.request;
        let key = ClassKey::of(dispatch.claim);
        if key.is_background() {
            pool.loans.served = request.sent;
            pool.classes.has_had_job = true;
        }
        let classes = &mut pool.classes;
        let responses = classes.responses.entry(key.class).or_default();
        responses.lengths.on_sent(request.sent);
        let output = responses.lengths.expected(request.limit, capacity_tokens);
        responses.expected.add(output);
        if classes.headroom.binds(key.class) && capacity_tokens > 0 {
            let growth = responses.growth.entry(dispatch.worker).or_default();
            if reserves_output && growth.requests.is_empty() {
                growth.reserving_since = Some(request.sent);
            }
            growth.requests.push(request);
            growth.token_us = dispatch.token_us;
            growth.capacity_tokens = capacity_tokens;
            growth.predict(request.sent, &responses.lengths);
        }
        let tokens = u64::from(request.own_tokens) + (f64::from(request.sequences) * output / 2.0) as u64;
        let tokens = tokens.min(PEAK_TOKENS_MAX);
        let own = classes.own.entry(key).or_default();
        if let Some(slo) = dispatch.claim.ttft_slo {
            let urgency = own.urgency.add(request.sent, 1.0 / slo.0.max(1) as f64);
            own.ttft_slo = Some(Micros(urgency.recip().round() as u64));
        }
        own.running += request.sequences;
        own.tokens += tokens;
        own.work.add(request.sent, dispatch.work as f64);
        Some(ClassShare {
            key,
            worker: dispatch.worker,
            request,
            tokens,
        })
    }

    /// Removes a request from its class's load. `output` is the length of a complete response.
    pub(crate) fn remove_from_class(&mut self, now: Micros, pool: &str, share: &ClassShare, output: Option<u32>) {
        let Some(pool) = self.pools.get_mut(pool) else { return };
        let request = share.request;
        let own = pool.classes.own.entry(share.key).or_default();
        own.running -= request.sequences;
        own.tokens -= share.tokens;
        let responses = pool.classes.responses.entry(share.key.class).or_default();
        if output.is_some() {
            own.ended.add(now, request.sequences.into());
            own.freed_tokens.add(now, request.own_tokens.into());
            own.duration_s.add(now.since(request.sent).as_seconds());
        }
        responses.lengths.on_ended(now, &request, output);
        responses.remove(now, share.worker, request.id);
    }

    /// This router's loads of all pools, for a frame.
    pub(crate) fn class_loads<'a>(&self, now: Micros, waiting: impl Fn(&str) -> &'a WaitingByClass) -> Vec<ClassLoad> {
        let mut all = Vec::new();
        for (name, pool) in &self.pools {
            let mut last_class = None;
            for mut load in pool.classes.own_loads(now, waiting(name)) {
                load.pool.clone_from(name);
                load.need = pool.loans.own_need.filter(|_| !load.is_background());
                if last_class.replace(load.class) != Some(load.class) {
                    let responses = pool.classes.responses.get(&load.class);
                    let growth = responses.into_iter().flat_map(|responses| &responses.growth);
                    load.peaks = growth.map(|(worker, growth)| (*worker, growth.peak_tokens)).collect();
                }
                all.push(load);
            }
        }
        all.truncate(MAX_FRAME_CLASSES);
        all
    }

    /// Replaces the loads of another router. The loads of a pool are next to each other.
    pub(crate) fn set_class_loads(&mut self, now: Micros, router: &RouterName, loads: &[ClassLoad]) {
        for pool in self.pools.values_mut() {
            pool.classes.forget(router);
        }
        let loads = &loads[..loads.len().min(MAX_FRAME_CLASSES)];
        for loads in loads.chunk_by(|one, other| one.pool == other.pool) {
            if let Some(pool) = self.pools.get_mut(&loads[0].pool) {
                pool.classes.set_remote(now, router, loads);
            }
        }
    }

    pub(crate) fn are_classes_due(&self, now: Micros, pool: &str) -> bool {
        let is_due = |updated: Micros| now.since(updated) >= UPDATE_INTERVAL;
        (self.pools.get(pool)).is_some_and(|pool| pool.classes.updated.is_none_or(is_due))
    }

    /// Updates a pool's headroom and background. `configured` has the classes with a TTFT SLO.
    pub(crate) fn update_classes(
        &mut self,
        now: Micros,
        pool: &str,
        waiting: &WaitingByClass,
        configured: &[(i32, Micros)],
    ) {
        let Some(pool) = self.pools.get_mut(pool) else { return };
        let classes = &mut pool.classes;
        classes.expire(now);
        let span = now.since(classes.updated.replace(now).unwrap_or(now));
        let own = classes.own_loads(now, waiting);
        let remote = classes.remote.values().flat_map(|(_, loads)| loads);
        let loads: Vec<&ClassLoad> = own.iter().chain(remote).collect();
        let was_present = classes.background.is_present;
        classes.background = Background::of(loads.iter().copied());
        if classes.background.running > 0 || !was_present {
            pool.loans.served = now;
        }
        classes.has_own_lenders =
            (own.iter()).any(|load| !load.is_background() && classes.background.borrows_from(load.class));
        classes.waiting.clear();
        for load in loads.iter().filter(|load| load.waiting > 0) {
            *classes.waiting.entry(load.class).or_default() += u64::from(load.waiting);
        }
        if classes.headroom.is_empty() && configured.is_empty() && loads.iter().all(|load| load.ttft_slo.is_none()) {
            return;
        }
        let mut resources = Room::default();
        let mut workers = 0.0;
        let states = pool.slots.iter().filter_map(|slot| self.slots[slot.at()].as_ref());
        for state in states.filter(|state| state.is_usable() && state.facts.role != Role::Prefill) {
            workers += 1.0;
            resources.slots += f64::from(state.slots);
            resources.tokens += state.facts.capacity_tokens as f64;
        }
        classes.headroom.update(&HeadroomSample {
            now,
            span,
            loads: &loads,
            configured,
            pool: resources,
            workers,
        });
    }

    /// The background of a pool at the last update.
    pub(crate) fn background(&self, pool: &str) -> Background {
        self.pools
            .get(pool)
            .map(|pool| pool.classes.background)
            .unwrap_or_default()
    }

    /// Notes a background request's arrival, and counts the background as present until the next update. Returns whether that is new.
    pub(crate) fn expect_background(&mut self, now: Micros, pool: &str, claim: &Claim, prompt_tokens: u32) -> bool {
        let Some(pool) = self.pools.get_mut(pool) else {
            return false;
        };
        let own = pool.classes.own.entry(ClassKey::of(claim)).or_default();
        own.prompt_tokens.add(prompt_tokens.into());
        let is_new = !std::mem::replace(&mut pool.classes.background.is_present, true);
        if is_new {
            pool.classes.background.prompt_tokens = prompt_tokens;
            pool.loans.served = now;
        }
        is_new
    }

    /// Whether this router had recent requests that lend workers at the last update.
    pub(crate) fn has_own_lenders(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| pool.classes.has_own_lenders)
    }

    /// The requests of lower classes that waited for a pool at the last update.
    pub(crate) fn waiting_below(&self, pool: &str, class: i32) -> u64 {
        let waiting = self.pools.get(pool).map(|pool| pool.classes.waiting.range(..class));
        waiting.into_iter().flatten().map(|(_, requests)| requests).sum()
    }

    pub(crate) fn has_had_job(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| pool.classes.has_had_job)
    }

    /// This router, and the others that have background requests for a pool.
    pub(crate) fn routers_with_jobs(&self, pool: &str) -> u64 {
        let Some(pool) = self.pools.get(pool) else { return 1 };
        let is_active = |load: &ClassLoad| load.is_background() && (load.waiting > 0 || load.running > 0);
        let frames = pool.classes.remote.values();
        1 + frames.filter(|(_, loads)| loads.iter().any(is_active)).count() as u64
    }

    /// `None` if the class leaves no headroom on the worker. A prefill worker frees its slots within a few steps.
    pub(crate) fn headroom(&self, state: &WorkerState, class: i32) -> Option<WorkerHeadroom> {
        let pool = self.pools.get(&state.facts.pool)?;
        let classes = &pool.classes;
        if !classes.headroom.binds(class) || state.facts.role == Role::Prefill {
            return None;
        }
        let worker = state.facts.worker;
        let resources = Room {
            slots: state.slots.into(),
            tokens: state.facts.capacity_tokens as f64,
        };
        // The multiples of this number are the most evenly spread over the fractions from 0 to 1.
        let rounding = (0.5 + f64::from(worker.0) * GOLDEN_RATIO).fract();
        let own = (classes.responses.range(..=class)).filter_map(|(_, responses)| responses.growth.get(&worker));
        let remote = classes.remote_peaks.range((worker, i32::MIN)..=(worker, class));
        let peaks = own
            .map(|growth| growth.peak_tokens)
            .chain(remote.map(|(_, tokens)| *tokens));
        let responses = classes.responses.get(&class);
        let is_lent = pool.loans.is_exclusive() && state.kept.is_none();
        // A decode worker comes back only as its responses end, so it leaves the higher classes their share of memory also while it is lent.
        let expects_higher = !is_lent || state.facts.role == Role::Decode;
        let higher_tokens = f64::from(expects_higher) * classes.headroom.memory_share_above(class) * resources.tokens;
        let shown_slots = f64::from(state.counters.peak);
        let further_slots = (PROBE_SHARE * shown_slots).max(PROBE_SLOTS_MIN);
        let probed_slots = shown_slots + further_slots + classes.headroom.ending_in_time(class);
        // Another router's small requests would otherwise keep a large one out for ever.
        let runs_here = || (classes.own.iter()).any(|(key, own)| key.class == class && own.running > 0);
        Some(WorkerHeadroom {
            probed_slots: classes.headroom.must_probe(class).then_some(probed_slots),
            kept: classes.headroom.on_worker(class, resources, rounding, is_lent),
            peak_tokens: peaks.map(|tokens| tokens as f64).sum::<f64>() + higher_tokens,
            output_tokens: responses.and_then(|responses| responses.expected.get()).unwrap_or(0.0),
            is_served: classes.headroom.is_served(class) && runs_here(),
        })
    }
}

impl ClassResponses {
    fn remove(&mut self, now: Micros, worker: WorkerId, id: ReservationId) {
        let Some(growth) = self.growth.get_mut(&worker) else {
            return;
        };
        growth.requests.retain(|request| request.id != id);
        growth.predict(now, &self.lengths);
        if growth.requests.is_empty() {
            self.growth.remove(&worker);
        }
    }
}

impl Classes {
    pub(super) fn remote_needs(&self) -> impl Iterator<Item = Need> {
        let loads = self.remote.values().flat_map(|(_, loads)| loads);
        loads.filter_map(|load| load.need)
    }

    /// The loads of the classes that have requests in this router, in ascending order, without pool and peaks.
    fn own_loads(&self, now: Micros, waiting: &WaitingByClass) -> Vec<ClassLoad> {
        let only_waiting = waiting.keys().filter(|key| !self.own.contains_key(key));
        let never_sent = OwnClass::default();
        let load = |(key, own): (&ClassKey, &OwnClass)| {
            let observed_per_s = own.ended.rate(now) * 1e6;
            // Responses that began together also end together. Their rate then says nothing about the next seconds.
            let lasting_per_s = f64::from(own.running) / own.duration_s.get().unwrap_or(0.0).max(1e-3);
            let lasting_share = (lasting_per_s / observed_per_s.max(1e-9)).min(1.0);
            ClassLoad {
                class: key.class,
                has_slo: key.has_slo,
                ttft_slo: own.ttft_slo,
                waiting: waiting.get(key).copied().unwrap_or(0),
                running: own.running,
                tokens: own.tokens,
                ended_per_hour: (lasting_share * observed_per_s * 3_600.0) as u64,
                freed_tokens_per_s: (lasting_share * own.freed_tokens.rate(now) * 1e6) as u64,
                work_per_s: (own.work.rate(now) * 1e6) as u64,
                prompt_tokens: own.prompt_tokens.get().unwrap_or(0.0) as u32,
                ..ClassLoad::default()
            }
        };
        let all = self.own.iter().chain(only_waiting.map(|key| (key, &never_sent)));
        let mut loads: Vec<ClassLoad> = all.map(load).collect();
        loads.retain(|load| load.waiting > 0 || load.running > 0 || load.work_per_s > 0);
        loads.sort_by_key(|load| load.class);
        loads
    }

    fn set_remote(&mut self, now: Micros, router: &RouterName, loads: &[ClassLoad]) {
        self.forget(router);
        if self.updated.is_none_or(|updated| now.since(updated) > FRAME_TTL) {
            self.expire(now);
        }
        let mut loads = loads.to_vec();
        for load in &mut loads {
            self.has_had_job |= load.is_background();
            load.peaks.truncate(MAX_WORKERS_PER_FRAME);
            load.peaks.retain(|(_, tokens)| (1..PEAK_TOKENS_MAX).contains(tokens));
            for (worker, tokens) in &load.peaks {
                let sum = self.remote_peaks.entry((*worker, load.class)).or_default();
                *sum = sum.saturating_add(*tokens);
            }
        }
        self.remote.insert(router.clone(), (now, loads));
    }

    fn forget(&mut self, router: &RouterName) {
        for load in self.remote.remove(router).into_iter().flat_map(|(_, loads)| loads) {
            for (worker, tokens) in load.peaks {
                let sum = self.remote_peaks.entry((worker, load.class)).or_default();
                *sum = sum.saturating_sub(tokens);
                if *sum == 0 {
                    self.remote_peaks.remove(&(worker, load.class));
                }
            }
        }
    }

    /// Forgets the routers that stopped sending frames.
    fn expire(&mut self, now: Micros) {
        let silent = self.remote.iter().filter(|(_, (at, _))| now.since(*at) > FRAME_TTL);
        let silent: Vec<RouterName> = silent.map(|(router, _)| router.clone()).collect();
        silent.iter().for_each(|router| self.forget(router));
    }
}
