//! Looks up each request in the router's view, and checks what the router decides.

use cairn_blocks::{BlockKey, Chain, Namespace};
use cairn_fleet::{Occasion, Step, Text};
use cairn_index::{IndexState, Query, WorkerId, WorkerOverlap};
use cairn_routing::{AttemptResult, Decision, Observed, Refusal, WorkerEvent};

use crate::model::Event;
use crate::plan::Bug;
use crate::requests::{Kind, Stage};
use crate::simulation::{BLOCK, POOL, SEED, Simulation};

/// The overlaps in an index of a prompt with the given keys and length.
pub(crate) fn overlaps(index: &IndexState, keys: &[BlockKey], prompt_tokens: u32) -> Vec<WorkerOverlap> {
    let query = Query {
        pool: POOL,
        keys,
        prompt_tokens,
        block_size: BLOCK,
        chunks: &[],
    };
    let mut overlaps = Vec::new();
    index.overlap(&query, &mut overlaps);
    overlaps
}

impl Simulation {
    /// The block keys that a router computes.
    pub(crate) fn keys(&self, text: &Text) -> Vec<BlockKey> {
        let salt = text.salt.as_deref().filter(|_| self.plan.bug != Some(Bug::SaltIgnored));
        let namespace = Namespace {
            seed: SEED,
            pool: POOL,
            block_size: BLOCK,
            adapter: "",
            salt: salt.unwrap_or(""),
        };
        Chain::new(namespace.root(), BLOCK, &text.tokens, &[]).keys
    }

    /// Routes a call that is new, due for dispatch from the queue, or retried after a failure.
    pub(crate) fn route(&mut self, call: usize, occasion: Occasion) {
        let (router, request) = (self.fleet.calls[call].router, self.fleet.calls[call].request.client);
        if let Occasion::Turn(_) = occasion {
            self.count_check("INV-15");
            if self.requests[request].stage != Stage::Open(call) {
                let what = format!("router {router}: request {request} has a turn, but has left the queue");
                return self.violated("INV-15", what);
            }
        }
        self.inject_routing_bugs(call, &occasion);
        let overlaps = self.look_up(call);
        let step = self.fleet.decide(call, occasion, &overlaps);
        if let Step::Send(decision, _) = &step {
            self.on_sent(call, decision);
            let (delay, step) = (self.delay(), Box::new(step));
            return self.after(delay, Event::EngineReceive { call, step });
        }
        if matches!(&step, Step::Refuse(refusal) if !matches!(refusal, Refusal::Quarantined(_))) {
            self.check_refusal(router);
        }
        self.fleet.carry_out(call, step);
    }

    fn inject_routing_bugs(&mut self, call: usize, occasion: &Occasion) {
        let (now, call) = (self.us(), &mut self.fleet.calls[call]);
        let is_stale = self.now - self.routers[call.router].last_frame_at > 200_000;
        if self.plan.bug == Some(Bug::StaleViewRefuses) && is_stale {
            call.request.spare = (0..self.plan.engines as u32).map(WorkerId).collect();
        }
        let has_failed =
            matches!(occasion, Occasion::Retry) && self.requests[call.request.client].kind == Kind::FailsEverywhere;
        if self.plan.bug == Some(Bug::FailureIsProof) && has_failed {
            let failed = Observed::with_status(500).ending().unwrap_or(AttemptResult::Refused);
            let worker = WorkerId(call.prefill_engine as u32);
            self.fleet.routers[call.router].on_worker(now, worker, WorkerEvent::Tested(failed));
        }
    }

    /// The overlaps of a call in the router's view, by the fleet's worker ids.
    fn look_up(&mut self, call: usize) -> Vec<WorkerOverlap> {
        let call = &self.fleet.calls[call];
        let (process, prompt_tokens) = (&self.routers[call.router], call.request.tokens);
        let mut overlaps = overlaps(&process.view, &call.request.keys, prompt_tokens);
        for found in &mut overlaps {
            found.worker = process.workers[&found.worker];
            if self.plan.bug == Some(Bug::OverlapExceedsPrompt) && found.overlap.gpu > 0 {
                found.overlap.gpu = prompt_tokens;
            }
        }
        overlaps.sort_by_key(|found| found.worker);
        self.check_overlaps(prompt_tokens, &overlaps);
        overlaps
    }

    fn on_sent(&mut self, call: usize, decision: &Decision) {
        let (router, request) = (self.fleet.calls[call].router, self.fleet.calls[call].request.client);
        let is_recorded = self.rng.happens(5);
        let record = is_recorded.then(|| self.status(router).record(decision, &self.fleet.facts(call)));
        self.check_decision(router, decision, record.as_ref());

        let (engine, predicted) = (decision.prefill_worker().0 as usize, decision.predicted.tokens());
        let entry = &mut self.requests[request];
        (entry.predicted, entry.sent_at) = (predicted, self.now);
        let salt = entry.text.salt.as_deref().unwrap_or("").to_owned();
        self.check_tenancy(engine, &salt, predicted);
        self.served.insert((engine, salt));
        self.in_transit.insert(call);
        self.record(
            "router sends request",
            &[router as u64, request as u64, engine as u64, predicted.into()],
        );
    }
}
