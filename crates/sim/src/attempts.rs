//! What simulated routers do with responses and open requests: the proxy and the picker, on `cairn-routing`'s judgement.

use cairn_index::WorkerId;
use cairn_routing::{
    BreakerState, End, Ending, Examination, Failure, Inquiry, Liveness, Observed, Probed, Reach, RequestFacts, Retry,
    Verdict,
};

use crate::model::{EngineResponse, Event, Generation, SentRequest};
use crate::plan::Bug;
use crate::requests::Stage;
use crate::world::{POOL, World};

/// Time for which an engine that has closed its port may be silent, in microseconds.
pub(crate) const SILENCE_US: u64 = 1_000_000;
/// INV-17: time from a router's knowledge that an engine is gone to the end of its requests there, in addition to three times
/// the estimate of the response. Beyond the silence, it allows for long steps and for the interval of the watch.
const ENDS_WITHIN_US: u64 = SILENCE_US + 2_000_000;
/// INV-16: a router may still act on an engine's fault for this time after its end. Messages take less.
const AFTERMATH_US: u64 = 1_000_000;

impl World {
    pub(crate) fn router_response(&mut self, sent: &SentRequest, response: EngineResponse) {
        let (request, router, now) = (sent.request, sent.router, self.us());
        let (process, entry) = (&mut self.routers[router], &mut self.requests[request]);
        let is_current = entry.attempt == sent.attempt && entry.router == router && entry.reserved();
        if !process.up || process.generation != sent.router_generation || !is_current {
            return;
        }
        match response {
            EngineResponse::Token if entry.is_streamed => {
                (entry.stage, entry.has_output) = (Stage::Streaming, true);
                if let Some(ticket) = process.tickets.get_mut(&request) {
                    process.routing.first_token(now, ticket);
                }
            }
            EngineResponse::Token => {}
            EngineResponse::Ended(mut observed) => {
                // A gateway doesn't tell its picker why a stream ends early.
                if process.is_picker && entry.stage == Stage::Streaming && observed.end == Some(End::Cut) {
                    observed.end = Some(End::ClientGone);
                }
                self.end_attempt(request, observed);
            }
        }
        self.dispatch_queued(router);
    }

    fn end_attempt(&mut self, request: usize, observed: Observed) {
        let ending = observed.ending().expect("the attempt has ended");
        // Only a picker sees an engine's end as that of a client.
        let ending = if ending == Ending::Cancelled {
            Ending::Interrupted
        } else {
            ending
        };
        self.release_reservation(request, ending);
        let entry = &mut self.requests[request];
        let (router, engine, attempt) = (entry.router, entry.engine, entry.attempt);
        let process = &mut self.routers[router];
        let can_repeat = !process.is_picker && entry.stage == Stage::Sent;
        if let (Some(worker), Ending::Failed(Failure::Unreachable)) = (entry.worker, ending) {
            process.routing.update_worker(worker, |facts| facts.healthy = false);
        }
        match (ending, entry.worker) {
            (Ending::Done { cached_tokens }, _) => {
                let cached = u64::from(cached_tokens.unwrap_or(0));
                entry.stage = Stage::Completed;
                self.check_state.predicted_tokens += u64::from(entry.predicted);
                self.check_state.cached_tokens += cached;
                return self.record("request completes", &[request as u64, cached]);
            }
            (Ending::Failed(failure), Some(worker)) if can_repeat => {
                entry.attempts.excluded.push(worker);
                entry.stage = Stage::Failing(worker, failure, process.generation);
                self.retry(request);
            }
            (Ending::Failed(_) | Ending::Cancelled | Ending::Interrupted | Ending::Refused, _) => self.fail(request),
        }
        self.cancel_on_engine(engine, request, attempt);
        self.examine(router);
    }

    /// Decides about the next attempt of a request that has failed at a proxy.
    pub(crate) fn retry(&mut self, request: usize) {
        let (now, entry) = (self.us(), &mut self.requests[request]);
        let Stage::Failing(worker, failure, generation) = entry.stage else {
            return;
        };
        let process = &mut self.routers[entry.router];
        if process.generation != generation {
            return self.handle_router_crash(request);
        }
        let excluded = entry.attempts.excluded.clone();
        let facts = RequestFacts {
            pool: POOL,
            excluded: &excluded,
            fingerprint: entry.fingerprint,
            ..RequestFacts::default()
        };
        let (attempts, budget) = (&mut entry.attempts, &mut process.budget);
        match process.routing.retry(now, &facts, (worker, failure), attempts, budget) {
            Retry::Later => self.after(10_000, Event::Retry { request }),
            Retry::Free | Retry::FromBudget => self.route(request),
            Retry::NoBudget | Retry::LimitReached | Retry::NoWorker | Retry::Quarantined => self.fail(request),
        }
    }

