//! Random training jobs: pauses, aborts and new weights repeat no rollout and blame no engine, and a real hang is still found.

use std::num::NonZeroU32;

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Micros, Refusal, WorkerFacts};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::world::{Outcome, Request, Settings, World, keys, seconds};

const BLOCK: u32 = 64;

struct Job {
    world: World,
    random: SmallRng,
    seed: u64,
    /// The calls that were waiting in the router when all engines aborted theirs.
    due_aborts: Vec<usize>,
}

impl Job {
    fn draw(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut world = World::new(&Settings {
            seed,
            routers: random.random_range(1..=2),
            has_agents: random.random(),
            is_training: true,
            ..Settings::default()
        });
        let config = ModelConfig {
            block_size: BLOCK,
            gpu_blocks: 2_000,
            max_model_len: 8_192,
            max_num_seqs: 8 << random.random_range(0..3),
            timing: Timing {
                step_base_s: 0.03,
                ..Timing::default()
            },
            ..ModelConfig::default()
        };
        for _ in 0..random.random_range(2..=6) {
            world.add_engine(config, |facts| facts.max_num_seqs = config.max_num_seqs);
        }
        Self {
            world,
            random,
            seed,
            due_aborts: Vec::new(),
        }
    }

    fn send(&mut self, rollouts: usize, most_tokens: u32) {
        for _ in 0..rollouts {
            let (blocks, output) = (
                self.random.random_range(2..30),
                self.random.random_range(2..most_tokens),
            );
            let request = Request {
                keys: keys(self.random.random(), blocks),
                tokens: blocks * BLOCK + 1,
                output,
                max_tokens: Some(most_tokens),
                streamed: self.random.random_bool(0.2),
                ..Request::default()
            };
            let router = self.random.random_range(0..self.world.routers.len());
            self.world.send(router, request);
        }
    }

    fn wait(&mut self, most_ms: u64) {
        self.world.run(Micros::from_ms(self.random.random_range(0..most_ms)));
    }

    /// A trainer's calls reach the engines within `spread_ms`.
    fn on_each_engine(&mut self, spread_ms: u64, call: impl Fn(&mut World, usize)) {
        for engine in 0..self.world.engines.len() {
            call(&mut self.world, engine);
            self.wait(spread_ms / self.world.engines.len() as u64);
        }
    }

    fn step(&mut self, version: u32) {
        let ([aborts, is_reported, flushes], rollouts): ([bool; 3], _) =
            (self.random.random(), 1 << self.random.random_range(0..7));
        self.send(rollouts, 400);
        self.wait(8_000);
        // A router sees the wave only in its own responses, and each of several may have none on some engines.
        if aborts && self.world.routers.len() == 1 {
            self.due_aborts.extend(self.world.waiting(0).map(|call| call.id));
        }
        self.on_each_engine(800, |world, engine| {
            if aborts {
                world.abort(engine);
            }
            world.engines[engine].hangs = true;
            world.change(engine, |facts| facts.asleep = is_reported);
        });
        self.wait(20_000);
        self.send(rollouts / 4, 400);
        self.wait(20_000);
        self.on_each_engine(2_500, |world, engine| {
            if flushes && world.engines[engine].calls.is_empty() {
                world.reset(engine, *world.engines[engine].model.config());
            }
            world.engines[engine].hangs = false;
            world.change(engine, |facts| {
                (facts.asleep, facts.variant) = (false, WorkerFacts::variant_of(0, NonZeroU32::new(version)))
            });
        });
        assert!(self.world.settles_within(seconds(300)), "seed {}", self.seed);
        // A wait that is too short for a stall looks like a slow engine, until that has had further requests.
        for _ in 0..10 {
            self.send(4, 20);
            self.world.run(seconds(3));
        }
    }

    fn problem(&self) -> Option<String> {
        let world = &self.world;
        let repeated = world.wasted;
        // While all engines are paused, requests wait outside of the routing core.
        let lost = world
            .calls
            .iter()
            .filter(|call| {
                !matches!(
                    call.outcome(),
                    Some(Outcome::Served { .. } | Outcome::Aborted | Outcome::Refused(Refusal::NoWorker(_)))
                )
            })
            .count();
        let is_blamed = |worker| {
            world
                .routers
                .iter()
                .any(|router| router.avoids(world.now, worker) || !router.trusts(world.now, worker))
        };
        let blamed = world
            .engines
            .iter()
            .filter(|engine| is_blamed(engine.facts.worker))
            .count();
        let is_kept = |id: &&usize| world.calls[**id].outcome() != Some(&Outcome::Aborted);
        let kept = self.due_aborts.iter().filter(is_kept).count();
        (repeated + lost + blamed + kept > 0)
            .then(|| format!("{repeated} repeated, {lost} lost, {blamed} blamed, {kept} not aborted"))
    }

    fn hang(&mut self) -> Option<String> {
        self.world.engines[0].hangs = true;
        let first = self.world.calls.len();
        self.send(8, 4);
        let is_served =
            self.world.settles_within(seconds(7)) && self.world.calls[first..].iter().all(|call| call.is_served());
        (!is_served).then(|| "requests stay on an engine that hangs".to_owned())
    }
}

#[test]
fn interruptions_are_no_faults_and_hangs_still_are() {
    let run = |seed| {
        let mut job = Job::draw(seed);
        let problem = (1..=3).find_map(|version| {
            job.step(version);
            job.problem()
        });
        problem
            .or_else(|| job.hang())
            .map(|problem| format!("seed {seed}: {problem}"))
    };
    assert_eq!(Vec::from_iter((1..=200).filter_map(run)), [""; 0]);
}
