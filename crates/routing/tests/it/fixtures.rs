//! Workers, requests and block keys for the tests of this crate.

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_routing::{
    Action, AttemptReport, AttemptResult, Choice, ChoiceError, Claim, Decision, Micros, Plan, RequestEvent,
    RequestFacts, Reuse, ReuseByWorker, RouterName, Routing, RoutingConfig, Sent, Task, Ticket, Waiting, WorkerEvent,
    WorkerFacts,
};

pub const POOL: &str = "pool";

pub fn ms(ms: u64) -> Micros {
    Micros::from_ms(ms)
}

/// No worker has cached anything.
pub fn cold(_: WorkerId) -> Reuse {
    Reuse::default()
}

pub fn with_targets() -> Claim {
    Claim {
        ttft_slo: Some(ms(10_000)),
        tpot_slo: Some(ms(40)),
        ..Claim::default()
    }
}

pub fn workers(n: u32) -> Vec<WorkerFacts> {
    (0..n).map(|w| WorkerFacts::new(WorkerId(w), POOL)).collect()
}

pub fn named(name: &str, seed: u64, workers: &[WorkerFacts]) -> Routing {
    let config = RoutingConfig {
        router: RouterName(name.to_owned()),
        boot: 1,
        seed,
        identity_seed: 77,
    };
    let mut routing = Routing::new(config).unwrap();
    for facts in workers {
        routing.register(Micros(0), facts.clone());
    }
    routing
}

pub fn core(seed: u64, workers: &[WorkerFacts]) -> Routing {
    named("router", seed, workers)
}

pub fn request<'a>(prompt_tokens: u32) -> RequestFacts<'a> {
    RequestFacts {
        pool: POOL,
        prompt_tokens,
        block_tokens: 16,
        expected_output: 100,
        streamed: true,
        ..RequestFacts::default()
    }
}

/// Keys of a prompt with `n` blocks; different for each `family`.
pub fn keys(family: u64, n: u64) -> Vec<BlockKey> {
    let mut x = family.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..n)
        .map(|_| {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            BlockKey(x)
        })
        .collect()
}

pub fn whole(choice: &Choice) -> WorkerId {
    match choice.plan {
        Plan::Whole { worker } => worker,
        Plan::Split { .. } => panic!("the request was split: {choice:?}"),
    }
}

/// Keeps a request in flight until the end of the test.
pub fn keep(ticket: Ticket) {
    let _ = ticket;
}

/// The end of a complete response with `tokens` output tokens.
pub fn served(tokens: u32) -> AttemptReport {
    AttemptReport {
        output_tokens: Some(tokens),
        ..AttemptResult::Done { cached_tokens: None }.into()
    }
}

/// Short forms of the events that many tests need.
pub trait Drive {
    /// The decision that a request would get. The router's state doesn't change.
    fn choose(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &impl ReuseByWorker,
    ) -> Result<Decision, ChoiceError>;
    /// Sends a request past the queue.
    fn sent(&mut self, now: Micros, request: &RequestFacts<'_>, reuse: &impl ReuseByWorker) -> Sent;
    fn send(&mut self, now: Micros, request: &RequestFacts<'_>, reuse: &impl ReuseByWorker) -> (Decision, Ticket) {
        let sent = self.sent(now, request, reuse);
        (sent.decision, sent.ticket)
    }
    /// Makes a decision that counts, and leaves no load.
    fn send_and_cancel(&mut self, now: Micros, request: &RequestFacts<'_>, reuse: &impl ReuseByWorker) -> Decision {
        let (decision, ticket) = self.send(now, request, reuse);
        self.end(now, ticket, AttemptResult::Cancelled);
        decision
    }
    fn end(&mut self, now: Micros, ticket: Ticket, ending: AttemptResult);
    fn register(&mut self, now: Micros, facts: WorkerFacts);
    fn change(&mut self, worker: WorkerId, change: impl Fn(&mut WorkerFacts));
    /// Polls until a request has its turn, and ignores the other tasks.
    fn next_turn(&mut self, now: Micros) -> Option<Waiting>;
}

impl Drive for Routing {
    fn choose(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &impl ReuseByWorker,
    ) -> Result<Decision, ChoiceError> {
        Ok(self.explain(now, request, reuse, Claim::default())?.0)
    }

    fn sent(&mut self, now: Micros, request: &RequestFacts<'_>, reuse: &impl ReuseByWorker) -> Sent {
        match self.handle_request(now, request, reuse, RequestEvent::Light) {
            Action::Send(sent) => sent,
            other => panic!("the request wasn't sent: {other:?}"),
        }
    }

    fn end(&mut self, now: Micros, ticket: Ticket, ending: AttemptResult) {
        self.handle_end(now, ticket, ending.into());
    }

    fn register(&mut self, now: Micros, facts: WorkerFacts) {
        self.handle_worker(now, facts.worker, WorkerEvent::Facts(facts));
    }

    fn change(&mut self, worker: WorkerId, change: impl Fn(&mut WorkerFacts)) {
        self.handle_worker(Micros(0), worker, WorkerEvent::Changed(&change));
    }

    fn next_turn(&mut self, now: Micros) -> Option<Waiting> {
        loop {
            if let Task::Turn(waiting) = self.poll(now)? {
                return Some(waiting);
            }
        }
    }
}
