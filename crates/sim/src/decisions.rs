//! How simulated routers find the cached blocks of a request, and where they send it.

use std::rc::Rc;

use cairn_blocks::Namespace;
use cairn_fleet::{Occasion, Step, Work};
use cairn_index::{Query, WorkerId};
use cairn_routing::{Claim, Refusal, RequestFacts};

use crate::model::{Event, SentRequest};
use crate::plan::Bug;
use crate::requests::Stage;
use crate::world::{BLOCK, Link, POOL, SEED, World};

/// Interval between retries of a request without eligible worker, in microseconds.
const RETRY_INTERVAL_US: u64 = 200_000;
/// Maximum number of these retries.
const RETRIES_MAX: u32 = 30;

impl World {
    /// Does the work of a router that is due.
    pub(crate) fn poll_router(&mut self, router: usize) {
        let now = self.us();
        while let Some(work) = self.routers[router].core.poll(now) {
            match work {
                Work::Turn(request, waiting) => {
                    self.count_check("INV-15");
                    if !matches!(self.requests[request].stage, Stage::Queued(_)) {
                        let what = format!("router {router}: request {request} has a turn, but has left the queue");
                        return self.violated("INV-15", what);
                    }
                    self.route(request, Occasion::Turn(waiting));
                }
                Work::Inquire(inquiries) => self.inquire(router, inquiries),
                Work::Examine(examinations) => self.examine(router, examinations),
                Work::Abort(requests) => {
                    return self.violated(
                        "INV-15",
                        format!("router {router} aborts {requests:?} without a trainer"),
                    );
                }
            }
        }
    }

    /// Routes a new request, one that has its turn in the queue, or one that is retried after a failure.
    pub(crate) fn route(&mut self, request: usize, occasion: Occasion) {
        self.look_up(request);
        let (now, entry) = (self.us(), &mut self.requests[request]);
        let (router, process) = (entry.router, &mut self.routers[entry.router]);
        let stale = self.plan.bug == Some(Bug::StaleViewRefuses) && self.now - process.last_frame_at > 200_000;
        let workers = process.core.status(now).workers().map(|facts| facts.worker);
        let excluded: Vec<WorkerId> = workers.filter(|_| stale).collect();
        let facts = RequestFacts {
            keys: &process.chain.keys,
            excluded: &excluded,
            ..entry.facts()
        };
        let claim = Claim {
            tenant: entry.salt.as_ref().map_or(0, |salt| salt.bytes().map(u64::from).sum()),
            ..Claim::default()
        };
        match process
            .core
            .route(now, (request, occasion), (&facts, claim), &process.overlaps)
        {
            Step::Send(decision, _) => {
                let record = self
                    .rng
                    .happens(5)
                    .then(|| process.core.status(now).record(&decision, &facts));
                entry.expected_us =
                    decision.terms.ttft().0 + u64::from(facts.max_output) * u64::from(decision.terms.token_us);
                self.check_decision(router, &decision, record.as_ref());
                self.send_to_worker(request, decision.prefill_worker(), decision.predicted.tokens());
            }
            Step::Wait if matches!(entry.stage, Stage::Queued(_)) => {}
            Step::Wait => entry.stage = Stage::Queued(self.now),
            Step::Later(at) => self.after(at.since(now).0, Event::Retry { request }),
            Step::GiveUp => self.fail(request),
            Step::Refuse(Refusal::Quarantined(_)) => entry.stage = Stage::Failed,
            Step::Refuse(_) => {
                self.check_refusal(router);
                self.wait_for_worker(request);
            }
        }
    }

    /// Leaves the keys of a request and their overlaps in its router.
    fn look_up(&mut self, request: usize) {
        let entry = &self.requests[request];
        let (router, prompt, salt) = (entry.router, Rc::clone(&entry.prompt), entry.salt.clone());
        let salted = self.plan.bug != Some(Bug::SaltIgnored);
        let root = Namespace {
            seed: SEED,
            pool: POOL,
            block_size: BLOCK,
            adapter: "",
            salt: salt.as_deref().filter(|_| salted).unwrap_or(""),
        }
        .root();
        let process = &mut self.routers[router];
        process.chain.extend(root, BLOCK, &prompt, &[]);
        let prompt_tokens = prompt.len() as u32;
        let query = Query {
            pool: POOL,
            keys: &process.chain.keys,
            prompt_tokens,
            block_size: BLOCK,
            chunks: &[],
        };
        let mut overlaps = std::mem::take(&mut process.overlaps);
        process.view.overlap(&query, &mut overlaps);
        if self.plan.bug == Some(Bug::OverlapExceedsPrompt) {
            for overlap in overlaps.iter_mut().filter(|o| o.overlap.gpu > 0) {
                overlap.overlap.gpu = prompt_tokens;
            }
        }
        self.check_overlaps(request, &overlaps);
        self.routers[router].overlaps = overlaps;
    }

    fn send_to_worker(&mut self, request: usize, worker: WorkerId, predicted: u32) {
        let router = self.requests[request].router;
        let Some(engine) = self.engine_of(router, worker) else {
            return self.violated(
                "INV-06",
                format!(
                    "router {router} chose worker {}, which its view doesn't contain",
                    worker.0
                ),
            );
        };
        let salt = self.requests[request].salt.as_deref().unwrap_or("").to_owned();
        self.check_tenancy(engine, &salt, predicted);
        self.served.insert((engine, salt));
        let entry = &mut self.requests[request];
        entry.attempt += 1;
        entry.engine = engine;
        entry.worker = Some(worker);
        entry.predicted = predicted;
        (entry.stage, entry.sent_at, entry.events) = (Stage::Sent, self.now, 0);
        let attempt = entry.attempt;
        self.record(
            "router sends request",
            &[router as u64, request as u64, engine as u64, u64::from(predicted)],
        );
        let generation = self.engines[engine].generation;
        let sent = SentRequest {
            request,
            attempt,
            router,
            router_generation: self.routers[router].generation,
        };
        let event = Event::EngineReceive {
            engine,
            generation,
            sent,
        };
        self.send(Link::ToEngine, router, engine, request as u64, event);
    }

    /// Retries a request without eligible worker later.
    fn wait_for_worker(&mut self, request: usize) {
        let entry = &mut self.requests[request];
        entry.waits += 1;
        entry.stage = Stage::Waiting;
        if entry.waits > RETRIES_MAX {
            entry.stage = Stage::Failed;
            return;
        }
        self.after(RETRY_INTERVAL_US, Event::Arrive { request });
    }
}
