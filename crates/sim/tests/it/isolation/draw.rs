//! Draws a world from a seed. Each feature is absent from many worlds, so that the others can show their effects.

use cairn_routing::{Claim, Micros, QueueLimits, Targets, TimeLimits};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::plan::{ADAPTER, Change, Client, Fleet, Plan, Prompts, Scarce, Stop};
use crate::shapes::Shape;
use crate::world::{Settings, seconds};

const CLASSES: [i32; 3] = [-10, 0, 10];
/// Targets for each token have random numbers of their own, so that a change to them leaves the rest of each world as it is.
const TARGET_STREAM: u64 = 1 << 63;

struct Dice(SmallRng);

impl Dice {
    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.0.random_range(0..values.len())]
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.0.random_bool(probability)
    }

    fn maybe<T: Copy>(&mut self, probability: f64, values: &[T]) -> Option<T> {
        self.chance(probability).then(|| self.pick(values))
    }
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let dice = &mut Dice(SmallRng::seed_from_u64(seed));
        let (settings, fleet) = (settings(dice, seed), Fleet::draw(dice, Shape::draw(seed)));
        let (heavy, light) = (dice.pick(&[1, 2, 2, 3, 3, 4]), dice.pick(&[1, 2, 3]));
        let mut clients: Vec<_> = (0..heavy + light)
            .map(|at| Client::draw(dice, &settings, &fleet, at >= heavy))
            .collect();
        draw_claims(dice, &settings, &mut clients);
        draw_token_targets(
            &mut Dice(SmallRng::seed_from_u64(seed ^ TARGET_STREAM)),
            &settings,
            &mut clients,
        );
        Self {
            changes: changes(dice, fleet.engines),
            flushes: dice.chance(0.3),
            settings,
            fleet,
            clients,
        }
    }
}

fn settings(dice: &mut Dice, seed: u64) -> Settings {
    let default = QueueLimits::default();
    let queue = QueueLimits {
        requests: dice.maybe(0.25, &[8, 24, 64]).unwrap_or(default.requests),
        bytes: dice.maybe(0.1, &[400_000, 1_000_000]).unwrap_or(default.bytes),
        refuses: dice.chance(0.5),
        targets: Targets {
            first_token: dice.maybe(0.25, &[2, 5, 15]).map(seconds),
            output_token: dice.maybe(0.2, &[50, 200]).map(Micros::from_ms),
            ..Targets::default()
        },
    };
    Settings {
        seed,
        routers: dice.pick(&[1, 1, 2, 3]),
        queue: Some(queue),
        time_limits: TimeLimits {
            quarantine: seconds(dice.pick(&[60, 120])),
            ..TimeLimits::default()
        },
        ..Settings::default()
    }
}

impl Fleet {
    fn draw(dice: &mut Dice, shape: Shape) -> Self {
        let engines = dice.pick(&[1, 2, 2, 3, 4]);
        let scarce = dice.pick(&[Scarce::Slots, Scarce::Memory, Scarce::Prefill, Scarce::Anything]);
        Self {
            shape,
            scarce,
            engines,
            with_adapter: dice.maybe(0.5, &[1, engines.div_ceil(2)]).unwrap_or(0),
            slots: dice.pick(match scarce {
                Scarce::Slots => &[2, 4, 8],
                Scarce::Memory | Scarce::Prefill => &[16, 64],
                Scarce::Anything => &[2, 4, 8, 16, 64],
            }),
            names_slots: dice.chance(0.7),
            memory_tokens: dice.pick(match scarce {
                Scarce::Memory => &[16_000, 32_000],
                Scarce::Slots | Scarce::Prefill | Scarce::Anything => &[16_000, 32_000, 96_000],
            }),
            step_tokens: dice.pick(&[2_048, 8_192]),
            step_ms: dice.pick(&[20, 30, 50]),
            prefill_token_us: dice.pick(&[40, 80, 200]),
        }
    }
}

