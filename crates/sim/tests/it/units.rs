//! Random fleets whose clients send batches of prompts and several choices, name extreme SLOs, or meet engines that change their model.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros, QueueLimits};

use crate::scenario::{Arrivals, Client, Dice, Engines, Gate, Holds, play, seeds};
use crate::world::{Call, Outcome, Request, Settings, World, keys, seconds};

const BLOCK: u32 = 16;
const DURATION: Micros = seconds(60);
const OTHER_POOL: &str = "other";

#[derive(Clone, Copy, Debug)]
struct Plan {
    seed: u64,
    routers: usize,
    engines: usize,
    ranks: u32,
    slots: u32,
    names_slots: bool,
    /// What each user sends: prompts, choices for each, and tokens of each prompt and response.
    prompts: u32,
    choices: u32,
    tokens: u32,
    output: u32,
    streamed: bool,
}

impl Plan {
    fn draw(seed: u64) -> Self {
        let dice = &mut Dice::new(seed);
        let (prompts, choices) = dice.pick(&[(1, 4), (1, 8), (1, 32), (8, 1), (64, 1), (256, 1), (4, 4)]);
        Self {
            seed,
            routers: dice.within(1..=3),
            engines: dice.within(1..=3),
            ranks: dice.pick(&[1, 1, 1, 2]),
            slots: dice.pick(&[32, 128, 256]),
            names_slots: dice.coin(),
            prompts,
            choices,
            tokens: dice.pick(&[16, 300, 3_000]).min(16_384 / prompts),
            output: dice.pick(&[1, 40, 200]),
            streamed: dice.coin(),
        }
    }

    fn engine(&self) -> ModelConfig {
        ModelConfig {
            block_size: BLOCK,
            gpu_blocks: 1 + (1 << 15),
            max_num_seqs: self.slots,
            timing: Timing {
                ranks: self.ranks,
                ..Timing::llama_70b_8gpu()
            },
            ..ModelConfig::default()
        }
    }

    fn world(&self, has_queue: bool) -> World {
        let mut world = World::new(&Settings {
            seed: self.seed,
            routers: self.routers,
            queue: has_queue.then(QueueLimits::default),
            ..Settings::default()
        });
        Engines {
            names_slots: self.names_slots,
            ..Engines::new(self.engines, self.engine())
        }
        .add_to(&mut world);
        world
    }

    fn request(&self, world: &World) -> Request {
        Request {
            keys: keys(world.calls.len() as u64, self.tokens / BLOCK),
            tokens: self.tokens,
            prompts: self.prompts,
            choices: self.choices,
            output: self.output,
            max_tokens: Some(self.output),
            streamed: self.streamed,
            ..Request::default()
        }
    }

    /// The requests that end within the [`DURATION`], if enough users to fill all slots twice each send one after the other.
    fn served(&self, has_queue: bool) -> usize {
        let mut world = self.world(has_queue);
        let users = world.engines.len() as u32 * (2 * self.slots / (self.prompts * self.choices)).max(4);
        let client = Client {
            prompts: self.prompts,
            choices: self.choices,
            streamed: self.streamed,
            ..Client::new(
                Claim::default(),
                Arrivals::users_within(users, Micros(0)),
                self.tokens,
                self.output,
            )
        };
        play(&mut world, self.seed, &[client], DURATION);
        let served = world.calls.iter().filter(|call| call.is_served()).count();
        assert!(world.settles_within(seconds(3_600)), "{self:?}");
        assert!(world.calls.iter().all(Call::is_served), "{self:?}");
        served
    }
}

