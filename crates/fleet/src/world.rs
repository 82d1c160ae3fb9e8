//! Routers and engines in virtual time, connected by one event queue.
//!
//! A router learns only what a live router would: responses, health checks, load reports, KV events after a delay, and
//! the frames of other routers.

mod attempts;
mod caches;
mod changes;
mod control_plane;
mod decisions;
mod hidden_ranks;
mod monitoring;
mod peers;
pub(crate) mod sequences;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairn_numbers::SplitMix;
use cairn_routing::{Claim, FRAME_INTERVAL, Micros, RouterName, RoutingConfig, WaitReason};

use crate::engine_model::{EngineModel, ModelConfig, StepOutcome};
use crate::{Call, Engine, Group, Network, Occasion, Outcome, Request, Router, Settings, State, Timeline};
pub(crate) use caches::Fetch;
use caches::Tiers;
pub use control_plane::Errand;

/// The time that [`World::tick`] lets pass. Events within a tick keep exact times.
pub const TICK: Micros = Micros::from_ms(10);

/// A fleet. The caller adds engines, sends requests, lets time pass, and reads the calls.
pub struct World {
    /// The current virtual time, which only the world advances.
    pub now: Micros,
    /// The ranks of all engines. A rank's position is the worker id, and an engine's ranks are consecutive.
    pub engines: Vec<Engine>,
    /// The routers.
    pub routers: Vec<Router>,
    /// All requests so far, unless [`World::recycle`] has freed their places. A call's id is its position.
    pub calls: Vec<Call>,
    /// The calls that haven't ended.
    pub open: BTreeSet<usize>,
    /// The calls that a router has sent or refused for the first time, in that order. The caller may empty the list.
    pub decided: Vec<usize>,
    /// The calls that have ended, in that order. The caller may empty the list.
    pub ended: Vec<usize>,
    /// Pending work for a caller that simulates the control plane.
    pub errands: VecDeque<Errand>,
    /// When a router first spun, that is, kept returning work without time passing.
    pub spun: Option<Micros>,
    /// Number of further attempts that threw output away, or went to an engine that hangs.
    pub wasted: usize,
    /// Statistics of the routers' decisions.
    pub choices: Choices,
    /// The network between the engines, which the caller may change at any time.
    pub network: Network,
    settings: Settings,
    timeline: Timeline<Event>,
    /// The last number that a call or an attempt got.
    numbers: Numbers,
    groups: Vec<Group>,
    /// Step results that [`World::deliver`] hasn't passed on yet.
    outcomes: VecDeque<(usize, StepOutcome)>,
    tiers: Tiers,
    /// Places in `calls` and `engines` that are free for reuse.
    free_calls: Vec<usize>,
    free_engines: Vec<usize>,
    /// Whether there are decode engines.
    may_split: bool,
    /// The router that has last taken a request out of its queue.
    last_dispatched: usize,
    /// Routers that spin aren't polled before this time.
    rests_until: Micros,
    is_watching: bool,
}

/// Sums over the decisions of all routers, including retries.
#[derive(Debug, Default)]
pub struct Choices {
    /// Prompt tokens that the routers expected to be cached or fetched.
    pub predicted_tokens: u64,
    /// Number of decisions, by the name of the reason.
    pub reasons: BTreeMap<&'static str, u64>,
}

#[derive(Default)]
struct Numbers {
    call: u64,
    attempt: u32,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// This group has to step.
    Wake(usize),
    /// Changes of caches reach the routers' view.
    ViewUpdate,
    /// The KV transfer for this attempt has finished.
    TransferDone { job: u64, succeeded: bool },
    /// The peer fetch of this attempt has ended, and the reader has this number of leading blocks.
    FetchDone { job: u64, blocks: u32 },
    /// Agents report to the routers.
    Reports,
    /// Routers exchange their frames.
    Frames,
    /// A router's early frame reaches the others.
    EarlyFrame(usize),
    /// Routers check the open requests.
    Watch,
    /// An engine answers the probe of a router, unless the engine hangs.
    Probe { router: u32, engine: u32 },
    /// A router decides what happens after this failed attempt.
    Retry(u64),
    /// The client of a call leaves, if the call at that place still has this number.
    Timeout { id: u32, number: u64 },
    /// An event of the caller.
    Remind(u64),
}

