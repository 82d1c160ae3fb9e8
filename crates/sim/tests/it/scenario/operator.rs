//! Applies the changes of a scenario: what operators, trainers and accidents do to a fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use cairn_fleet::{Network, POOL};
use cairn_routing::{Micros, WorkerFacts};

use super::{Engines, Scenario};
use crate::world::{TICK, World, seconds};

/// An engine that has closed its port is killed after this time.
const GRACE: Micros = seconds(30);
const ROLL_DRAIN: Micros = seconds(10);

/// Engines are named by their first ranks. An engine that is stopping or sick ignores further stops and faults.
#[derive(Clone, Debug)]
pub enum Change {
    /// One more engine like the scenario's last one starts.
    Join,
    /// An engine stops, and is back after some seconds.
    Stop {
        engine: usize,
        how: Stop,
        down_s: u64,
    },
    /// Without an engine, the fault hits the healthy one that has had the most requests.
    Fault {
        engine: Option<usize>,
        fault: Fault,
        lasts: Micros,
    },
    /// A trainer pauses an engine.
    Pause {
        engine: usize,
        aborts: bool,
        is_reported: bool,
    },
    /// A paused engine resumes with new weights.
    Resume {
        engine: usize,
        flushes: bool,
        version: u32,
    },
    Network(Network),
}

#[derive(Clone, Copy, Debug)]
pub enum Stop {
    Kill,
    /// The engine closes its port, and finishes its requests.
    Terminate,
    /// The operator waits for the engine's hand-over, for at most this number of seconds.
    Drain(u64),
    /// The engine drains for ten seconds without a hand-over, and comes back with this `max_model_len`.
    Roll(u32),
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Fault {
    /// The scheduler stands still, and health checks pass.
    Hang,
    /// The whole process stands still.
    Freeze,
    Slow(f64),
    /// Every request gets status 503.
    Reject,
    /// This share of the requests gets status 500.
    Fail(f64),
    /// The engine hangs for 8 of every 20 seconds.
    FlapHang,
    /// The engine is down for 5 of every 25 seconds.
    FlapCrash,
    /// The engine serves, and health checks fail.
    FailChecks,
}

#[derive(Clone, Copy)]
enum Phase {
    Stopping { how: Stop, down_s: u64 },
    Down,
    Sick { fault: Fault, since: Micros },
}

pub struct Operator<'a> {
    scenario: &'a Scenario,
    start: Micros,
    /// The engines that are changing, and when their phases end at the latest.
    phases: BTreeMap<usize, (Phase, Micros)>,
    /// For each repeated request, the engines that had it when they stopped, each with the number of its earlier stops.
    stopped_with: BTreeMap<u64, BTreeSet<(usize, u32)>>,
    stops: BTreeMap<usize, u32>,
}

impl<'a> Operator<'a> {
    pub fn new(scenario: &'a Scenario, start: Micros) -> Self {
        Self {
            scenario,
            start,
            phases: BTreeMap::new(),
            stopped_with: BTreeMap::new(),
            stops: BTreeMap::new(),
        }
    }

    /// How often an engine had a repeated request when it stopped.
    pub fn stops_with(&self, body: u64) -> usize {
        self.stopped_with.get(&body).map_or(0, BTreeSet::len)
    }

    /// Call at each tick. Phases go on once a second.
    pub fn act(&mut self, world: &mut World) {
        let tick = world.now.since(self.start).0 / TICK.0;
        for (_, change) in self.scenario.changes.iter().filter(|(at, _)| at.0 / TICK.0 == tick) {
            self.begin(world, change);
        }
        if world.is_due(seconds(1)) {
            for (engine, (phase, until)) in self.phases.clone() {
                self.go_on(world, engine, phase, until);
            }
        }
    }

    fn begin(&mut self, world: &mut World, change: &Change) {
        let now = world.now;
        match *change {
            Change::Join => Engines {
                count: 1,
                ..*self.scenario.engines.last().unwrap()
            }
            .add_to(world),
            Change::Stop { engine, .. } if self.phases.contains_key(&engine) => {}
            Change::Stop { engine, how, down_s } => {
                let time = self.begin_stop(world, engine, how);
                self.phases
                    .insert(engine, (Phase::Stopping { how, down_s }, now.plus(time)));
            }
            Change::Fault { engine, fault, lasts } => {
                let healthy = (0..world.engines.len()).filter(|at| !self.phases.contains_key(at));
                let healthy = healthy.filter(|at| world.engines[*at].facts.pool == POOL);
                let busiest = healthy.max_by_key(|at| world.engines[*at].received);
                let sick = (Phase::Sick { fault, since: now }, now.plus(lasts));
                self.phases.entry(engine.or(busiest).unwrap()).or_insert(sick);
            }
            Change::Pause {
                engine,
                aborts,
                is_reported,
            } => {
                if aborts {
                    world.abort(engine);
                }
                world.engines[engine].hangs = true;
                world.change(engine, |facts| facts.asleep = is_reported);
            }
            Change::Resume {
                engine,
                flushes,
                version,
            } => {
                if flushes && world.engines[engine].calls.is_empty() {
                    world.reset(engine, *world.engines[engine].model.config());
                }
                world.engines[engine].hangs = false;
                let variant = WorkerFacts::variant_of(0, NonZeroU32::new(version));
                world.change(engine, |facts| (facts.asleep, facts.variant) = (false, variant));
            }
            Change::Network(ref network) => world.network = network.clone(),
        }
    }

