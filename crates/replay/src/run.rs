//! Runs one policy on one trace. This module is the clients and the operator of a fleet in virtual time.

mod extent;
mod rehearsal;
mod requests;
mod results;
mod scaling;
mod signal;
mod spare;
mod users;

pub use rehearsal::{InvalidRehearsal, Rehearsal, rehearse};
pub use spare::{SpareBatch, spare_batch};
pub use users::Conversations;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::num::NonZeroU32;
use std::ops::ControlFlow;

use cairn_fleet::engine_model::{InvalidModel, Micros};
use cairn_fleet::{Caches, Outcome, PeerSettings, Settings, World};
use cairn_routing::{Failure, PolicyConfig, PolicyError, QueueLimits, Targets, WorkerFacts};

use crate::engine_kinds::Member;
use crate::options::StoreView;
use crate::options::{InvalidOptions, Model, Options, Scenario};
use crate::report::Run;
use crate::trace::Trace;
use extent::Extent;
use rehearsal::Turns;
use requests::Requests;
use results::RequestResult;
use scaling::Deployments;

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
    /// The trial doesn't fit the fleet or the trace.
    #[error(transparent)]
    Rehearsal(#[from] InvalidRehearsal),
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
/// finished, as it does after [`Options::gives_up`].
pub fn run_until(
    trace: &Trace,
    policy: &PolicyConfig,
    seed: u64,
    options: &Options,
    progress: &mut dyn FnMut(usize) -> ControlFlow<()>,
) -> Result<Run, ReplayError> {
    let options = &checked(trace, policy, options)?;
    let mut simulation = Simulation::new(trace, policy, seed, options);
    simulation.start();
    simulation.run(progress);
    simulation.deployments.count_time(simulation.world.now);
    Ok(simulation.finish(|simulation| simulation.summarize(policy, seed)))
}

/// The options with what the trace determines, if all of it is valid.
fn checked(trace: &Trace, policy: &PolicyConfig, options: &Options) -> Result<Options, ReplayError> {
    options.validate()?;
    let options = options.for_trace(trace);
    options.validate()?;
    let longest = longest(trace);
    for member in options.fleet() {
        options.config_of(&member, longest).validate()?;
    }
    policy.build()?;
    Ok(options)
}

fn longest(trace: &Trace) -> u32 {
    trace.rows.iter().map(|row| row.input + row.output).max().unwrap_or(2)
}

fn settings(trace: &Trace, options: &Options, policy: &PolicyConfig, seed: u64) -> Settings {
    let blocks = |tokens: u64| tokens / u64::from(options.block_size);
    Settings {
        seed,
        routers: options.routers as usize,
        policy: policy.clone(),
        queue: options.queue.then(|| QueueLimits {
            targets: Targets {
                first_token: options.target,
                output_token: options.target_tpot,
                share: options.target_share,
            },
            ..QueueLimits::default()
        }),
        classes: requests::configured_classes(trace),
        split: match options.rival_split {
            Some(rule) if *policy != PolicyConfig::default() => rule,
            _ => options.split,
        },
        report_interval: options.load_period,
        finds_stalls: false,
        caches: Caches {
            index_lag: options.index_lag,
            lost_one_in: if options.scenario == Scenario::LostEvents {
                LOST_ONE_IN
            } else {
                0
            },
            peer_fetch: options.peer_fetch.then_some(PeerSettings {
                token_s: options.peer_token_s,
                after_routing: options.fetches_after_routing,
            }),
            shared_blocks: (options.shared_tokens > 0).then(|| blocks(options.shared_tokens)),
            is_shared_indexed: options.shared_view == StoreView::Indexed,
            host_blocks: options.host_tier_tokens().map(blocks),
            engines_per_host: options.ranks_per_host() as usize,
        },
        ..Settings::default()
    }
}

/// What a client or the operator does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Event {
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
    /// The job that fills the spare capacity sends a request.
    JobRequest,
    /// The operator looks at the draining engines, after each of their load reports.
    Look,
}

/// Number of arrivals between two progress reports.
const PROGRESS_EVERY: usize = 128;
/// Number of the operator's looks between two progress reports while no request arrives.
const LOOKS_EVERY: u64 = 4_096;
/// In [`Scenario::LostEvents`], one in this many event batches is lost and can't be replayed.
const LOST_ONE_IN: u64 = 100;

