//! Simulated clients: prompts with shared prefixes, cache salts of two tenants, aborts and retries.

use std::sync::Arc;

use cairn_fleet::{Outcome, State, Text};
use cairn_routing::{AttemptResult, Claim, Refusal};

use crate::model::Event;
use crate::plan::Bug;
use crate::simulation::{BLOCK, Simulation};

/// Number of prompt families. The prompts of a family share a prefix.
const FAMILIES: u64 = 12;

/// A client sends a request so often before it gives up, as OpenAI's SDKs do.
const TRIES: u32 = 3;
/// While there is no router or no worker, a client tries again at this interval, in microseconds, up to this limit.
const WAIT_US: u64 = 200_000;
const WAITS_MAX: u32 = 60;
/// A poison request still runs when its engine dies, because it has this number of output tokens.
const POISON_OUTPUT: u32 = 60;

/// What a request does to an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Plain,
    /// Every engine answers with status 500.
    FailsEverywhere,
    /// Every engine dies, this long after it has got the request.
    Poison {
        after_us: u64,
    },
}

/// A request as its client sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// The client is about to send it, for the first time or again.
    Waiting,
    /// The request is open, as the fleet's call with this id.
    Open(usize),
    /// Completed.
    Completed,
    /// Failed.
    Failed,
    /// Aborted by the client.
    Aborted,
}

/// A client request.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) text: Arc<Text>,
    output_tokens: u32,
    is_streamed: bool,
    pub(crate) kind: Kind,
    pub(crate) stage: Stage,
    /// The start of its latest attempt, and the cached tokens that the router has predicted for that.
    pub(crate) sent_at: u64,
    pub(crate) predicted: u32,
    /// How often its client has got an error, and how often it has found no router or no worker.
    errors: u32,
    waits: u32,
    /// Engines that have died of it, as far as routers can know.
    pub(crate) deaths: u32,
}

impl Simulation {
    /// Creates the next request, or retries a waiting one.
    pub(crate) fn arrive(&mut self, request: usize) {
        if request < self.requests.len() {
            if self.requests[request].stage == Stage::Waiting {
                self.hand_to_router(request);
            }
            return;
        }
        let made = self.draw_request();
        self.requests.push(made);
        let last = 1_000_000 + (self.plan.end_ms - 5_000) * 1_000;
        let every = if self.faults_ended {
            self.plan.request_every_us * 2
        } else {
            self.plan.request_every_us
        };
        let next = self.rng.range(1_000, every * 2);
        if self.now + next < last {
            self.after(next, Event::Arrive { request: request + 1 });
        }
        self.record(
            "request arrives",
            &[request as u64, self.requests[request].text.tokens.len() as u64],
        );
        self.hand_to_router(request);
        if self.rng.happens(6) {
            let span = self.rng.range(1_000, 400_000);
            self.after(span, Event::Abort { request });
        }
    }

    fn draw_request(&mut self) -> Request {
        let family = self.rng.range(0, FAMILIES);
        let shared = 40 + family * 37;
        let own = self.rng.range(0, 5);
        let tail = self.rng.range(1, 120);
        // Few different suffixes, so that complete prompts repeat.
        let token = |family: u64, own: u64, at: u64| (family * 100_000 + own * 1_000 + at) as u32;
        let mut tokens: Vec<u32> = (0..shared).map(|at| token(family, 0, at)).collect();
        tokens.extend((0..tail).map(|at| token(family, own + 1, at)));
        let salt = match self.rng.range(0, 4) {
            0 => Some(Arc::from("tenant-a")),
            1 => Some(Arc::from("tenant-b")),
            _ => None,
        };
        let text = Arc::new(Text {
            tokens,
            salt,
            block_tokens: BLOCK.tokens(),
        });
        if self.prompts.len() < 400 {
            self.prompts.push(Arc::clone(&text));
        }
        // All faults end together, and engines that restart at once would hide a death.
        let may_be_poison = self.plan.has_poison && self.now + 1_500_000 < self.plan.faults_end_ms * 1_000;
        let is_first = || {
            !self
                .requests
                .iter()
                .any(|other| matches!(other.kind, Kind::Poison { .. }))
        };
        let kind = if may_be_poison && self.rng.happens(10) && is_first() {
            let after_us = [1, 150_000][self.rng.index(2)];
            Kind::Poison { after_us }
        } else if self.rng.happens(self.plan.failing_percent) {
            Kind::FailsEverywhere
        } else {
            Kind::Plain
        };
        let is_poison = matches!(kind, Kind::Poison { .. });
        Request {
            text,
            output_tokens: if is_poison {
                POISON_OUTPUT
            } else {
                self.rng.range(1, 12) as u32
            },
            is_streamed: self.rng.happens(75),
            kind,
            stage: Stage::Waiting,
            sent_at: 0,
            predicted: 0,
            errors: 0,
            waits: 0,
            deaths: 0,
        }
    }