    /// Starts the examinations that a router wants.
    pub(crate) fn examine(&mut self, router: usize) {
        let (now, generation) = (self.us(), self.routers[router].generation);
        for (worker, examination) in self.routers[router].routing.examinations(now) {
            let delay = 2 * self.delay();
            let event = Event::Examined {
                router,
                generation,
                worker,
                examination,
            };
            self.after(delay, event);
        }
    }

    pub(crate) fn examined(
        &mut self,
        router: usize,
        generation: Generation,
        worker: WorkerId,
        examination: Examination,
    ) {
        let Some(engine) = self.engine_of(router, worker) else {
            return;
        };
        let (now, is_up, fault) = (self.us(), self.engines[engine].up, self.fault_of(engine));
        let process = &mut self.routers[router];
        if process.generation != generation {
            return;
        }
        match examination {
            Examination::Check => {
                let liveness = if is_up { Liveness::Alive } else { Liveness::Dead };
                process.routing.on_checked(now, worker, liveness);
            }
            Examination::Test => {
                let status = if self.plan.bug == Some(Bug::FailureIsProof) {
                    500
                } else {
                    200
                };
                let observed = fault.unwrap_or(Observed::with_status(status));
                process
                    .routing
                    .on_tested(now, worker, observed.ending().expect("the test has ended"));
            }
        }
    }

    /// Checks the engines' health, makes the inquiries about silent workers, and looks at each open request.
    pub(crate) fn watch(&mut self, router: usize) {
        let now = self.us();
        for engine in 0..self.engines.len() {
            let (is_up, worker) = (self.engines[engine].up, self.view_worker(router, engine));
            let process = &mut self.routers[router];
            let was_closed = process.closed_since[engine];
            process.closed_since[engine] = (!is_up).then(|| was_closed.unwrap_or(self.now));
            let Some(worker) = worker else { continue };
            let (accepts, fails_checks) = (is_up || self.plan.has_sidecars, !is_up);
            let routing = &mut process.routing;
            routing.update_worker(worker, |facts| {
                (facts.healthy, facts.fails_checks) = (accepts, fails_checks)
            });
            if was_closed.is_none() && !is_up {
                routing.forget_cache(worker);
            }
        }
        for (worker, inquiry) in self.routers[router].routing.inquiries(now) {
            let serves = self
                .engine_of(router, worker)
                .is_some_and(|engine| self.fault_of(engine).is_none());
            if inquiry == Inquiry::Probe {
                let probed = if serves { Probed::Served } else { Probed::Refused };
                self.routers[router].routing.on_probed(now, worker, probed);
            }
        }
        for request in self.routers[router].tickets.keys().copied().collect::<Vec<_>>() {
            self.watch_request(router, request);
        }
    }

    fn watch_request(&mut self, router: usize, request: usize) {
        let (now, entry, process) = (self.us(), &mut self.requests[request], &mut self.routers[router]);
        let Some(ticket) = process.tickets.get_mut(&request) else {
            return;
        };
        let closed_since = process.closed_since[entry.engine];
        let is_closed = closed_since.is_some() && self.plan.bug != Some(Bug::ClosedPortIgnored);
        let reach = |_| if is_closed { Reach::Closed } else { Reach::Answers };
        let leaves = match process
            .routing
            .watch(now, ticket, std::mem::take(&mut entry.has_output), reach)
        {
            Verdict::Wait => false,
            Verdict::GiveUp(_) => true,
            Verdict::Move(worker) => {
                let facts = RequestFacts {
                    pool: POOL,
                    excluded: &entry.attempts.excluded,
                    ..RequestFacts::default()
                };

                !process.is_picker
                    && entry.stage == Stage::Sent
                    && process.routing.may_move(now, &facts, worker, &entry.attempts)
            }
        };
        let limit_us = ENDS_WITHIN_US + 3 * entry.expected_us;
        if let Some(since) = closed_since.map(|since| since.max(entry.sent_at)) {
            self.count_check("INV-17");
            if self.now - since > limit_us {
                self.violated(
                    "INV-17",
                    format!("request {request} has waited for a gone engine since {since} us"),
                );
            }
        }
        if leaves {
            self.end_attempt(request, Observed::without_response(End::GivenUp));
        }
    }

    /// INV-16: a router begins to avoid a worker only while its engine has a fault.
    pub(crate) fn check_avoidance(&mut self, router: usize) {
        for engine in 0..self.engines.len() {
            let routing = &self.routers[router].routing;
            let is_avoided = self.view_worker(router, engine).is_some_and(|worker| {
                let breaker = routing.breaker(self.us(), worker);
                breaker.is_some_and(|state| state != BreakerState::Closed)
                    || routing.condition(self.us(), worker).stalled.is_some()
            });
            let was_avoided = std::mem::replace(&mut self.routers[router].avoids[engine], is_avoided);
            let process = &self.engines[engine];
            if process.up && self.now > process.faulty_until + AFTERMATH_US {
                self.count_check("INV-16");
                if is_avoided && !was_avoided {
                    self.violated("INV-16", format!("router {router} avoids the healthy engine {engine}"));
                }
            }
        }
    }
}