impl World {
    /// A world without engines, at time 0.
    #[must_use]
    pub fn new(settings: &Settings) -> Self {
        let mut world = Self {
            now: Micros(0),
            engines: Vec::new(),
            routers: (0..settings.routers)
                .map(|number| new_router(settings, number, 1))
                .collect(),
            calls: Vec::new(),
            open: BTreeSet::new(),
            decided: Vec::new(),
            ended: Vec::new(),
            errands: VecDeque::new(),
            spun: None,
            wasted: 0,
            choices: Choices::default(),
            network: Network::default(),
            settings: settings.clone(),
            timeline: Timeline::default(),
            numbers: Numbers::default(),
            groups: Vec::new(),
            outcomes: VecDeque::new(),
            tiers: Tiers::new(settings.caches, settings.routers),
            free_calls: Vec::new(),
            free_engines: Vec::new(),
            may_split: false,
            last_dispatched: 0,
            rests_until: Micros(0),
            is_watching: false,
        };
        if settings.has_agents {
            world.schedule(settings.report_interval, Event::Reports);
        }
        if settings.finds_stalls {
            world.begin_watching();
        }
        if settings.routers > 1 && !settings.has_control_plane {
            world.schedule(FRAME_INTERVAL, Event::Frames);
        }
        world
    }

    /// The settings with which the world began.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Gives a request to a router, and returns the id of the call.
    pub fn send(&mut self, router: usize, mut request: Request) -> usize {
        if !request.streamed {
            // A shorter `max_wait` stands for a router with a lower limit.
            let silent_wait = Claim::SILENT_WAIT.min(request.claim.max_wait);
            request.claim = request.claim.kept_alive(silent_wait, request.timeout);
        }
        if request.streamed && request.claim.tpot_slo.is_some() {
            self.begin_watching();
        }
        let id = self.add_call(router, request);
        self.route(id, Occasion::Arrival);
        self.deliver();
        id
    }

    /// Gives a request to an engine, and returns the id of the call. Routers see the request only in the engine's
    /// reports.
    pub fn send_directly(&mut self, engine: usize, request: Request) -> usize {
        let id = self.add_call(0, request);
        self.start(id, (engine, engine), Fetch::default());
        self.deliver();
        id
    }

    /// Frees the place of a call that has ended. A later call reuses the id, so a long run needs memory only for open
    /// calls.
    pub fn recycle(&mut self, id: usize) {
        assert!(self.calls[id].ended.is_some(), "{} is still open", self.calls[id]);
        self.free_calls.push(id);
    }

    /// Runs the next event or poll that is due by `end`. If nothing is due, sets the time to `end` and returns `false`.
    pub fn step(&mut self, end: Micros) -> bool {
        let poll = self.routers.iter().map(Router::poll_timeout).min();
        let poll = poll.unwrap_or(Micros(u64::MAX)).max(self.rests_until).max(self.now);
        let event = self.timeline.next_time().unwrap_or(Micros(u64::MAX));
        if poll.min(event) > end {
            self.now = self.now.max(end);
            return false;
        }
        self.now = poll.min(event);
        if poll <= event {
            self.poll_routers();
        } else if let Some((_, event)) = self.timeline.take_due(self.now) {
            self.handle(event);
            self.deliver();
        }
        true
    }

    /// Lets time pass.
    pub fn run(&mut self, span: Micros) {
        let end = self.now.plus(span);
        while self.step(end) {}
    }

    /// Runs until the next multiple of [`TICK`].
    pub fn tick(&mut self) {
        self.run(Micros(TICK.0 - self.now.0 % TICK.0));
    }

    /// Runs until all calls have ended, for `most` at most. Returns whether all calls have ended and all routers are
    /// empty.
    #[must_use]
    pub fn settles_within(&mut self, most: Micros) -> bool {
        let end = self.now.plus(most);
        while !self.open.is_empty() && self.now < end {
            self.tick();
        }
        self.open.is_empty() && self.routers.iter().all(Router::is_empty)
    }

    /// Whether something is due now that happens at this interval.
    #[must_use]
    pub fn is_due(&self, interval: Micros) -> bool {
        self.now.0.is_multiple_of(interval.0)
    }

