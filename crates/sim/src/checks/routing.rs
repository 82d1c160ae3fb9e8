//! The checks of routers' decisions and open requests.

use cairn_fleet::State;
use cairn_index::{WorkerId, WorkerOverlap};
use cairn_routing::{BreakerState, Decision, DecisionRecord, MAX_FRAME_KEYS, MAX_FRAME_PREFIXES, RouterFrame};

use crate::engines::block_size;
use crate::requests::Stage;
use crate::routers::SILENCE_US;
use crate::simulation::{POOL, Simulation};

/// Longest wait in the queue of a router, in microseconds. Faults last for a few seconds.
const QUEUED_MAX_US: u64 = 10_000_000;
/// INV-17: time from a router's knowledge that an engine is gone to the end of the router's requests there, in addition
/// to three times the estimate of the response. Beyond the silence, the limit allows for long steps and for the
/// interval of the watch.
const ENDS_WITHIN_US: u64 = SILENCE_US + 2_000_000;
/// INV-16: a router may still act on an engine's fault for this time after the fault's end. Messages take less.
const AFTERMATH_US: u64 = 1_000_000;

impl Simulation {
    /// INV-07: an overlap consists of whole blocks and is shorter than the prompt.
    pub(crate) fn check_overlaps(&mut self, prompt: u32, overlaps: &[WorkerOverlap]) {
        self.count_check("INV-07");

        let unit = block_size(&self.plan);
        let wrong = overlaps.iter().find(|o| {
            let all = o.overlap.gpu + o.overlap.cpu + o.overlap.shared;
            // Only the rule that the last token is never cached may split a block.
            all >= prompt || (!o.overlap.gpu.is_multiple_of(unit) && all + 1 != prompt)
        });
        if let Some(wrong) = wrong.copied() {
            self.violated(
                "INV-07",
                format!("a prompt of {prompt} tokens has the overlap {wrong:?}"),
            );
        }
    }

    /// INV-14: an engine that never got a request of a tenant has no overlap for that tenant.
    pub(crate) fn check_tenancy(&mut self, engine: usize, salt: &str, predicted: u32) {
        self.count_check("INV-14");
        if predicted > 0 && !self.served.contains(&(engine, salt.to_owned())) {
            self.violated(
                "INV-14",
                format!(
                    "engine {engine} never got a request of this tenant, but {predicted} cached tokens are predicted"
                ),
            );
        }
    }

    /// INV-10: a router finds no worker only if no worker is eligible.
    pub(crate) fn check_refusal(&mut self, router: usize) {
        self.count_check("INV-10");
        let able = |w: &&cairn_routing::WorkerFacts| w.pool == POOL && w.healthy && !w.draining && !w.asleep;
        let worker = self.status(router).workers().find(able).map(|w| w.worker);
        if let Some(worker) = worker {
            self.violated(
                "INV-10",
                format!("router {router} found no worker, but worker {} is eligible", worker.0),
            );
        }
    }

    /// INV-10: the chosen worker is eligible, and the decision can be reproduced from the record. INV-11: more overlap
    /// never increases the cost.
    pub(crate) fn check_decision(&mut self, router: usize, choice: &Decision, record: Option<&DecisionRecord>) {
        self.count_check("INV-10");
        self.count_check("INV-11");
        let routing = self.status(router);
        let worse = choice.candidates().iter().find_map(|c| {
            let mut more = c.inputs;
            more.gpu_tokens += 64;
            let rounding = u64::from(c.inputs.speeds.prefill_ns_per_token) * 2 / 1_000 + 4;
            (more.terms().cost().0 > c.terms.cost().0 + rounding).then_some(c.worker)
        });
        let chosen = choice.prefill_worker();
        let well = routing
            .worker(chosen)
            .is_some_and(|w| w.healthy && !w.draining && w.pool == POOL);
        if let Some(worker) = worse {
            self.violated(
                "INV-11",
                format!("64 more cached tokens increase the cost of worker {}", worker.0),
            );
        } else if !well {
            self.violated("INV-10", format!("worker {} was chosen, but isn't eligible", chosen.0));
        } else if let Some(Err(error)) = record.map(DecisionRecord::verify) {
            self.violated("INV-10", format!("a decision differs from its record: {error}"));
        }
    }

