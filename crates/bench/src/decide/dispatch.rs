//! Times the dispatch of waiting requests, decisions without a queue on the same fleet, and all routing work for a request.
//!
//! Time is virtual. Each worker computes one prompt after the other, and a new request arrives for each request that is
//! sent. With targets, each response runs for some seconds after the first token, so that long prompts wait for slack.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Duration;

use anyhow::bail;
use cairn_blocks::{BlockSize, Chain, Token};
use cairn_index::{IndexState, Query, Role, WorkerId, WorkerOverlap};
use cairn_routing::{
    Action, AttemptResult, Claim, DISPATCH_INTERVAL, Micros, Plan, QueueId, RequestEvent, RequestFacts, ResponseEvent,
    Routing, Sent, Setting, Task, Ticket, WorkerEvent,
};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

use super::measure::routing;
use super::workload::{self, POOL, PROMPTS, chain_root};

/// Length of the prompts that workers have cached, and the most tokens that a request adds to one.
const KNOWN_TOKENS: usize = 4_000;
const NEW_TOKENS_MAX: usize = 8_000;
const TENANTS: usize = 16;
pub const QUEUED_PER_WORKER: usize = 2;
/// With SLOs: the TTFT and TPOT SLOs of each request, and the actual time per output token.
const TARGETS: [Micros; 2] = [Micros::from_ms(10_000), Micros::from_ms(50)];
const TOKEN: Micros = Micros::from_ms(40);
const OUTPUT_TOKENS: u32 = 100;

/// Mean CPU times for each request that is sent.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Dispatch {
    /// Workers in the pool.
    pub workers: u32,
    /// Requests that wait all the time.
    pub queued: usize,
    /// Whether the requests have SLOs.
    pub has_targets: bool,
    /// Block keys, overlap, choice and reservation, without a queue.
    pub decision_us: f64,
    /// All queue scans, overlaps and choices, including scans that dispatch nothing, and the reservation.
    pub dispatch_us: f64,
    /// Number of choices, including choices that leave the request queued.
    pub choices: f64,
}

/// The mean CPU time of a request with SLOs in a pool with a standing queue.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct RequestCost {
    /// Workers in the pool.
    pub workers: u32,
    /// Whether half of the workers are prefill workers, and half decode workers.
    pub is_split: bool,
    /// Block keys, all overlaps and choices, all queue scans, the reservation, and the events of the response.
    pub request_us: f64,
}

struct Fleet {
    state: IndexState,
    routing: Routing,
    prompts: Vec<Vec<Token>>,
    overlaps: Vec<WorkerOverlap>,
    now: Micros,
    arrived: usize,
    waiting: BTreeMap<QueueId, Chain>,
    /// When each worker finishes the assigned prefills, and the end time of each prefill.
    busy_until: BTreeMap<WorkerId, Micros>,
    ends: BinaryHeap<Reverse<(Micros, u64)>>,
    tickets: BTreeMap<u64, Ticket>,
    has_targets: bool,
    is_split: bool,
    /// The CPU time of arrivals and responses so far.
    other_time: Duration,
    /// The running responses, with end times.
    running: VecDeque<(Micros, Ticket)>,
}