struct Simulation<'a> {
    trace: &'a Trace,
    options: &'a Options,
    world: World,
    /// The greatest sum of prompt and output tokens in the trace.
    longest: u32,
    requests: Requests<'a>,
    /// (time, sequence number, event); the sequence number gives simultaneous events a fixed order.
    heap: BinaryHeap<Reverse<(Micros, u64, Event)>>,
    order: u64,
    deployments: Deployments,
    results: Vec<RequestResult>,
    unfinished: usize,
    /// `None` if requests arrive at their recorded times.
    conversations: Option<Conversations>,
    /// Number of requests that arrived before an interruption; all, if there was none.
    arrived: usize,
    /// Times at which the fleet changed.
    changes: Vec<Micros>,
    extent: Extent,
    /// `None` unless a trial is rehearsed.
    turns: Option<Turns>,
    /// `None` unless the spare capacity is measured.
    job: Option<spare::Job>,
}

impl<'a> Simulation<'a> {
    fn new(trace: &'a Trace, policy: &PolicyConfig, seed: u64, options: &'a Options) -> Self {
        let extent = Extent::new(trace, options);
        Self {
            trace,
            options,
            world: World::new(&settings(trace, options, policy, seed)),
            longest: longest(trace),
            requests: Requests::new(trace, options, policy),
            heap: BinaryHeap::new(),
            order: 0,
            deployments: Deployments::new(options),
            results: vec![RequestResult::default(); trace.rows.len()],
            unfinished: if options.users > 0 { 0 } else { extent.sent.len() },
            conversations: (options.users > 0).then(|| Conversations::of(trace)),
            arrived: extent.sent.len(),
            extent,
            changes: Vec::new(),
            turns: None,
            job: None,
        }
    }

    fn schedule(&mut self, moment: Micros, event: Event) {
        self.order += 1;
        self.heap.push(Reverse((moment, self.order, event)));
    }

    fn start(&mut self) {
        self.world.network = self.options.network.clone();
        for member in self.options.fleet() {
            self.add_engine(&member);
        }
        if self.options.users == 0 {
            self.prime();
            self.read_responses();
        }
        for user in 0..u64::from(self.options.users) {
            // Users join during the first tenth of the time.
            let at = Micros(self.options.duration.0 / 10 / u64::from(self.options.users) * user);
            if let Some(first) = self.conversations.as_mut().and_then(Conversations::begin) {
                self.unfinished += 1;
                self.schedule(at, Event::Arrival(first));
            }
        }
        self.schedule(self.options.load_period, Event::Look);
        if let Some(autoscaler) = self.options.autoscaler {
            self.schedule(autoscaler.period, Event::Autoscale);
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
    }

    fn run(&mut self, progress: &mut dyn FnMut(usize) -> ControlFlow<()>) {
        let (mut arrived, mut looks) = (0, 0u64);
        while self.unfinished > 0
            && !self.turns.as_ref().is_some_and(Turns::is_stopped)
            && let Some(&Reverse((moment, _, event))) = self.heap.peek()
        {
            if !self.world.step(moment) {
                let before = match event {
                    Event::Arrival(_) => {
                        arrived += 1;
                        Some(arrived - 1).filter(|before| before % PROGRESS_EVERY == 0)
                    }
                    // Long pauses between requests consist of these events, and so does the backlog after the last one.
                    Event::Look => {
                        looks += 1;
                        looks
                            .is_multiple_of(LOOKS_EVERY)
                            .then(|| arrived.min(self.extent.sent.len().saturating_sub(1)))
                    }
                    Event::FleetChange
                    | Event::JobRequest
                    | Event::Autoscale
                    | Event::EngineRestarted(_)
                    | Event::EngineAdded(_) => None,
                };
                if let Some(before) = before
                    && (progress(before).is_break() || self.is_hopeless())
                {
                    self.arrived = before;
                    return;
                }
                self.heap.pop();
                self.handle(event);
            }
            self.read_responses();
        }
        // The run is over, so there is nothing left to stop.
        let _ = progress(self.extent.sent.len());
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrival(index) => {
                if self.options.users == 0 {
                    self.schedule_arrival(index + 1);
                }
                self.note_arrival(index);
                self.results[index].sent = Some(self.world.now);
                self.send(index);
            }
            Event::Look => {
                self.stop_drained();
                self.check_floor();
                self.schedule(self.world.now.plus(self.options.load_period), Event::Look);
            }
            Event::JobRequest => self.send_job_request(),
            Event::FleetChange => self.change_fleet(),
            Event::Autoscale => self.autoscale(),
            Event::EngineRestarted(engine) => {
                self.world.change_ranks(engine, |facts| facts.healthy = true);
                self.mark_change();
            }
            Event::EngineAdded(deployment) => {
                self.finish_start(deployment);
                self.mark_change();
            }
        }
    }

