//! Simulated clients: prompts with shared prefixes, cache salts of two tenants, aborts and retries.

use std::rc::Rc;

use cairn_fleet::Occasion;
use cairn_index::WorkerId;
use cairn_routing::{Ending, Fingerprint, RequestFacts, Shown};

use crate::model::{Event, Generation};
use crate::plan::Bug;
use crate::world::{BLOCK, POOL, World};

/// Number of prompt families. The prompts of a family share a prefix.
const FAMILIES: u64 = 12;

/// A client sends a request so often before it gives up, as OpenAI's SDKs do.
const TRIES: u32 = 3;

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

/// State of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// Waits for a router or worker.
    Waiting,
    /// Has waited in its router's queue since this time.
    Queued(u64),
    /// Sent to an engine, without output so far.
    Sent,
    /// Has at least one output token.
    Streaming,
    /// Its attempt has failed, and this run of its router decides about another one.
    Failing(Generation),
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
    pub(crate) prompt: Rc<Vec<u32>>,
    pub(crate) salt: Option<Rc<str>>,
    pub(crate) output_tokens: u32,
    pub(crate) router: usize,
    pub(crate) stage: Stage,
    /// Number of attempts over all routers.
    pub(crate) attempt: u32,
    pub(crate) engine: usize,
    pub(crate) worker: Option<WorkerId>,
    pub(crate) predicted: u32,
    pub(crate) waits: u32,
    pub(crate) kind: Kind,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) is_streamed: bool,
    /// Events with output that its router has seen of the current attempt.
    pub(crate) events: u32,
    /// Start of its current attempt.
    pub(crate) sent_at: u64,
    /// The router's estimate of the time of its response.
    pub(crate) expected_us: u64,
    /// How often its client has sent it.
    tries: u32,
    /// Engines that have died of it, as far as routers can know.
    pub(crate) deaths: u32,
}

impl Request {
    pub(crate) fn completed(&self) -> bool {
        self.stage == Stage::Completed
    }

    pub(crate) fn failed(&self) -> bool {
        self.stage == Stage::Failed
    }

    pub(crate) fn aborted(&self) -> bool {
        self.stage == Stage::Aborted
    }

    pub(crate) fn has_head(&self) -> bool {
        self.stage == Stage::Streaming
    }

    /// What its router knows of it, apart from its keys.
    pub(crate) fn facts(&self) -> RequestFacts<'static> {
        RequestFacts {
            pool: POOL,
            prompt_tokens: self.prompt.len() as u32,
            block_tokens: BLOCK.tokens(),
            expected_output: self.output_tokens,
            max_output: self.output_tokens,
            streamed: self.is_streamed,
            fingerprint: self.fingerprint,
            ..RequestFacts::default()
        }
    }

    /// Whether its router holds a reservation for it.
    pub(crate) fn reserved(&self) -> bool {
        matches!(self.stage, Stage::Sent | Stage::Streaming)
    }
}

impl World {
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
            &[request as u64, self.requests[request].prompt.len() as u64],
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
        let mut prompt: Vec<u32> = (0..shared).map(|at| token(family, 0, at)).collect();
        prompt.extend((0..tail).map(|at| token(family, own + 1, at)));
        let salt = match self.rng.range(0, 4) {
            0 => Some(Rc::from("tenant-a")),
            1 => Some(Rc::from("tenant-b")),
            _ => None,
        };
        let prompt = Rc::new(prompt);
        if self.prompts.len() < 400 {
            self.prompts.push((Rc::clone(&prompt), salt.clone()));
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
        Request {
            kind,
            fingerprint: Fingerprint(self.requests.len() as u64 + 1),
            is_streamed: self.rng.happens(75),
            events: 0,
            sent_at: 0,
            expected_us: 0,
            tries: 1,
            deaths: 0,
            prompt,
            salt,
            output_tokens: self.rng.range(1, 12) as u32,
            router: self.rng.index(self.plan.routers),
            stage: Stage::Waiting,
            attempt: 0,
            engine: 0,
            worker: None,
            predicted: 0,
            waits: 0,
        }
    }

    /// Sends a request to the first running router.
    fn hand_to_router(&mut self, request: usize) {
        let routers = self.plan.routers;
        let first = self.requests[request].router;
        let Some(router) = (0..routers)
            .map(|i| (first + i) % routers)
            .find(|r| self.routers[*r].up)
        else {
            let entry = &mut self.requests[request];
            entry.waits += 1;
            if entry.waits > 60 {
                entry.stage = Stage::Failed;
            } else {
                self.after(200_000, Event::Arrive { request });
            }
            return;
        };
        self.requests[request].router = router;
        self.route(request, Occasion::Arrival);
        self.poll_router(router);
    }

    /// The client gets an error. It sends the request again, to any router.
    pub(crate) fn fail(&mut self, request: usize) {
        self.record("request fails", &[request as u64]);
        let entry = &mut self.requests[request];
        if entry.tries == TRIES {
            entry.stage = Stage::Failed;
            return;
        }
        if self.plan.bug == Some(Bug::RepetitionUnnoticed) {
            entry.fingerprint.0 += 1 << 32;
        }
        entry.attempt += 1;
        entry.stage = Stage::Waiting;
        entry.router = self.rng.index(self.plan.routers);
        entry.tries += 1;
        let pause = 125_000 << entry.tries;
        self.after(pause, Event::Arrive { request });
    }

    pub(crate) fn abort(&mut self, request: usize) {
        if let Stage::Queued(_) = self.requests[request].stage {
            if self.plan.bug != Some(Bug::AbortStaysQueued) {
                let now = self.us();
                self.routers[self.requests[request].router]
                    .core
                    .cancel(now, request, Shown::default());
            }
            self.requests[request].stage = Stage::Aborted;
        }
        if !self.requests[request].reserved() {
            return;
        }
        self.record("client aborts", &[request as u64]);
        self.release_reservation(request, Ending::Cancelled.into(), false);
        let entry = &mut self.requests[request];
        entry.stage = Stage::Aborted;
        let (engine, attempt) = (entry.engine, entry.attempt);
        // Discards further responses of the engine.
        entry.attempt += 1;
        self.cancel_on_engine(engine, request, attempt);
    }

    /// Handles a crash of the request's router. The client retries on another router unless it got output already.
    pub(crate) fn handle_router_crash(&mut self, request: usize) {
        let entry = &mut self.requests[request];
        let (engine, attempt) = (entry.engine, entry.attempt);
        let streaming = entry.stage == Stage::Streaming;
        entry.stage = if streaming { Stage::Failed } else { Stage::Waiting };
        entry.attempt += 1;
        self.cancel_on_engine(engine, request, attempt);
        if !streaming {
            self.after(50_000, Event::Arrive { request });
        }
    }
}