/// The CPU time that this thread has used.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Fleet {
    fn new(workers: u32, has_targets: bool) -> anyhow::Result<Self> {
        let prompts: Vec<_> = (0..PROMPTS as u32).map(|n| workload::prompt(n, KNOWN_TOKENS)).collect();
        let (state, ..) = workload::index(workers, &prompts)?;
        Ok(Self {
            routing: routing(&state)?,
            state,
            prompts,
            overlaps: Vec::new(),
            now: Micros(1),
            arrived: 0,
            waiting: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            ends: BinaryHeap::new(),
            tickets: BTreeMap::new(),
            has_targets,
            is_split: false,
            other_time: Duration::ZERO,
            running: VecDeque::new(),
        })
    }

    /// Makes every second worker a prefill worker, and the others decode workers.
    fn split(&mut self) {
        self.is_split = true;
        for worker in self.state.registry().workers.keys() {
            let role = [Role::Prefill, Role::Decode][worker.0 as usize % 2];
            let facts = cairn_routing::WorkerFacts {
                role,
                ..cairn_routing::WorkerFacts::new(*worker, POOL)
            };
            self.routing.handle_worker(self.now, *worker, WorkerEvent::Facts(facts));
        }
    }

    fn facts<'a>(&self, chain: &'a Chain) -> RequestFacts<'a> {
        RequestFacts {
            pool: POOL,
            prompt_tokens: chain.keys.len() as u32 * 16,
            block_tokens: 16,
            expected_output: if self.has_targets { OUTPUT_TOKENS } else { 1 },
            keys: &chain.keys,
            streamed: true,
            may_split: self.is_split,
            ..RequestFacts::default()
        }
    }

    fn look_up(&mut self, chain: &Chain) {
        let query = Query {
            pool: POOL,
            keys: &chain.keys,
            prompt_tokens: self.facts(chain).prompt_tokens,
            block_size: BlockSize::DEFAULT,
            chunks: &[],
        };
        self.state.overlap(&query, &mut self.overlaps);
    }

    /// Offers a new request. Returns the time that this takes.
    fn arrive(&mut self) -> anyhow::Result<Duration> {
        self.arrived += 1;
        let mut tokens = self.prompts[self.arrived % PROMPTS].clone();
        tokens.resize(
            KNOWN_TOKENS + self.arrived * 7_919 % NEW_TOKENS_MAX,
            self.arrived as Token,
        );
        let claim = Claim {
            tenant: (self.arrived / PROMPTS % TENANTS) as u64,
            ttft_slo: self.has_targets.then_some(TARGETS[0]),
            tpot_slo: self.has_targets.then_some(TARGETS[1]),
            ..Claim::default()
        };
        let start = cpu_time();
        let chain = Chain::new(chain_root(), BlockSize::DEFAULT, &tokens, &[]);
        self.look_up(&chain);
        let action = self.routing.handle_request(
            self.now,
            &self.facts(&chain),
            &self.overlaps,
            RequestEvent::Arrived(claim),
        );
        self.follow(action, chain)?;
        Ok(cpu_time().saturating_sub(start))
    }

    /// Returns whether the request was sent.
    fn follow(&mut self, action: Action, chain: Chain) -> anyhow::Result<bool> {
        match action {
            Action::Send(sent) => self.send(sent),
            Action::Wait(id, _) => return Ok(self.waiting.insert(id, chain).is_some()),
            refused => bail!("a request was refused: {refused:?}"),
        }
        Ok(true)
    }

    fn send(&mut self, sent: Sent) {
        let choice = sent.decision;
        let busy_until = self.busy_until.entry(choice.prefill_worker()).or_default();
        *busy_until = self.now.max(*busy_until).plus(Micros(choice.terms.prefill_us));
        self.ends.push(Reverse((*busy_until, choice.ordinal)));
        self.tickets.insert(choice.ordinal, sent.ticket);
    }

    /// Advances to the next first token, or to the next queue scan.
    fn advance(&mut self) {
        self.now = self.now.plus(DISPATCH_INTERVAL);
        if let Some(&Reverse((end, ordinal))) = self.ends.peek().filter(|next| next.0.0 <= self.now) {
            self.ends.pop();
            self.now = end;
            if let Some(mut ticket) = self.tickets.remove(&ordinal) {
                if matches!(ticket.plan(), Plan::Split { .. }) {
                    (self.routing).handle_response(self.now, &mut ticket, ResponseEvent::PrefillDone);
                }
                self.routing
                    .handle_response(self.now, &mut ticket, ResponseEvent::FirstToken);
                let later_tokens = u64::from(self.has_targets) * u64::from(OUTPUT_TOKENS - 1);
                (self.running).push_back((self.now.plus(Micros(later_tokens * TOKEN.0)), ticket));
            }
        }
        while self.running.front().is_some_and(|(end, _)| *end <= self.now)
            && let Some((_, ticket)) = self.running.pop_front()
        {
            let ended = AttemptResult::Done { cached_tokens: None }.into();
            self.routing.handle_end(self.now, ticket, ended);
        }
    }

    /// Sends at least `requests` from a queue of `queued`. Returns the time and the choices for each.
    fn dispatch(&mut self, queued: usize, requests: usize) -> anyhow::Result<(f64, f64)> {
        let (mut time, mut sent, mut choices) = (Duration::ZERO, 0, 0);
        while sent < requests {
            while self.waiting.len() < queued {
                let took = self.arrive()?;
                self.other_time += took;
            }
            let before = cpu_time();
            self.advance();
            let start = cpu_time();
            self.other_time += start.saturating_sub(before);
            while let Some(task) = self.routing.poll(self.now) {
                let Task::Turn(next) = task else { continue };
                let Some(chain) = self.waiting.remove(&next.id) else {
                    bail!("the queue named a request that doesn't wait");
                };
                self.look_up(&chain);
                let action = self.routing.handle_request(
                    self.now,
                    &self.facts(&chain),
                    &self.overlaps,
                    RequestEvent::Turn(&next),
                );
                sent += usize::from(self.follow(action, chain)?);
                choices += 1;
            }
            time += cpu_time().saturating_sub(start);
        }
        Ok((time.as_secs_f64() * 1e6 / sent as f64, f64::from(choices) / sent as f64))
    }
}

