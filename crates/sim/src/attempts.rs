//! What simulated routers do with responses and open requests: the proxy and the picker, on `cairn-routing`'s judgement.

use cairn_fleet::Occasion;
use cairn_index::WorkerId;
use cairn_routing::{
    BreakerState, End, Ended, Ending, Examination, Failure, Inquiry, Liveness, Observed, Probed, Reach, ResponseEvent,
    Shown, WorkerEvent, WorkerFacts,
};

use crate::model::{EngineResponse, Event, Generation, SentRequest};
use crate::plan::Bug;
use crate::requests::{Request, Stage};
use crate::world::World;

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
                (entry.stage, entry.events) = (Stage::Streaming, entry.events + 1);
                process.core.on_response(now, request, ResponseEvent::FirstToken);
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
        self.poll_router(router);
    }

    fn end_attempt(&mut self, request: usize, observed: Observed) {
        let ending = observed.ending().expect("the attempt has ended");
        // Only a picker sees an engine's end as that of a client.
        let ending = if ending == Ending::Cancelled {
            Ending::Interrupted
        } else {
            ending
        };
        let entry = &self.requests[request];
        let (router, engine, attempt, worker) = (entry.router, entry.engine, entry.attempt, entry.worker);
        let repeatable = !self.routers[router].is_picker && entry.stage == Stage::Sent;
        let ended = Ended {
            ending,
            blamed: worker,
            output_tokens: observed.output_tokens,
            shown: Shown::of_events(entry.events),
        };
        let is_retried = self.release_reservation(request, ended, repeatable);
        if let (Some(worker), Ending::Failed(Failure::Unreachable)) = (worker, ending) {
            self.tell_router(router, worker, WorkerEvent::Changed(&|facts| facts.healthy = false));
        }
        let entry = &mut self.requests[request];
        if let Ending::Done { cached_tokens } = ending {
            let cached = u64::from(cached_tokens.unwrap_or(0));
            entry.stage = Stage::Completed;
            self.check_state.predicted_tokens += u64::from(entry.predicted);
            self.check_state.cached_tokens += cached;
            return self.record("request completes", &[request as u64, cached]);
        }
        if is_retried {
            entry.stage = Stage::Failing(self.routers[router].generation);
            self.retry(request);
        } else {
            self.fail(request);
        }
        self.cancel_on_engine(engine, request, attempt);
    }

    /// Tells a router that an attempt has ended. Returns whether it has to decide about a retry.
    pub(crate) fn release_reservation(&mut self, request: usize, ended: Ended, repeatable: bool) -> bool {
        let (now, router) = (self.us(), self.requests[request].router);
        let core = &mut self.routers[router].core;
        if self.plan.bug == Some(Bug::AbortLeaks) && ended.ending == Ending::Cancelled {
            return false;
        }
        if self.plan.bug == Some(Bug::DoubleRelease) && request.is_multiple_of(7) {
            let is_twin = |other: &Request| other.router == router && other.reserved();
            if let Some(twin) = self.requests[..request].iter().position(is_twin) {
                core.end_attempt(now, twin, ended, false);
            }
        }
        core.end_attempt(now, request, ended, repeatable)
    }

    /// Decides about the next attempt of a request that has failed at a proxy.
    pub(crate) fn retry(&mut self, request: usize) {
        let entry = &self.requests[request];
        let Stage::Failing(generation) = entry.stage else {
            return;
        };
        if self.routers[entry.router].generation == generation {
            self.route(request, Occasion::Retry);
        } else {
            self.handle_router_crash(request);
        }
    }

    /// Starts the examinations that a router wants.
    pub(crate) fn examine(&mut self, router: usize, examinations: Vec<(WorkerId, Examination)>) {
        let generation = self.routers[router].generation;
        for (worker, examination) in examinations {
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
        if self.routers[router].generation != generation {
            return;
        }
        let event = match examination {
            Examination::Check if self.engines[engine].up => WorkerEvent::Checked(Liveness::Alive),
            Examination::Check => WorkerEvent::Checked(Liveness::Dead),
            Examination::Test => {
                let status = if self.plan.bug == Some(Bug::FailureIsProof) {
                    500
                } else {
                    200
                };
                let observed = self.fault_of(engine).unwrap_or(Observed::with_status(status));
                WorkerEvent::Tested(observed.ending().expect("the test has ended"))
            }
        };
        self.tell_router(router, worker, event);
    }

    /// Answers the probes of silent workers.
    pub(crate) fn inquire(&mut self, router: usize, inquiries: Vec<(WorkerId, Inquiry)>) {
        for (worker, _) in inquiries.into_iter().filter(|(_, inquiry)| *inquiry == Inquiry::Probe) {
            let serves = self
                .engine_of(router, worker)
                .is_some_and(|engine| self.fault_of(engine).is_none());
            let probed = if serves { Probed::Served } else { Probed::Refused };
            self.tell_router(router, worker, WorkerEvent::Probed(probed));
        }
    }

    /// Checks the engines' health, and looks at each open request.
    pub(crate) fn watch(&mut self, router: usize) {
        for engine in 0..self.engines.len() {
            let (is_up, worker) = (self.engines[engine].up, self.view_worker(router, engine));
            let process = &mut self.routers[router];
            let was_closed = process.closed_since[engine];
            process.closed_since[engine] = (!is_up).then(|| was_closed.unwrap_or(self.now));
            let Some(worker) = worker else { continue };
            let (accepts, fails_checks) = (is_up || self.plan.has_sidecars, !is_up);
            let change = |facts: &mut WorkerFacts| (facts.healthy, facts.fails_checks) = (accepts, fails_checks);
            self.tell_router(router, worker, WorkerEvent::Changed(&change));
            if was_closed.is_none() && !is_up {
                self.tell_router(router, worker, WorkerEvent::CacheLost);
            }
        }
        for request in 0..self.requests.len() {
            if self.requests[request].router == router && self.requests[request].reserved() {
                self.watch_request(router, request);
            }
        }
    }

    fn watch_request(&mut self, router: usize, request: usize) {
        let (now, entry, process) = (self.us(), &self.requests[request], &mut self.routers[router]);
        let closed_since = process.closed_since[entry.engine];
        let is_closed = closed_since.is_some() && self.plan.bug != Some(Bug::ClosedPortIgnored);
        let reach = |_| if is_closed { Reach::Closed } else { Reach::Answers };
        let movable = (!process.is_picker && entry.stage == Stage::Sent).then(|| entry.facts());
        let leaves = process
            .core
            .gives_up(now, (request, Shown::of_events(entry.events)), movable.as_ref(), &reach);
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
            let routing = self.status(router);
            let is_avoided = self.view_worker(router, engine).is_some_and(|worker| {
                let breaker = routing.breaker(worker);
                breaker.is_some_and(|state| state != BreakerState::Closed)
                    || routing.condition(worker).stalled.is_some()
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