    /// The calls that wait in a router, the oldest first.
    pub fn waiting(&self, router: usize) -> impl Iterator<Item = &Call> {
        self.routers[router].waiting().map(|id| &self.calls[id])
    }

    /// Whether a call waits for room in the working set, as its router says.
    #[must_use]
    pub fn is_held(&self, call: &Call) -> bool {
        call.state == State::Waiting
            && self.routers[call.router].wait_reason(self.now, call.request.pool, call.id)
                == Some(WaitReason::WorkingSet)
    }

    fn schedule(&mut self, at: Micros, event: Event) {
        self.timeline.add(at.max(self.now), event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Wake(group) => {
                self.note_hang(group);
                self.groups[group].wake(self.now, &mut self.engines, &mut self.outcomes);
                self.schedule_wakeup(group);
            }
            Event::ViewUpdate => self.update_view(),
            Event::TransferDone { job, succeeded } => self.end_transfer(job, succeeded),
            Event::FetchDone { job, blocks } => self.end_fetch(job, blocks),
            Event::Reports => self.report(),
            Event::Frames => self.exchange_frames(),
            Event::EarlyFrame(router) => self.send_early_frame(router),
            Event::Watch => self.watch(),
            Event::Probe { router, engine } => self.answer_probe(router, engine),
            Event::Retry(job) => self.retry_later(job),
            Event::Remind(number) => self.errands.push_back(Errand::Remind(number)),
            Event::Timeout { id, number } => {
                let call = &self.calls[id as usize];
                if call.number == number && call.ended.is_none() {
                    self.cancel(call.id, Outcome::Left);
                }
            }
        }
    }

    fn add_call(&mut self, router: usize, request: Request) -> usize {
        self.numbers.call += 1;
        let (id, number) = (self.free_calls.pop().unwrap_or(self.calls.len()), self.numbers.call);
        if let Some(timeout) = request.timeout {
            self.schedule(self.now.plus(timeout), Event::Timeout { id: id as u32, number });
        }
        let call = Call {
            id,
            number,
            router,
            pictured: crate::pictured::Pictured::of(&request, self.block_tokens()),
            request,
            arrived: self.now,
            ..Call::default()
        };
        match self.calls.get_mut(id) {
            Some(place) => *place = call,
            None => self.calls.push(call),
        }
        self.open.insert(id);
        id
    }

    /// Calls `change` with an engine's model and the model's time. [`World::deliver`] has to follow.
    fn operate<R>(&mut self, engine: usize, change: impl FnOnce(&mut EngineModel, Micros) -> R) -> R {
        let group = self.engines[engine].group;
        self.note_hang(group);
        let result = self.groups[group].change(self.now, (&mut self.engines, engine), &mut self.outcomes, change);
        self.schedule_wakeup(group);
        result
    }

    /// Whether a rank stands still, because any rank of the group hangs.
    fn hangs(&self, engine: usize) -> bool {
        self.engines[self.ranks_of(engine)].iter().any(|rank| rank.hangs)
    }

    fn note_hang(&mut self, group: usize) {
        let group = &mut self.groups[group];
        group.set_hanging(self.now, self.engines[group.ranks()].iter().any(|engine| engine.hangs));
    }

    fn schedule_wakeup(&mut self, group: usize) {
        if let Some(at) = self.groups[group].next_wakeup() {
            self.schedule(at, Event::Wake(group));
        }
    }

    /// Only agents need the tokens in KV events.
    fn without_needless_tokens(&self, config: ModelConfig) -> ModelConfig {
        ModelConfig {
            tokens_in_events: self.settings.has_control_plane,
            ..config
        }
    }

    /// The block size of all engines.
    fn block_tokens(&self) -> u32 {
        self.engines
            .first()
            .map_or(1, |engine| engine.model.config().block_size)
    }
}

/// A router for the process start with the number `boot`.
fn new_router(settings: &Settings, number: usize, boot: u64) -> Router {
    let config = RoutingConfig {
        router: RouterName(format!("router-{number}")),
        boot,
        seed: settings.seed.wrapping_mul(SplitMix::STEP) ^ number as u64 ^ (boot - 1) << 32,
        identity_seed: settings.seed,
    };
    Router::new(config, settings)
}