    /// Returns the longest time until the engine is killed.
    fn begin_stop(&mut self, world: &mut World, engine: usize, how: Stop) -> Micros {
        match how {
            Stop::Kill => Micros(0),
            Stop::Terminate => {
                self.note_stop(world, engine);
                world.change_ranks(engine, |facts| facts.healthy = false);
                GRACE
            }
            Stop::Drain(most_s) => {
                world.change_ranks(engine, |facts| facts.draining = true);
                seconds(most_s)
            }
            Stop::Roll(_) => {
                world.change_ranks(engine, |facts| facts.draining = true);
                ROLL_DRAIN
            }
        }
    }

    fn go_on(&mut self, world: &mut World, engine: usize, phase: Phase, until: Micros) {
        let now = world.now;
        match phase {
            Phase::Stopping { how, down_s } => {
                let ranks = world.ranks_of(engine);
                let is_busy = |rank: &usize| match how {
                    Stop::Kill | Stop::Terminate => !world.engines[*rank].calls.is_empty(),
                    Stop::Drain(_) => {
                        !world.routers[0].is_drained(now, world.engines[*rank].facts.worker, until.since(now))
                    }
                    Stop::Roll(_) => true,
                };
                // Each query keeps the hand-over of its rank going.
                if ranks.filter(is_busy).count() == 0 || now >= until {
                    self.note_stop(world, engine);
                    world.kill(engine);
                    *self.stops.entry(engine).or_default() += 1;
                    self.phases.insert(engine, (Phase::Down, now.plus(seconds(down_s))));
                    if let Stop::Roll(length) = how {
                        world.change_ranks(engine, |facts| facts.max_model_len = length);
                    }
                }
            }
            Phase::Down | Phase::Sick { .. } if now >= until => {
                recover(world, engine);
                self.phases.remove(&engine);
            }
            Phase::Down => {}
            Phase::Sick { fault, since } => show_fault(world, engine, fault, now.since(since).0 / 1_000_000),
        }
    }

    fn note_stop(&mut self, world: &World, engine: usize) {
        let stop = (engine, *self.stops.entry(engine).or_default());
        let calls = world.engines[world.ranks_of(engine)]
            .iter()
            .flat_map(|rank| &rank.calls);
        for body in calls.filter_map(|id| world.calls[*id].request.body) {
            self.stopped_with.entry(body).or_default().insert(stop);
        }
    }
}

fn recover(world: &mut World, at: usize) {
    let engine = &mut world.engines[at];
    (engine.errors, engine.hangs, engine.is_frozen) = (None, false, false);
    engine.model.set_slowdown(1.0);
    world.change_ranks(at, |facts| {
        (facts.healthy, facts.draining, facts.fails_checks) = (true, false, false)
    });
}

/// Puts an engine into the state that a fault has after `age_s` seconds.
fn show_fault(world: &mut World, at: usize, fault: Fault, age_s: u64) {
    let engine = &mut world.engines[at];
    match fault {
        Fault::Hang => engine.hangs = true,
        Fault::Freeze => {
            (engine.hangs, engine.is_frozen) = (true, true);
            world.change(at, |facts| {
                (facts.fails_checks, facts.healthy) = (age_s >= 5, age_s < 16)
            });
        }
        Fault::Slow(factor) => engine.model.set_slowdown(factor),
        Fault::Reject => engine.errors = Some((503, 1.0)),
        Fault::Fail(share) => engine.errors = Some((500, share)),
        Fault::FlapHang => engine.hangs = age_s % 20 < 8,
        Fault::FlapCrash if age_s % 25 < 5 => world.kill(at),
        Fault::FlapCrash => world.change(at, |facts| facts.healthy = true),
        Fault::FailChecks => world.change(at, |facts| facts.fails_checks = age_s >= 2),
    }
}