    /// INV-12: frames between routers have a limited size.
    pub(crate) fn check_frame(&mut self, router: usize, frame: &RouterFrame) {
        self.count_check("INV-12");
        let keys: usize = frame.prefixes.iter().map(|p| p.keys.len()).sum();
        if frame.prefixes.len() > MAX_FRAME_PREFIXES || keys > MAX_FRAME_KEYS {
            self.violated("INV-12", format!("router {router} sent {keys} keys in one frame"));
        }
    }

    /// INV-13: each request in progress has exactly one reservation, and there are no others.
    pub(super) fn check_reservations(&mut self) {
        self.count_check("INV-13");
        for router in 0..self.routers.len() {
            let (expected, routing) = (self.reserving_calls(router).count(), self.status(router));
            let (reserved, twice) = (routing.reservations(), routing.released_twice());
            if reserved != expected || twice > 0 {
                let what = format!(
                    "router {router}: {expected} requests in progress, {reserved} reservations, {twice} released twice"
                );
                return self.violated("INV-13", what);
            }
        }
    }

    /// INV-15: a router's queue holds exactly the requests that wait there, and no request starves.
    pub(super) fn check_waiting(&mut self) {
        for router in 0..self.routers.len() {
            let waiting = self.open_calls(router).filter(|call| call.state == State::Waiting);
            let arrivals: Vec<u64> = waiting.map(|call| call.arrived.0).collect();
            let (expected, found) = (arrivals.len(), self.status(router).waiting());
            if found != expected {
                self.violated(
                    "INV-15",
                    format!("router {router}: {expected} requests wait, but its queue has {found}"),
                );
            } else if let Some(since) = arrivals.iter().find(|since| self.now - **since > QUEUED_MAX_US) {
                self.violated("INV-15", format!("a request has waited in a queue since {since} us"));
            }
        }
    }

    /// INV-16: a router begins to avoid a worker only while the engine has a fault.
    pub(crate) fn check_avoidance(&mut self, router: usize) {
        for engine in 0..self.engines.len() {
            let (routing, worker) = (self.status(router), WorkerId(engine as u32));
            let is_avoided = routing
                .breaker(worker)
                .is_some_and(|state| state != BreakerState::Closed)
                || routing.condition(worker).stalled.is_some();
            let was_avoided = std::mem::replace(&mut self.routers[router].avoids[engine], is_avoided);
            // A router learns of a fault also when another engine serves a request that failed here, after the client's pause.
            let process = &mut self.engines[engine];
            let stage = |request: &usize| self.requests[*request].stage;
            if process.cut_off.iter().any(|request| stage(request) == Stage::Completed) {
                process.faulty_until = self.now.max(process.faulty_until);
            }
            (process.cut_off).retain(|request| matches!(stage(request), Stage::Waiting | Stage::Open(_)));
            if process.up && self.now > process.faulty_until + AFTERMATH_US {
                self.count_check("INV-16");
                if is_avoided && !was_avoided {
                    self.violated("INV-16", format!("router {router} avoids the healthy engine {engine}"));
                }
            }
        }
    }

    /// INV-17: a request ends soon after the router knows that the engine is gone.
    pub(crate) fn check_gone_engines(&mut self, router: usize) {
        for call in self.reserving_calls(router).collect::<Vec<_>>() {
            let call = &self.fleet.calls[call];
            let State::Running(engine) = call.state else { continue };
            let Some(closed) = self.routers[router].closed_since[engine] else {
                continue;
            };
            let request = call.request.client;
            let since = closed.max(self.requests[request].sent_at);
            let expected_us =
                call.estimate.ttft().0 + u64::from(call.request.output) * u64::from(call.estimate.token_us);
            self.count_check("INV-17");
            if self.now - since > ENDS_WITHIN_US + 3 * expected_us {
                self.violated(
                    "INV-17",
                    format!("request {request} has waited for a gone engine since {since} us"),
                );
            }
        }
    }
}
