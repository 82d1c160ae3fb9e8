//! Simulates one policy on one trace: engines, routers and their cache view, driven by one queue of events in virtual
//! time.

mod cache_view;
mod disaggregated;
mod engines;
mod fetch;
mod results;
mod routers;
mod scaling;
mod shared_store;
mod users;

pub use users::Conversations;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::ControlFlow;

use cairn_routing::{DISPATCH_INTERVAL, End, Observed, PolicyConfig, PolicyError, WATCH_INTERVAL, Waiting};

use crate::options::{InvalidOptions, Options, Scenario};
use crate::report::Run;
use crate::trace::Trace;
use cairn_fleet::engine_model::hash::LookupMap;
use cairn_fleet::engine_model::{CacheEvent, EngineHash, HashedPrompt, InvalidModel, Micros, Output, StepOutcome};
use disaggregated::Disaggregated;
use engines::{EngineRequest, Fleet};
use fetch::PendingFetch;
use results::RequestResult;
use routers::{Decision, Routed, Routers};
use scaling::Deployments;
use shared_store::{SharedStore, StoreChange};

/// Why a replay can't run.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// An option is outside its range.
    #[error(transparent)]
    Options(#[from] InvalidOptions),
    /// The engine configuration is invalid.
    #[error(transparent)]
    Model(#[from] InvalidModel),
    /// The policy's parameters are invalid.
    #[error(transparent)]
    Policy(#[from] PolicyError),
}

/// Runs one policy with one seed. `progress` is called regularly with the number of requests that have arrived.
pub fn run(
    trace: &Trace,
    policy: &PolicyConfig,
    seed: u64,
    options: &Options,
    progress: &mut dyn FnMut(usize),
) -> Result<Run, ReplayError> {
    let mut keep_going = |done| {
        progress(done);
        ControlFlow::Continue(())
    };
    run_until(trace, policy, seed, options, &mut keep_going)
}

/// Like [`run`], but stops when `progress` returns [`ControlFlow::Break`]. The result then covers the requests that have
/// finished.
pub fn run_until(
    trace: &Trace,
    policy: &PolicyConfig,
    seed: u64,
    options: &Options,
    progress: &mut dyn FnMut(usize) -> ControlFlow<()>,
) -> Result<Run, ReplayError> {
    options.validate()?;
    let options = &options.for_trace(trace);
    options.validate()?;
    let longest = trace.rows.iter().map(|row| row.input + row.output).max().unwrap_or(2);
    let fleet = Fleet::new(options.model_config(longest), options.engines as usize)?;
    let routers = Routers::new(options, policy, seed)?;
    let mut simulation = Simulation {
        trace,
        options,
        heap: BinaryHeap::new(),
        order: 0,
        now: Micros(0),
        fleet,
        routers,
        deployments: Deployments::new(options),
        shared: (options.shared_tokens > 0)
            .then(|| SharedStore::new(options.shared_tokens / u64::from(options.block_size))),
        host_tiers: options.host_tier_tokens().map_or_else(Vec::new, |tokens| {
            let hosts = options.engines.div_ceil(options.engines_per_host);
            let blocks = tokens / u64::from(options.block_size);
            (0..hosts).map(|_| SharedStore::new(blocks)).collect()
        }),
        disaggregated: LookupMap::default(),
        pending_fetches: LookupMap::default(),
        published: VecDeque::new(),
        results: vec![RequestResult::default(); trace.rows.len()],
        unfinished: if options.users > 0 { 0 } else { trace.rows.len() },
        conversations: (options.users > 0).then(|| Conversations::of(trace)),
        is_dispatching: false,
        arrived: trace.rows.len(),
        path: Vec::new(),
        changes: Vec::new(),
        batches: 0,
    };
    simulation.run(progress);
    simulation.deployments.count_time(simulation.now);
    Ok(simulation.summarize(policy, seed))
}

/// An event in the simulation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Event {
    /// Changes published by engines or the shared store reach the routers' view.
    ViewUpdate,
    /// The scenario changes the fleet.
    FleetChange,
    /// The autoscaler decides.
    Autoscale,
    /// This engine has started again.
    EngineRestarted(usize),
    /// A new engine of this deployment has started.
    EngineAdded(usize),
    /// The request with this index arrives.
    Arrival(usize),
    /// An engine has to be stepped.
    Wake(usize),
    /// A transfer has finished: (engine, its incarnation, request).
    TransferDone(usize, u32, usize),
    /// Engines report their load to the routers.
    LoadReports,
    /// Routers exchange their reservations.
    RouterSync,
    /// Routers count the events of their streams.
    Watch,
    /// Routers look at their queues.
    Dispatch,
}

/// Interval at which routers exchange reservations.
const ROUTER_SYNC_PERIOD: Micros = Micros(50_000);
/// Number of arrivals between two progress reports.
const PROGRESS_EVERY: usize = 256;
/// Number of load reports between two progress reports while no request arrives.
const REPORTS_EVERY: u64 = 4_096;
/// What an engine with a full queue answers.
const QUEUE_FULL: u16 = 503;
/// In [`Scenario::LostEvents`], one in this many event batches is lost and can't be replayed.
const LOST_ONE_IN: u64 = 100;

/// Cache changes on their way to the routers' view.
enum Published {
    /// Events of an engine: (engine, its incarnation, events).
    Engine(usize, u32, Vec<CacheEvent>),
    /// Changes of the shared store.
    Shared(Vec<StoreChange>),
    /// Changes of a host's tier: (host, changes).
    Host(usize, Vec<StoreChange>),
}

struct Simulation<'a> {
    trace: &'a Trace,
    options: &'a Options,
    /// (time, sequence number, event); the sequence number gives simultaneous events a fixed order.
    heap: BinaryHeap<Reverse<(Micros, u64, Event)>>,
    order: u64,
    now: Micros,
    fleet: Fleet,
    routers: Routers,
    deployments: Deployments,
    shared: Option<SharedStore>,
    /// Host-memory tiers that the engines of a host share, by host; empty if each engine has its own or none.
    host_tiers: Vec<SharedStore>,
    disaggregated: LookupMap<u64, Disaggregated>,
    /// Fetches that an engine hasn't started yet, by request.
    pending_fetches: LookupMap<u64, PendingFetch>,
    /// Cache changes with the time at which they reach the view, in order.
    published: VecDeque<(Micros, Published)>,
    results: Vec<RequestResult>,
    unfinished: usize,
    /// `None` if requests arrive at their recorded times.
    conversations: Option<Conversations>,
    /// Whether an [`Event::Dispatch`] is scheduled.
    is_dispatching: bool,
    /// Number of requests that arrived before an interruption; all, if there was none.
    arrived: usize,
    path: Vec<u32>,
    /// Times at which the fleet changed.
    changes: Vec<Micros>,
    batches: u64,
}