impl Client {
    fn draw(dice: &mut Dice, settings: &Settings, fleet: &Fleet, is_light: bool) -> Self {
        let has_adapter = fleet.with_adapter > 0 && dice.chance(if is_light { 0.2 } else { 0.5 });
        let light = Self {
            is_light,
            users: 1,
            starts_s: dice.pick(&[0, 0, 10, 40]),
            pause_ms: dice.pick(&[2_000, 4_000]),
            prompts: dice.pick(&[Prompts::Unique, Prompts::Unique, Prompts::Repeated]),
            tokens: dice.pick(&[40, 200]),
            output: dice.pick(&[3, 8]),
            names_limit: dice.chance(0.7),
            streams: dice.chance(0.7),
            reads_percent: dice.maybe(0.4, &[30, 90]),
            timeout_s: None,
            adapter: if has_adapter { ADAPTER } else { "" },
            router: dice.maybe(0.3, &[0, settings.routers - 1]),
            claim: Claim::default(),
        };
        if is_light {
            return light;
        }
        let longest = (fleet.memory_tokens / 3 * 2).min(30_000);
        let (tokens, output): (&[u32], &[u32]) = match fleet.scarce {
            Scarce::Slots => (&[60, 300], &[30, 60, 200]),
            Scarce::Memory => (&[longest / 2, longest, longest], &[4, 200, 1_000, 2_000]),
            Scarce::Prefill => (&[1_500, 4_000, 8_000], &[2, 8]),
            Scarce::Anything => (&[60, 300, 1_500, 4_000, longest / 2, longest], &[4, 30, 60, 200, 1_000]),
        };
        let (tokens, output) = (dice.pick(tokens), dice.pick(output));
        let is_large = tokens > 4_000 || output > 200;
        let others = [
            Prompts::SharedPrefix,
            Prompts::Turns(4),
            Prompts::Turns(12),
            Prompts::Turns(12),
            Prompts::Repeated,
        ];
        Self {
            users: dice.pick(if is_large { &[1, 2, 6, 16] } else { &[1, 24, 48, 120] }),
            pause_ms: dice.pick(&[50, 500, 4_000]),
            prompts: dice.maybe(0.4, &others).unwrap_or(Prompts::Unique),
            tokens,
            output,
            timeout_s: dice.maybe(0.2, &[5, 20, 100]),
            ..light
        }
    }
}

/// A light client is a tenant of its own, and no heavy client has a higher class.
fn draw_claims(dice: &mut Dice, settings: &Settings, clients: &mut [Client]) {
    let classes: &[i32] = if dice.chance(0.5) { &CLASSES } else { &[0] };
    let weights: &[u32] = if dice.chance(0.4) { &[1, 2, 4] } else { &[1] };
    let weights: Vec<u32> = clients.iter().map(|_| dice.pick(weights)).collect();
    let (has_tenants, has_owners, trusts_headers) = (dice.chance(0.7), dice.chance(0.8), dice.chance(0.2));
    let deadline = dice.maybe(0.35, &[3, 6, 20]).map(seconds);
    let (max_wait_s, max_silent_wait_s) = (dice.pick(&[19, 60, 120, 120]), dice.pick(&[5, 20, 45, 45]));
    let mut highest = i32::MIN;
    for (at, client) in clients.iter_mut().enumerate() {
        let class = dice.pick(classes).max(if client.is_light { highest } else { i32::MIN });
        highest = highest.max(class);
        let tenant = if has_tenants || client.is_light { at } else { 0 };
        let own_target = dice
            .maybe(0.5, &[2, 10])
            .filter(|_| trusts_headers && !client.is_light)
            .map(seconds);
        client.claim = Claim {
            tenant: tenant as u64,
            owner: if has_owners || client.is_light {
                tenant as u64
            } else {
                0
            },
            weight: weights[tenant],
            class,
            target: own_target.or(settings.queue.unwrap().targets.first_token),
            is_sheddable: class < 0 && own_target.is_some(),
            deadline,
            max_wait: seconds(if client.streams { max_wait_s } else { max_silent_wait_s }),
            ..Claim::default()
        };
    }
}

/// Each class has the pool's target for each token, or one of its own, or none. A lower class may have the tighter one.
fn draw_token_targets(dice: &mut Dice, settings: &Settings, clients: &mut [Client]) {
    let (of_pool, has_own) = (settings.queue.unwrap().targets.output_token, dice.chance(0.4));
    for class in CLASSES {
        let own = dice.maybe(0.5, &[35, 70, 200]).map(Micros::from_ms);
        for client in clients.iter_mut().filter(|client| client.claim.class == class) {
            client.claim.token_target = if has_own { own } else { of_pool };
        }
    }
}

fn changes(dice: &mut Dice, engines: usize) -> Vec<(u64, Change)> {
    let draw = |_| {
        let (engine, span_s) = (dice.0.random_range(0..engines), dice.pick(&[5, 20]));
        let how = dice.pick(&[
            Stop::Kill,
            Stop::Terminate,
            Stop::Terminate,
            Stop::Drain(30),
            Stop::Drain(120),
        ]);
        let other = dice.maybe(0.25, &[Change::Join, Change::Errors { engine, for_s: span_s }]);
        (
            dice.0.random_range(20..200),
            other.unwrap_or(Change::Stop {
                engine,
                how,
                down_s: span_s,
            }),
        )
    };
    let mut changes: Vec<_> = (0..10).map(draw).collect();
    changes.truncate(dice.pick(&[0, 0, 2, 6, 10]));
    changes.sort_by_key(|(second, _)| *second);
    changes
}