    fn send(&mut self, index: usize) {
        let mut request = self.requests.of_row(index);
        self.take_side(&mut request);
        let id = self.world.send(index % self.world.routers.len(), request);
        self.results[index].was_queued |= self.world.calls[id].was_queued;
    }

    /// Records the calls that have ended.
    fn read_responses(&mut self) {
        self.world.decided.clear();
        while !self.world.ended.is_empty() {
            for id in std::mem::take(&mut self.world.ended) {
                if !self.world.calls[id].is_copy
                    && !self.ends_job_request(id)
                    && !self.ends_primer(self.world.calls[id].request.client)
                {
                    self.read_response(id);
                }
                self.world.recycle(id);
            }
        }
    }

    fn read_response(&mut self, id: usize) {
        let (now, call) = (self.world.now, &self.world.calls[id]);
        let index = call.request.client;
        let result = &mut self.results[index];
        result.retries = result.retries.saturating_add(call.errors as u8);
        if call.is_served() {
            result.set_served(call, &self.world, self.options);
        } else if call.outcome() == Some(&Outcome::Failed) && call.failure == Some(Failure::Broken) {
            // The client sends a request again whose engine has restarted.
            return self.send(index);
        } else {
            result.rejected = true;
        }
        self.note_end(index);
        self.observe(index);
        self.unfinished -= 1;
        let next = self.conversations.as_mut().and_then(|all| all.after(self.trace, index));
        if let Some((next, pause)) = next.filter(|(_, pause)| now.plus(*pause) < self.options.duration) {
            self.unfinished += 1;
            self.schedule(now.plus(pause), Event::Arrival(next));
        }
    }

    fn add_engine(&mut self, member: &Member) -> usize {
        let (options, config) = (self.options, self.options.config_of(member, self.longest));
        // The reference model runs one request at a time. Routers don't know that limit.
        let names_slots = options.slots_known && options.model != Model::Reference;
        let first = self.world.add_engine(config, |facts| {
            facts.role = member.role;
            facts.decode_serves_whole = options.decoders_serve_whole;
            facts.adapters.clone_from(&self.requests.adapters);
            facts.stages = if options.stages_known { config.timing.stages } else { 1 };
            facts.lockstep &= options.lockstep_known;
            facts.max_num_seqs = if names_slots { config.max_num_seqs } else { 0 };
            facts.step_tokens = if names_slots { config.max_batched_tokens } else { 0 };
            facts.capacity_tokens = u64::from(config.gpu_blocks - 1) * u64::from(config.block_size);
            let store = (options.shared_tokens > 0).then_some(options.shared_view);
            facts.has_tier = options.cpu_tokens > 0 || store == Some(StoreView::Indexed) || options.peer_fetch;
            facts.unindexed_store = (store == Some(StoreView::Inferred)).then_some(0);
        });
        if options.networks_known {
            // Routers never pair engines of different revisions.
            let revision = NonZeroU32::new(1 + options.network.network_of(self.world.engine_of(first)) as u32);
            (self.world).change_ranks(first, |facts| facts.variant = WorkerFacts::variant_of(0, revision));
        }
        first
    }

    fn change_fleet(&mut self) {
        self.mark_change();
        let engines = self.options.engines;
        match self.options.scenario {
            Scenario::Steady | Scenario::HotPrefix | Scenario::LostEvents | Scenario::Overload => {}
            Scenario::ScaleOut => self.scale(0, engines + (engines / 3).max(1)),
            Scenario::ScaleIn => self.scale(0, (engines - (engines / 4).max(1)).max(1)),
            Scenario::Restart => {
                self.world.kill(0);
                let back = self.world.now.plus(self.options.engine_start());
                self.schedule(back, Event::EngineRestarted(0));
            }
            Scenario::Cold => {
                for rank in 0..self.world.engines.len() {
                    if self.world.ranks_of(rank).start == rank {
                        self.world.restart(rank);
                    }
                }
            }
        }
    }

    /// Records that the scenario has changed the fleet. An autoscaler's changes have a report of their own.
    fn mark_change(&mut self) {
        if self.options.autoscaler.is_none() && self.changes.last() != Some(&self.world.now) {
            self.changes.push(self.world.now);
        }
    }
}