impl Simulation<'_> {
    fn schedule(&mut self, moment: Micros, event: Event) {
        self.order += 1;
        self.heap.push(Reverse((moment, self.order, event)));
    }

    fn run(&mut self, progress: &mut dyn FnMut(usize) -> ControlFlow<()>) {
        for engine in 0..self.fleet.len() {
            let role = self.options.role(engine);
            self.routers.add_worker(self.now, engine, self.fleet.config(), role);
        }
        if let Some(first) = self.trace.rows.first().filter(|_| self.options.users == 0) {
            self.schedule(first.at, Event::Arrival(0));
        }
        for user in 0..u64::from(self.options.users) {
            // Users join during the first tenth of the time.
            let at = Micros(self.options.duration.0 / 10 / u64::from(self.options.users) * user);
            if let Some(first) = self.conversations.as_mut().and_then(Conversations::begin) {
                self.unfinished += 1;
                self.schedule(at, Event::Arrival(first));
            }
        }
        self.schedule(self.options.load_period, Event::LoadReports);
        if let Some(autoscaler) = self.options.autoscaler {
            self.schedule(autoscaler.period, Event::Autoscale);
        }
        if self.options.streamed && self.options.target_tpot.is_some() {
            self.schedule(Micros(0), Event::Watch);
        }
        if self.options.routers > 1 {
            self.schedule(ROUTER_SYNC_PERIOD, Event::RouterSync);
        }
        if self.options.scenario.changes_fleet()
            && let Some(last) = self.trace.rows.last()
        {
            let end = if self.options.users > 0 {
                self.options.duration
            } else {
                last.at
            };
            self.schedule(Micros(end.0 / 2), Event::FleetChange);
        }
        let (mut arrived, mut reports) = (0, 0u64);
        while self.unfinished > 0 {
            let Some(Reverse((moment, _, event))) = self.heap.pop() else {
                return;
            };
            self.now = moment;
            let before = match event {
                Event::Arrival(_) => {
                    arrived += 1;
                    Some(arrived - 1).filter(|before| before % PROGRESS_EVERY == 0)
                }
                // Long pauses between requests consist of these events, and so does the backlog after the last one.
                Event::LoadReports => {
                    reports += 1;
                    reports
                        .is_multiple_of(REPORTS_EVERY)
                        .then(|| arrived.min(self.trace.rows.len() - 1))
                }
                _ => None,
            };
            if let Some(before) = before
                && progress(before).is_break()
            {
                self.arrived = before;
                return;
            }
            self.handle(event);
            // Most steps of engines are invisible to routers.
            if self.routers.take_news() || !matches!(event, Event::ViewUpdate | Event::Wake(_)) {
                self.dispatch();
            }
        }
        // All requests have finished, so there is nothing left to stop.
        let _ = progress(self.trace.rows.len());
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrival(index) => {
                if let Some(next) = self.trace.rows.get(index + 1).filter(|_| self.options.users == 0) {
                    self.schedule(next.at, Event::Arrival(index + 1));
                }
                self.results[index].sent = Some(self.now);
                self.route(index);
            }
            Event::Dispatch => self.is_dispatching = false,
            Event::Wake(engine) => {
                if self.fleet.take_wakeup(engine, self.now) {
                    let outcome = self.fleet.step(engine, self.now);
                    self.apply_outcome(engine, outcome);
                }
            }
            Event::TransferDone(engine, incarnation, index) => {
                if self.fleet.incarnation(engine) == incarnation {
                    self.release_prefill_blocks(index);
                    let outcome = self.fleet.transfer_done(engine, self.now, index);
                    self.apply_outcome(engine, outcome);
                }
            }
            Event::ViewUpdate => self.apply_published(),
            Event::LoadReports => {
                self.stop_drained();
                for engine in (0..self.fleet.len()).filter(|engine| !self.deployments.is_stopped(*engine)) {
                    self.routers
                        .report_load(self.now, engine, self.fleet.gauges(engine), self.fleet.counters(engine));
                }
                self.schedule(self.now.plus(self.options.load_period), Event::LoadReports);
            }
            Event::RouterSync => {
                self.routers.exchange_reservations(self.now);
                self.schedule(self.now.plus(ROUTER_SYNC_PERIOD), Event::RouterSync);
            }
            Event::Watch => {
                for (id, tokens) in self.fleet.generated() {
                    self.routers.on_events(self.now, id.0, tokens);
                }
                self.schedule(self.now.plus(Micros(WATCH_INTERVAL.0)), Event::Watch);
            }
            Event::FleetChange => self.change_fleet(),
            Event::Autoscale => self.autoscale(),
            Event::EngineRestarted(engine) => {
                self.routers.set_healthy(engine, true);
                self.mark_change();
            }
            Event::EngineAdded(deployment) => {
                self.add_engine(deployment);
                self.mark_change();
            }
        }
    }

    fn apply_published(&mut self) {
        while self.published.front().is_some_and(|(at, _)| *at <= self.now) {
            match self.published.pop_front() {
                None => return,
                Some((_, Published::Shared(changes))) => self.routers.apply_shared(&changes),
                Some((_, Published::Host(host, changes))) => self.routers.apply_host_tier(host, &changes),
                Some((_, Published::Engine(engine, incarnation, events))) => {
                    self.batches += 1;
                    let lost =
                        self.options.scenario == Scenario::LostEvents && self.batches.is_multiple_of(LOST_ONE_IN);
                    if self.fleet.incarnation(engine) == incarnation && !lost {
                        self.routers.apply_events(engine, &events);
                    }
                }
            }
        }
    }

    /// Computes the hashes of a request's prompt; `self.path` then holds the numbers of its blocks in the trace.
    fn block_hashes(&mut self, index: usize) -> Vec<EngineHash> {
        let block_size = self.options.block_size;
        let row = &self.trace.rows[index];
        self.trace.chains.path(row.last, &mut self.path);
        let mut hashes = Vec::with_capacity((row.input / block_size) as usize);
        self.trace.block_hashes(index, block_size, &self.path, &mut hashes);
        hashes
    }

    /// Routes a request that its client sends now.
    fn route(&mut self, index: usize) {
        self.routers.arrived(self.now, index);
        self.attempt(index);
    }

    /// Lets the routers decide about the waiting requests that have their turn.
    fn dispatch(&mut self) {
        while self.routers.has_waiting()
            && let Some((index, place)) = self.routers.next_waiting(self.now)
        {
            self.attempt_from(index, Some(place));
        }
        if self.routers.has_waiting() && !std::mem::replace(&mut self.is_dispatching, true) {
            self.schedule(self.now.plus(Micros(DISPATCH_INTERVAL.0)), Event::Dispatch);
        }
    }

    /// Chooses engines for a request and submits it; on a full engine, retries as a router does.
    fn attempt(&mut self, index: usize) {
        self.attempt_from(index, None);
    }

    fn attempt_from(&mut self, index: usize, mut place: Option<Waiting>) {
        let trace = self.trace;
        let row = &trace.rows[index];
        let mut hashes = self.block_hashes(index);
        loop {
            let Decision {
                engine,
                decode,
                fetch,
                copy,
            } = match self
                .routers
                .decide(self.now, index, trace, &self.path, &hashes, place.take())
            {
                Routed::Goes(decision) => decision,
                Routed::Waits => return self.results[index].was_queued = true,
                Routed::Refused => break,
            };
            if let Some((id, successor)) = copy {
                self.send_copy(id, successor, row.input, &hashes);
            }
            let remote = self.start_fetch(index, engine, fetch, &hashes);
            let request = EngineRequest {
                prompt: HashedPrompt {
                    tokens: row.input,
                    hashes: std::mem::take(&mut hashes),
                },
                remote,
                output: if decode.is_some() {
                    1
                } else {
                    self.options.output_tokens(row)
                },
                hold: decode.is_some(),
            };
            if let Some(decode) = decode {
                let request = Disaggregated {
                    prefill: engine,
                    decode,
                    cached: None,
                };
                self.disaggregated.insert(index as u64, request);
            }
            match self.fleet.submit(engine, self.now, index, request) {
                Ok(outcome) => return self.apply_outcome(engine, outcome),
                Err((prompt, outcome)) => {
                    self.disaggregated.remove(&(index as u64));
                    let retries = self
                        .routers
                        .failed(self.now, index, engine, Observed::with_status(QUEUE_FULL));
                    self.apply_outcome(engine, outcome);
                    hashes = prompt.hashes;
                    self.results[index].retries += 1;
                    if !retries {
                        break;
                    }
                }
            }
        }
        self.reject(index);
    }

    /// Gives up on a request; its client gets a 429 or 503.
    fn reject(&mut self, index: usize) {
        self.results[index].rejected = true;
        self.answered(index);
    }

    /// A request has ended. Its user goes on.
    fn answered(&mut self, index: usize) {
        self.unfinished -= 1;
        let next = self.conversations.as_mut().and_then(|all| all.after(self.trace, index));
        if let Some((next, pause)) = next.filter(|(_, pause)| self.now.plus(*pause) < self.options.duration) {
            self.unfinished += 1;
            self.schedule(self.now.plus(pause), Event::Arrival(next));
        }
    }

    /// Processes the outcome of an engine's step, and schedules its next wakeup.
    fn apply_outcome(&mut self, engine: usize, outcome: StepOutcome) {
        let seen = self.now.plus(self.options.index_lag);
        let incarnation = self.fleet.incarnation(engine);
        for batch in outcome.batches {
            self.store_shared(engine, &batch.events, seen);
            self.published
                .push_back((seen, Published::Engine(engine, incarnation, batch.events)));
            self.schedule(seen, Event::ViewUpdate);
        }
        for transfer in outcome.transfers {
            let index = transfer.id.0 as usize;
            let at = transfer.at.plus(self.fetch_duration(index, &transfer)).max(self.now);
            self.schedule(at, Event::TransferDone(engine, incarnation, index));
        }
        for output in outcome.outputs {
            self.handle_output(engine, output);
        }
        if let Some(at) = self.fleet.set_wakeup(engine, outcome.next_wakeup) {
            self.schedule(at, Event::Wake(engine));
        }
    }

    fn handle_output(&mut self, engine: usize, output: Output) {
        let index = output.id.0 as usize;
        if self.is_copy(index) {
            if output.finish.is_some() {
                self.routers.finish_copy(self.now, index, true);
            }
            return;
        }
        if self.is_prefill_output(engine, index) {
            if let Some(finish) = output.finish {
                self.start_decode(index, &finish);
            }
            return;
        }
        let Some(finish) = output.finish else {
            self.routers.first_token(self.now, index);
            return;
        };
        self.pending_fetches.remove(&(index as u64));
        let disaggregated = self.disaggregated.remove(&(index as u64));
        let cached = disaggregated
            .and_then(|request| request.cached)
            .unwrap_or(finish.cached);
        self.routers.finish(self.now, index, cached, finish.output_tokens);
        let result = &mut self.results[index];
        if !result.done {
            result.set_finished(engine, &finish, output.at, self.options.request_overhead);
            if let Some(request) = disaggregated {
                result.set_prefill(request.prefill, cached);
            }
            self.answered(index);
        }
    }

    fn change_fleet(&mut self) {
        self.mark_change();
        let engines = self.options.engines;
        match self.options.scenario {
            Scenario::Steady | Scenario::HotPrefix | Scenario::LostEvents | Scenario::Overload => {}
            Scenario::ScaleOut => self.scale(0, engines + (engines / 3).max(1)),
            Scenario::ScaleIn => self.scale(0, (engines - (engines / 4).max(1)).max(1)),
            Scenario::Restart => {
                self.routers.set_healthy(0, false);
                self.restart_engine(0);
                self.schedule(self.now.plus(self.options.engine_start()), Event::EngineRestarted(0));
            }
            Scenario::Cold => (0..engines as usize).for_each(|engine| self.restart_engine(engine)),
        }
    }

    /// Records that the scenario has changed the fleet. An autoscaler's changes have a report of their own.
    fn mark_change(&mut self) {
        if self.options.autoscaler.is_none() && self.changes.last() != Some(&self.now) {
            self.changes.push(self.now);
        }
    }

    /// Restarts an engine with empty caches. Clients send those of its requests again that their router doesn't retry.
    fn restart_engine(&mut self, engine: usize) {
        self.routers.clear_cache(engine);
        for index in self.fleet.restart(engine) {
            if self.is_copy(index) {
                self.routers.finish_copy(self.now, index, false);
                continue;
            }
            self.release_prefill_blocks(index);
            self.disaggregated.remove(&(index as u64));
            if self
                .routers
                .failed(self.now, index, engine, Observed::without_response(End::Cut))
            {
                self.attempt(index);
            } else {
                self.route(index);
            }
        }
    }
}