/// Measures `requests` decisions and as many dispatches.
pub fn measure(workers: u32, queued: usize, requests: usize, has_targets: bool) -> anyhow::Result<Dispatch> {
    let (mut direct, mut fleet) = (Fleet::new(workers, has_targets)?, Fleet::new(workers, has_targets)?);
    direct.routing.configure(Setting::Queue(None))?;
    let mut decisions = Duration::ZERO;
    for n in 0..workers as usize + requests {
        if n < workers as usize {
            direct.arrive()?;
        } else {
            direct.advance();
            decisions += direct.arrive()?;
        }
    }
    // At first, all workers become free at about the same time, and few responses run.
    fleet.dispatch(queued, if has_targets { 12 } else { 2 } * workers as usize)?;
    let (dispatch_us, choices) = fleet.dispatch(queued, requests)?;
    Ok(Dispatch {
        workers,
        queued,
        has_targets,
        decision_us: decisions.as_secs_f64() * 1e6 / requests as f64,
        dispatch_us,
        choices,
    })
}

/// Measures at least `requests` in a pool for which [`QUEUED_PER_WORKER`] wait for each worker.
pub fn request_cost(workers: u32, is_split: bool, requests: usize) -> anyhow::Result<RequestCost> {
    let mut fleet = Fleet::new(workers, true)?;
    if is_split {
        fleet.split();
    }
    let queued = QUEUED_PER_WORKER * workers as usize;
    fleet.dispatch(queued, 12 * workers as usize)?;
    // All workers get several requests, so that the measurement has its share of periodic work.
    let requests = requests.max(2 * workers as usize);
    fleet.other_time = Duration::ZERO;
    let (dispatch_us, _) = fleet.dispatch(queued, requests)?;
    Ok(RequestCost {
        workers,
        is_split,
        request_us: dispatch_us + fleet.other_time.as_secs_f64() * 1e6 / requests as f64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn long_queue_needs_few_choices_for_each_request() {
        for (workers, has_targets) in [(1_000, false), (256, true)] {
            let dispatch = measure(workers, 2_000, 500, has_targets).unwrap();
            assert!((1.0..2.0).contains(&dispatch.choices), "{dispatch:?}");
        }
    }
}