/// The range begins after seed 3, whose 23,000 requests would slow the short run.
fn plans() -> impl Iterator<Item = Plan> {
    seeds("UNITS", 4..10).map(Plan::draw)
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn queue_keeps_the_throughput_of_sequences() {
    let mut gate = Gate::of_search("UNITS");
    for plan in plans() {
        // The queue may cost a tenth of the throughput.
        let [queued, direct] = [true, false].map(|has_queue| plan.served(has_queue));
        println!("{queued} served, and {direct} without the queue: {plan:?}");
        gate.record(
            plan.seed,
            "throughput",
            Holds::ExceptForOutliers,
            10 * (queued + 2) >= 9 * direct,
        );
    }
    gate.assert_passes();
}

/// The twin run without deadlines shows how long each short request really takes.
#[test]
fn sequences_cause_no_needless_rejection() {
    let run = |plan: &Plan, deadline| {
        let mut world = plan.world(true);
        // Each router needs some responses to learn the speeds.
        for number in 0..20 * plan.routers {
            world.send(
                number % plan.routers,
                Request {
                    prompts: 1,
                    choices: 1,
                    ..plan.request(&world)
                },
            );
            world.run(seconds(1));
        }
        for _ in 0..world.engines.len() {
            world.send(0, plan.request(&world));
        }
        let short = Request {
            tokens: 12,
            output: 8,
            streamed: true,
            claim: Claim {
                deadline,
                ..Claim::default()
            },
            ..Request::default()
        };
        world.run(Micros::from_ms(100));
        let id = world.send(plan.routers - 1, short);
        assert!(world.settles_within(seconds(3_600)), "{plan:?}");
        world.calls.swap_remove(id)
    };
    let is_rejected = |plan: &Plan| {
        let twin = run(plan, None);
        let ttft = twin.first_token.unwrap().since(twin.arrived);
        matches!(
            run(plan, Some(Micros(3 * ttft.0).plus(seconds(1)))).outcome(),
            Some(Outcome::Refused(_))
        )
    };
    let mut gate = Gate::of_search("UNITS");
    for plan in plans() {
        // Equal responses without a stream don't tell the time of a prefill from that of the decode steps.
        // A router can then overestimate prefills fourfold, which caused a rejection in 2 of 1,500 fleets.
        let holds = if plan.streamed {
            Holds::Always
        } else {
            Holds::ExceptForOutliers
        };
        gate.record(plan.seed, "no rejection", holds, !is_rejected(&plan));
    }
    gate.assert_passes();
}

fn extreme_claim(dice: &mut Dice) -> Claim {
    let mut time = || dice.pick(&[None, Some(0), Some(1), Some(25_000), Some(1 << 40), Some(u64::MAX)]);
    let [target, tpot_slo, deadline] = [time(), time(), time()].map(|time| time.map(Micros));
    Claim {
        ttft_slo: target,
        tpot_slo,
        deadline,
        tenant: dice.within(0..3),
        class: dice.pick(&[i32::MIN, -1, 0, 1, i32::MAX]),
        weight: dice.pick(&[0, 1, u32::MAX]),
        max_wait: Micros(dice.pick(&[0, u64::MAX])),
        is_sheddable: dice.chance(0.2),
        ..Claim::default()
    }
}

/// The last engine restarts with a much slower or faster model, and with other slots. The engine may then belong to another pool.
fn change_model(world: &mut World, plan: &Plan, dice: &mut Dice) {
    let (last, mut config) = (world.engines.len() - plan.ranks as usize, plan.engine());
    let factor = dice.pick(&[0.1, 4.0]);
    (config.timing.step_base_s, config.timing.prefill_token_s) = (
        factor * config.timing.step_base_s,
        factor * config.timing.prefill_token_s,
    );
    config.max_num_seqs = dice.pick(&[16, 512]);
    let pool = if plan.engines > 1 && dice.coin() {
        OTHER_POOL
    } else {
        cairn_fleet::POOL
    };
    world.kill(last);
    world.ranks_of(last).for_each(|rank| world.reset(rank, config));
    world.change_ranks(last, |facts| {
        (facts.healthy, facts.pool, facts.max_num_seqs) = (true, pool.into(), 0)
    });
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn extreme_settings_and_new_models_lose_no_request() {
    for plan in plans() {
        let (mut world, dice) = (plan.world(true), &mut Dice::new(!plan.seed));
        for number in 0..120 {
            if number % 40 == 39 {
                change_model(&mut world, &plan, dice);
            }
            let request = Request {
                pool: if world.engines.last().unwrap().facts.pool == OTHER_POOL && dice.coin() {
                    OTHER_POOL
                } else {
                    cairn_fleet::POOL
                },
                claim: extreme_claim(dice),
                max_tokens: dice.pick(&[None, Some(plan.output), Some(u32::MAX)]),
                ..plan.request(&world)
            };
            world.send(number % plan.routers, request);
            world.run(Micros::from_ms(500));
        }
        assert!(
            world.settles_within(seconds(36_000)) && world.spun.is_none(),
            "{plan:?}"
        );
        // Away from the restarts, a request can only fail by its own settings.
        let may_be_rejected = |call: &Call| call.request.claim.deadline.is_some() || call.request.claim.is_sheddable;
        let after_changes = world.calls.last().unwrap();
        assert!(
            after_changes.is_served() || may_be_rejected(after_changes),
            "{plan:?} {after_changes}"
        );
        let before_changes = world
            .calls
            .iter()
            .filter(|call| call.ended < Some(Micros::from_ms(19_500)));
        for call in before_changes.filter(|call| !may_be_rejected(call)) {
            assert!(call.is_served(), "{plan:?} {call}: {}", call.history());
        }
    }
}
