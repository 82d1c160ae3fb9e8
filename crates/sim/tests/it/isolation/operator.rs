//! Starts, drains and stops engines as a plan says.

use std::collections::{BTreeMap, BTreeSet};

use cairn_routing::Micros;

use super::plan::{Change, Plan, Stop};
use crate::world::{World, seconds};

/// An engine that has closed its port is killed after this time.
const GRACE: Micros = seconds(30);

pub struct Operator<'a> {
    plan: &'a Plan,
    /// The first ranks of the engines that are changing, and when their phases end at the latest.
    phases: BTreeMap<usize, (Phase, Micros)>,
    /// For each repeated request, the engines that had it when they stopped, each with the number of its earlier stops.
    stopped_with: BTreeMap<u64, BTreeSet<(usize, u32)>>,
    stops: BTreeMap<usize, u32>,
}

#[derive(Clone, Copy)]
enum Phase {
    Stopping { how: Stop, down_s: u64 },
    Recovering,
}

impl<'a> Operator<'a> {
    pub fn new(plan: &'a Plan, world: &mut World) -> Self {
        (0..plan.fleet.engines).for_each(|_| plan.fleet.add_engine(world));
        Self {
            plan,
            phases: BTreeMap::new(),
            stopped_with: BTreeMap::new(),
            stops: BTreeMap::new(),
        }
    }

    /// How often an engine had a repeated request when it stopped.
    pub fn stops_with(&self, body: u64) -> usize {
        self.stopped_with.get(&body).map_or(0, BTreeSet::len)
    }

    pub fn act(&mut self, world: &mut World) {
        if !world.is_due(seconds(1)) {
            return;
        }
        let now = world.now;
        for (_, change) in self.plan.changes.iter().filter(|(second, _)| seconds(*second) == now) {
            self.begin(world, *change);
        }
        for (engine, (phase, until)) in self.phases.clone() {
            match phase {
                Phase::Stopping { how, down_s } => {
                    let ranks = world.ranks_of(engine);
                    let is_busy = |rank: &usize| match how {
                        Stop::Kill | Stop::Terminate => !world.engines[*rank].calls.is_empty(),
                        Stop::Drain(_) => {
                            !world.routers[0].is_drained(now, world.engines[*rank].facts.worker, until.since(now))
                        }
                    };
                    // Each question keeps the hand-over of its rank going.
                    if ranks.filter(is_busy).count() == 0 || now >= until {
                        self.note_stop(world, engine);
                        world.kill(engine);
                        *self.stops.entry(engine).or_default() += 1;
                        self.phases
                            .insert(engine, (Phase::Recovering, now.plus(seconds(down_s))));
                    }
                }
                Phase::Recovering if now >= until => {
                    world.engines[engine].errors = None;
                    world.change_ranks(engine, |facts| (facts.healthy, facts.draining) = (true, false));
                    self.phases.remove(&engine);
                }
                Phase::Recovering => {}
            }
        }
    }

    fn begin(&mut self, world: &mut World, change: Change) {
        let first_rank = |engine| self.plan.fleet.first_rank(engine);
        match change {
            Change::Join => self.plan.fleet.add_engine(world),
            Change::Stop { engine, .. } | Change::Errors { engine, .. }
                if self.phases.contains_key(&first_rank(engine)) => {}
            Change::Errors { engine, for_s } => {
                let engine = first_rank(engine);
                world.engines[engine].errors = Some((500, 1.0 / 3.0));
                self.phases
                    .insert(engine, (Phase::Recovering, world.now.plus(seconds(for_s))));
            }
            Change::Stop { engine, how, down_s } => {
                let engine = first_rank(engine);
                let time = match how {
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
                };
                self.phases
                    .insert(engine, (Phase::Stopping { how, down_s }, world.now.plus(time)));
            }
        }
    }

    fn note_stop(&mut self, world: &World, engine: usize) {
        for body in world.engines[world.ranks_of(engine)]
            .iter()
            .flat_map(|rank| &rank.calls)
            .filter_map(|id| world.calls[*id].request.body)
        {
            self.stopped_with
                .entry(body)
                .or_default()
                .insert((engine, *self.stops.entry(engine).or_default()));
        }
    }
}
