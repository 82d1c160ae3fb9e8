//! Random training jobs: pauses, aborts and new weights repeat no rollout and blame no engine, and a real hang is still found.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros, Refusal};

use crate::scenario::{Arrivals, Change, Client, Dice, Engines, Limit, Scenario, play, seeds};
use crate::world::{Outcome, Settings, TICK, World, seconds};

const BLOCK: u32 = 64;

struct Job {
    world: World,
    dice: Dice,
    seed: u64,
    /// The calls that were waiting in the router when all engines aborted theirs.
    due_aborts: Vec<usize>,
}

impl Job {
    fn draw(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let mut world = World::new(&Settings {
            seed,
            routers: dice.within(1..=2),
            has_agents: dice.coin(),
            is_training: true,
            ..Settings::default()
        });
        let config = ModelConfig {
            block_size: BLOCK,
            gpu_blocks: 2_000,
            max_model_len: 8_192,
            max_num_seqs: 8 << dice.within(0..3),
            timing: Timing {
                step_base_s: 0.03,
                ..Timing::default()
            },
            ..ModelConfig::default()
        };
        Engines {
            names_slots: true,
            names_capacity: false,
            ..Engines::new(dice.within(2..=6), config)
        }
        .add_to(&mut world);
        Self {
            world,
            dice,
            seed,
            due_aborts: Vec::new(),
        }
    }

    /// Rollouts that arrive together. A fifth of them are streams.
    fn rollouts(count: u32, most_tokens: u32, start: Micros) -> [Client; 2] {
        [(true, count / 5), (false, count - count / 5)].map(|(streamed, count)| Client {
            prompt: [4 * BLOCK, 30 * BLOCK],
            output: [(most_tokens / 8).max(2), most_tokens],
            limit: Limit::Most,
            streamed,
            ..Client::new(Claim::default(), Arrivals::Burst(count, Micros(0)), 1, 1).after(start)
        })
    }

    /// One step of training: rollouts, a pause in which more arrive, and new weights.
    fn draw_step(&mut self, version: u32) -> Scenario {
        let (dice, engines) = (&mut self.dice, self.world.engines.len());
        let ([aborts, is_reported, flushes], rollouts) = ([(); 3].map(|()| dice.coin()), 1 << dice.within(0..7));
        let (mut now, mut changes) = (TICK, Vec::new());
        let mut after = |most_ms: usize| {
            now = now.plus(Micros::from_ms(dice.within(0..most_ms as u64)));
            now
        };
        // The trainer's calls reach the engines one after the other.
        after(8_000);
        changes.extend((0..engines).map(|engine| {
            (
                after(800 / engines),
                Change::Pause {
                    engine,
                    aborts,
                    is_reported,
                },
            )
        }));
        let clients = [
            Self::rollouts(rollouts, 400, Micros(0)),
            Self::rollouts(rollouts / 4, 400, after(20_000)),
        ];
        after(20_000);
        changes.extend((0..engines).map(|engine| {
            (
                after(2_500 / engines),
                Change::Resume {
                    engine,
                    flushes,
                    version,
                },
            )
        }));
        Scenario {
            settings: Settings {
                seed: self.seed,
                ..Settings::default()
            },
            engines: Vec::new(),
            clients: clients.concat(),
            changes,
            duration: now.plus(TICK),
            spare_routers: 0,
        }
    }

    fn step(&mut self, version: u32) {
        let step = self.draw_step(version);
        let aborts = matches!(step.changes[0].1, Change::Pause { aborts: true, .. });
        let (first_abort, mut waiting) = (self.world.now.plus(step.changes[0].0), Vec::new());
        step.play(&mut self.world, |world, _| {
            if aborts && world.now <= first_abort && first_abort < world.now.plus(TICK) && waiting.is_empty() {
                let all = (0..world.routers.len()).flat_map(|router| world.waiting(router));
                waiting.extend(all.map(|call| call.id));
            }
        });
        self.due_aborts.extend(waiting);
        assert!(self.world.settles_within(seconds(300)), "seed {}", self.seed);
        // A wait that is too short for a stall looks like a slow engine, until that has had further requests. That may take 30 s.
        for _ in 0..10 {
            play(
                &mut self.world,
                self.seed,
                &Self::rollouts(4, 20, Micros(0)),
                seconds(3),
            );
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
        play(&mut self.world, self.seed, &Self::rollouts(8, 4, Micros(0)), TICK);
        let is_served =
            self.world.settles_within(seconds(7)) && self.world.calls[first..].iter().all(|call| call.is_served());
        (!is_served).then(|| "requests stay on an engine that hangs".to_owned())
    }
}

fn check(seeds: impl Iterator<Item = u64>) {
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
    assert_eq!(Vec::from_iter(seeds.filter_map(run)), [""; 0]);
}

#[test]
fn interruptions_are_no_faults_and_hangs_still_are() {
    check(seeds("TRAINING", 1..41));
}

/// In these seeds, the trainer pauses the engines before a router has measured a prefill.
#[test]
fn early_pause_is_no_long_step() {
    check([335_792, 336_067, 401_026, 401_131, 401_738, 403_165, 408_173].into_iter());
}
