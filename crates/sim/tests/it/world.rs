//! The test world: routers and engines of one pool in virtual time.
//!
//! Engines are the engine model, and routers are the routing core. A router learns only what a live one would: responses, health
//! checks, load reports, KV events after a delay, and the frames of other routers. Tests bring the clients and change the fleet.

mod attempts;
mod call;
mod engine;
mod router;
mod view;

use std::collections::BTreeSet;

use cairn_fleet::engine_model::ModelConfig;
use cairn_index::WorkerId;
use cairn_routing::{DISPATCH_INTERVAL, End, Micros, Observed, WATCH_INTERVAL, WorkerFacts};

pub use call::{Call, Outcome, Request, State, keys};
pub use engine::Engine;
pub use router::{Router, Settings};

pub const POOL: &str = "pool";
pub const TICK: Micros = Micros::from_ms(10);
pub const REPORT_INTERVAL: Micros = Micros::from_ms(250);
const FRAME_INTERVAL: Micros = Micros::from_ms(50);

pub const fn seconds(seconds: u64) -> Micros {
    Micros::from_ms(seconds * 1_000)
}

pub struct World {
    pub now: Micros,
    pub engines: Vec<Engine>,
    pub routers: Vec<Router>,
    /// All requests so far. A call's id is its position.
    pub calls: Vec<Call>,
    /// The calls that haven't ended.
    pub open: BTreeSet<usize>,
    /// The calls that a router has sent or refused for the first time, in that order.
    pub decided: Vec<usize>,
    /// When a router first didn't stop examining its waiting requests.
    pub spun: Option<Micros>,
    /// Number of further attempts that threw output away, or went to an engine that hangs.
    pub wasted: usize,
    seed: u64,
}

impl World {
    pub fn new(settings: &Settings) -> Self {
        Self {
            now: Micros(0),
            engines: Vec::new(),
            routers: (0..settings.routers).map(|at| Router::new(at, settings)).collect(),
            calls: Vec::new(),
            open: BTreeSet::new(),
            decided: Vec::new(),
            spun: None,
            wasted: 0,
            seed: settings.seed,
        }
    }

    /// Starts an engine. `describe` fills in what it says about itself.
    pub fn add_engine(&mut self, config: ModelConfig, describe: impl FnOnce(&mut WorkerFacts)) {
        let at = self.engines.len();
        self.engines.push(Engine::new(WorkerId(at as u32), config, self.seed));
        self.change(at, describe);
    }

    /// Changes an engine's facts in all routers.
    pub fn change(&mut self, engine: usize, change: impl FnOnce(&mut WorkerFacts)) {
        let engine = &mut self.engines[engine];
        change(&mut engine.facts);
        engine.changed = self.now;
        for router in &mut self.routers {
            router.set_worker(self.now, &engine.facts);
        }
    }

    /// Replaces an engine's model. It loses its cache, and begins its requests again.
    pub fn reset(&mut self, engine: usize, config: ModelConfig) {
        self.engines[engine].reset(config);
        for router in &mut self.routers {
            router.forget_cache(WorkerId(engine as u32));
        }
        for id in self.engines[engine].calls.clone() {
            self.calls[id].generated = 0;
            self.engines[engine].submit(self.now, &self.calls[id]);
        }
    }

    /// Kills an engine. It is back when its facts say that it is healthy.
    pub fn kill(&mut self, engine: usize) {
        self.change(engine, |facts| facts.healthy = false);
        for id in self.engines[engine].calls.clone() {
            self.fail(id, Observed::without_response(End::Cut));
        }
        self.reset(engine, *self.engines[engine].model.config());
    }

    /// Kills the last router. Its calls fail, and the other routers hear no more of it.
    pub fn kill_router(&mut self) {
        for id in self.open.clone() {
            if self.calls[id].router == self.routers.len() - 1 {
                self.cancel(id, Outcome::Failed);
            }
        }
        self.routers.pop();
    }

    /// Gives a request to a router, and returns the id of its call.
    pub fn send(&mut self, router: usize, request: Request) -> usize {
        let id = self.calls.len();
        self.calls.push(Call::new(id, router, self.now, request));
        self.open.insert(id);
        let step = self.routers[router].offer(self.now, &self.calls[id], &self.engines);
        self.follow(id, step);
        id
    }

    pub fn run(&mut self, span: Micros) {
        let end = self.now.plus(span);
        while (self.now.0 / TICK.0 + 1) * TICK.0 <= end.0 {
            self.tick();
        }
        self.now = end;
    }

    /// Runs until all calls have ended, for `most` at most. Returns whether they have, and no router counts any.
    #[must_use]
    pub fn settles_within(&mut self, most: Micros) -> bool {
        let end = self.now.plus(most);
        while !self.open.is_empty() && self.now < end {
            self.tick();
        }
        self.open.is_empty() && self.routers.iter().all(Router::is_empty)
    }

    /// Whether something is due now that happens at this interval.
    pub fn is_due(&self, interval: Micros) -> bool {
        self.now.0.is_multiple_of(interval.0)
    }

    pub fn tick(&mut self) {
        self.now = Micros((self.now.0 / TICK.0 + 1) * TICK.0);
        (0..self.engines.len()).for_each(|engine| self.step(engine));
        if self.is_due(FRAME_INTERVAL) {
            Router::exchange_frames(self.now, &mut self.routers);
            for router in &mut self.routers {
                router.examine_suspects(self.now, &mut self.engines);
            }
            self.watch_calls();
        }
        let [reports, inquires, dispatches] =
            [REPORT_INTERVAL, WATCH_INTERVAL, DISPATCH_INTERVAL].map(|interval| self.is_due(interval));
        for at in 0..self.routers.len() {
            let router = &mut self.routers[at];
            if inquires {
                router.inquire(self.now, &self.engines);
            }
            if reports {
                router.read_reports(self.now, &self.engines);
            }
            router.read_probes(self.now, &self.engines);
            if (std::mem::take(&mut router.has_news) || dispatches) && !router.waiting.is_empty() {
                self.dispatch(at);
            }
        }
    }

    /// The calls that wait in a router, the oldest first.
    pub fn waiting(&self, router: usize) -> impl Iterator<Item = &Call> {
        self.routers[router].waiting.values().map(|id| &self.calls[*id])
    }

    /// Whether a call waits for room in the working set, as its router says.
    pub fn is_held(&self, call: &Call) -> bool {
        matches!(call.state, State::Waiting(place) if self.routers[call.router].holds(place))
    }

    fn dispatch(&mut self, router: usize) {
        for _ in 0..16 + 4 * self.routers[router].waiting.len() {
            let Some((id, step)) = self.routers[router].examine_next(self.now, &self.calls, &self.engines) else {
                return;
            };
            self.follow(id, step);
        }
        self.spun.get_or_insert(self.now);
    }
}