    /// Sends a request to any running router.
    fn hand_to_router(&mut self, request: usize) {
        let (routers, first) = (self.plan.routers, self.rng.index(self.plan.routers));
        let mut in_turn = (0..routers).map(|step| (first + step) % routers);
        let Some(router) = in_turn.find(|router| self.routers[*router].up) else {
            return self.wait(request);
        };
        let entry = &self.requests[request];
        let disguise = if self.plan.bug == Some(Bug::RepetitionUnnoticed) {
            entry.errors
        } else {
            0
        };
        let sent = cairn_fleet::Request {
            client: request,
            keys: self.keys(&entry.text),
            text: Some(Arc::clone(&entry.text)),
            tokens: entry.text.tokens.len() as u32,
            output: entry.output_tokens,
            max_tokens: Some(entry.output_tokens),
            streamed: entry.is_streamed,
            claim: Claim {
                tenant: (entry.text.salt.as_ref()).map_or(0, |salt| salt.bytes().map(u64::from).sum()),
                ..Claim::default()
            },
            body: Some(u64::from(disguise) << 32 | request as u64),
            errors: (entry.kind == Kind::FailsEverywhere).then_some((500, 1.0)),
            ..cairn_fleet::Request::default()
        };
        self.requests[request].stage = Stage::Open(self.fleet.send(router, sent));
    }

    /// The client of a call gets its response, or an error.
    pub(crate) fn on_call_ended(&mut self, call: usize) {
        self.in_transit.remove(&call);
        let ended = &self.fleet.calls[call];
        let (request, engine) = (ended.request.client, ended.prefill_engine);
        let entry = &mut self.requests[request];
        match ended.outcome().filter(|_| entry.stage == Stage::Open(call)) {
            None | Some(Outcome::Left) => {}
            Some(&Outcome::Served { cached_tokens }) => {
                entry.stage = Stage::Completed;
                self.engines[engine].computed += u64::from(ended.request.tokens - cached_tokens);
                self.check_state.predicted_tokens += u64::from(entry.predicted);
                self.check_state.cached_tokens += u64::from(cached_tokens);
                self.record("request completes", &[request as u64, cached_tokens.into()]);
            }
            Some(Outcome::Refused(Refusal::Quarantined(_))) => entry.stage = Stage::Failed,
            Some(Outcome::Refused(_)) => self.wait(request),
            Some(Outcome::Failed | Outcome::Aborted) => self.fail(request),
        }
    }

    fn wait(&mut self, request: usize) {
        self.requests[request].waits += 1;
        self.send_again(request, (self.requests[request].waits <= WAITS_MAX).then_some(WAIT_US));
    }

    fn fail(&mut self, request: usize) {
        self.record("request fails", &[request as u64]);
        self.requests[request].errors += 1;
        let errors = self.requests[request].errors;
        self.send_again(request, (errors < TRIES).then_some(250_000 << errors));
    }

    /// Without a pause, the client gives up.
    fn send_again(&mut self, request: usize, pause_us: Option<u64>) {
        self.requests[request].stage = pause_us.map_or(Stage::Failed, |_| Stage::Waiting);
        if let Some(pause_us) = pause_us {
            self.after(pause_us, Event::Arrive { request });
        }
    }

    pub(crate) fn abort(&mut self, request: usize) {
        let Stage::Open(call) = self.requests[request].stage else {
            return;
        };
        self.record("client aborts", &[request as u64]);
        self.requests[request].stage = Stage::Aborted;
        let (router, is_queued) = (
            self.fleet.calls[call].router,
            self.fleet.calls[call].state == State::Waiting,
        );
        let unnoticed_by = if is_queued {
            Bug::AbortStaysQueued
        } else {
            Bug::AbortLeaks
        };
        if self.plan.bug != Some(unnoticed_by) {
            self.fleet.leave(call);
        }
        if self.plan.bug == Some(Bug::DoubleRelease) {
            let (now, twin) = (self.us(), self.reserving_calls(router).next());
            twin.map(|twin| self.fleet.routers[router].end_attempt(now, twin, AttemptResult::Cancelled.into(), false));
        }
    }

    /// The calls for whose response a client waits at a router.
    pub(crate) fn open_calls(&self, router: usize) -> impl Iterator<Item = &cairn_fleet::Call> {
        let calls = self.fleet.open.iter().map(|call| &self.fleet.calls[*call]);
        calls.filter(move |call| {
            call.router == router && self.requests[call.request.client].stage == Stage::Open(call.id)
        })
    }

    /// The open calls for which a router must have a reservation.
    pub(crate) fn reserving_calls(&self, router: usize) -> impl Iterator<Item = usize> {
        let is_sent =
            |call: &&cairn_fleet::Call| matches!(call.state, State::Running(_)) || self.in_transit.contains(&call.id);
        self.open_calls(router).filter(is_sent).map(|call| call.id)
    }
}
