//! The one generator of load and faults. A scenario is a fleet, its clients, and a list of changes to it.
//!
//! Each simulation draws the scenarios in which its rules apply, and checks the calls.

pub mod audit;
mod clients;
mod dice;
mod differences;
mod gate;
mod operator;
mod run;
pub mod shapes;
pub mod twin;

use cairn_fleet::POOL;
use cairn_fleet::engine_model::ModelConfig;
use cairn_index::{DegradedReason, Role, SyncState};
use cairn_routing::Micros;

use crate::world::{Settings, World};
pub use cairn_testkit::{Tally, seeds};
use clients::Senders;
pub use clients::{Arrivals, Client, Limit, Texts};
pub use dice::{Dice, seeds_with_shapes};
pub use differences::Difference;
pub use gate::{Gate, Holds};
pub use operator::{Change, Fault, Operator, Stop};
pub use run::{Run, Sample, judge};

#[derive(Clone, Debug, Default)]
pub struct Scenario {
    pub settings: Settings,
    pub engines: Vec<Engines>,
    pub clients: Vec<Client>,
    /// Times count from the start of [`Scenario::play`].
    pub changes: Vec<(Micros, Change)>,
    pub duration: Micros,
    /// The last routers, which get only the clients that name them.
    pub spare_routers: usize,
}

/// Equal engines, and what routers know of them.
#[derive(Clone, Copy, Debug)]
pub struct Engines {
    pub count: usize,
    pub model: ModelConfig,
    pub pool: &'static str,
    pub role: Role,
    /// Whether a decode engine also computes prompts.
    pub serves_whole: bool,
    pub names_slots: bool,
    pub names_capacity: bool,
    /// The context limit in tokens; 0 if routers don't know the limit.
    pub max_model_len: u32,
    pub adapters: &'static [&'static str],
}

impl Engines {
    pub fn new(count: usize, model: ModelConfig) -> Self {
        Self {
            count,
            model,
            pool: POOL,
            role: Role::Both,
            serves_whole: true,
            names_slots: false,
            names_capacity: true,
            max_model_len: 0,
            adapters: &[],
        }
    }

    pub fn add_to(&self, world: &mut World) {
        let model = self.model;
        let caches = world.settings().caches;
        let lacks_events = caches.lost_one_in == 1;
        let has_tier = model.cpu.is_some() || caches.host_blocks.is_some() || caches.shared_blocks.is_some();
        for _ in 0..self.count {
            world.add_engine(model, |facts| {
                (facts.role, facts.decode_serves_whole) = (self.role, self.serves_whole);
                facts.pool = self.pool.to_owned();
                if lacks_events {
                    facts.sync_state = SyncState::Degraded(DegradedReason::NoEvents);
                }
                facts.has_tier = has_tier;
                facts.max_model_len = self.max_model_len;
                facts.adapters = self.adapters.iter().map(|name| (*name).to_owned()).collect();
                if self.names_slots {
                    facts.max_num_seqs = model.max_num_seqs;
                }
                if self.names_capacity {
                    facts.capacity_tokens = ((model.gpu_blocks - 1) * model.block_size).into();
                }
            });
        }
    }
}

impl Scenario {
    /// The scenario's routers and engines, before any request.
    pub fn world(&self) -> World {
        let mut world = World::new(&self.settings);
        self.engines.iter().for_each(|engines| engines.add_to(&mut world));
        world
    }

    /// Lets the clients and the operator act on a world. `look` sees the world after the arrivals and after each tick.
    pub fn play(&self, world: &mut World, look: impl FnMut(&mut World, &Operator<'_>)) {
        twin::check_in_the_soak(self, world);
        self.play_alone(world, look);
    }

    pub fn play_alone(&self, world: &mut World, mut look: impl FnMut(&mut World, &Operator<'_>)) {
        let (mut operator, mut senders) = (Operator::new(self, world.now), Senders::new(self, world.now));
        let end = world.now.plus(self.duration);
        while world.now < end {
            operator.act(world);
            senders.act(world);
            look(world, &operator);
            world.tick();
            audit::check_reservations(world);
            look(world, &operator);
        }
    }

    /// Plays the scenario in a new world.
    pub fn run(&self, look: impl FnMut(&mut World, &Operator<'_>)) -> World {
        let mut world = self.world();
        self.play(&mut world, look);
        world
    }
}

/// Lets clients send to a world that doesn't change.
pub fn play(world: &mut World, seed: u64, clients: &[Client], duration: Micros) {
    let scenario = Scenario {
        settings: Settings {
            seed,
            ..Settings::default()
        },
        clients: clients.into(),
        duration,
        ..Scenario::default()
    };
    scenario.play(world, |_, _| {});
}

impl std::fmt::Display for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "  {:?}\n  {:?}", self.settings, self.engines)?;
        for (number, client) in self.clients.iter().enumerate() {
            writeln!(f, "  client {number}: {client:?}")?;
        }
        write!(f, "  changes: {:?}", self.changes)
    }
}
