//! Draws a world from a seed. Each feature is absent from many worlds, so that the others can show their effects.

use cairn_routing::{Claim, Micros, QueueLimits, Targets, TimeLimits};

use super::plan::{ADAPTER, BLOCK, DURATION, Fleet, Plan, Scarce, is_light};
use crate::scenario::shapes::Shape;
use crate::scenario::{Arrivals, Change, Client, Dice, Fault, Limit, Scenario, Stop, Texts};
use crate::world::{Settings, seconds};

const CLASSES: [i32; 3] = [-10, 0, 10];
/// TPOT SLOs have random numbers of their own, so that a change to them leaves the rest of each world as it is.
const TARGET_STREAM: u64 = 1 << 63;

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let dice = &mut Dice::new(seed);
        let (settings, fleet) = (settings(dice, seed), Fleet::draw(dice, Shape::draw(seed)));
        let (heavy, light) = (dice.pick(&[1, 2, 2, 3, 3, 4]), dice.pick(&[1, 2, 3]));
        let mut clients: Vec<_> = (0..heavy + light)
            .map(|at| client(dice, &settings, &fleet, at, at >= heavy))
            .collect();
        draw_claims(dice, &settings, &mut clients);
        draw_token_targets(&mut Dice::new(seed ^ TARGET_STREAM), &settings, &mut clients);
        let scenario = Scenario {
            settings,
            engines: fleet.all().into(),
            clients,
            changes: changes(dice, &fleet),
            duration: DURATION,
            spare_routers: 0,
        };
        Self {
            scenario,
            fleet,
            flushes: dice.chance(0.3),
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

/// How the prompts of a client relate.
#[derive(Clone, Copy)]
enum Prompts {
    Unique,
    /// The first halves are equal.
    SharedPrefix,
    /// Conversations with this number of turns.
    Turns(u32),
    Repeated,
}

fn client(dice: &mut Dice, settings: &Settings, fleet: &Fleet, number: usize, is_light: bool) -> Client {
    let has_adapter = fleet.with_adapter > 0 && dice.chance(if is_light { 0.2 } else { 0.5 });
    let (spread, around) = (seconds(10), |ms: u64| [ms / 2, ms * 3 / 2].map(Micros::from_ms));
    let (start_s, pause) = (dice.pick(&[0, 0, 10, 40]), around(dice.pick(&[2_000, 4_000])));
    let prompts = dice.pick(&[Prompts::Unique, Prompts::Unique, Prompts::Repeated]);
    let (tokens, output) = (dice.pick(&[40, 200]), dice.pick(&[3, 8]));
    let light = Client {
        start: seconds(start_s + number as u64),
        documents: [number as u64; 2],
        limit: if dice.chance(0.7) { Limit::Most } else { Limit::None },
        streamed: dice.chance(0.7),
        reads_percent: dice.maybe(0.4, &[30, 90]),
        adapters: if has_adapter { &[ADAPTER] } else { &[""] },
        router: dice.maybe(0.3, &[0, settings.routers - 1]),
        ..Client::new(
            Claim::default(),
            Arrivals::Steady {
                count: 1,
                spread,
                pause,
            },
            tokens,
            output,
        )
    };
    if is_light {
        return with_prompts(light, prompts, fleet, tokens, output);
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
    let count = dice.pick(if is_large { &[1, 2, 6, 16] } else { &[1, 24, 48, 120] });
    let pause = around(dice.pick(&[50, 500, 4_000]));
    let others = [
        Prompts::SharedPrefix,
        Prompts::Turns(4),
        Prompts::Turns(12),
        Prompts::Turns(12),
        Prompts::Repeated,
    ];
    let prompts = dice.maybe(0.4, &others).unwrap_or(Prompts::Unique);
    let heavy = Client {
        arrivals: Arrivals::Users { count, spread, pause },
        timeout: dice.maybe(0.2, &[5, 20, 100]).map(seconds),
        ..light
    };
    with_prompts(heavy, prompts, fleet, tokens, output)
}

/// First prompts and responses have between three quarters and all of these tokens.
fn with_prompts(client: Client, prompts: Prompts, fleet: &Fleet, tokens: u32, output: u32) -> Client {
    let (texts, shared) = match prompts {
        Prompts::Unique => (Texts::Unique, 0),
        Prompts::SharedPrefix => (Texts::Unique, tokens / 2),
        Prompts::Turns(turns) => {
            let (added, longest) = (
                [output + BLOCK, output + 3 * BLOCK],
                fleet.memory_tokens / 4 * 3 - output,
            );
            (Texts::Conversations { turns, added, longest }, 0)
        }
        Prompts::Repeated => (Texts::Repeated, 0),
    };
    Client {
        texts,
        shared,
        prompt: [tokens * 3 / 4 - shared, tokens - shared],
        output: [output * 3 / 4, output],
        ..client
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
        let class = dice
            .pick(classes)
            .max(if is_light(client) { highest } else { i32::MIN });
        highest = highest.max(class);
        let tenant = if has_tenants || is_light(client) { at } else { 0 };
        let own_target = dice
            .maybe(0.5, &[2, 10])
            .filter(|_| trusts_headers && !is_light(client))
            .map(seconds);
        client.claim = Claim {
            tenant: tenant as u64,
            owner: if has_owners || is_light(client) {
                tenant as u64
            } else {
                0
            },
            weight: weights[tenant],
            class,
            ttft_slo: own_target.or(settings.queue.unwrap().targets.first_token),
            is_sheddable: class < 0 && own_target.is_some(),
            deadline,
            max_wait: seconds(if client.streamed { max_wait_s } else { max_silent_wait_s }),
            ..Claim::default()
        };
    }
}

/// Each class has the pool's TPOT SLO, or one of its own, or none. A lower class may have the tighter one.
fn draw_token_targets(dice: &mut Dice, settings: &Settings, clients: &mut [Client]) {
    let (of_pool, has_own) = (settings.queue.unwrap().targets.output_token, dice.chance(0.4));
    for class in CLASSES {
        let own = dice.maybe(0.5, &[35, 70, 200]).map(Micros::from_ms);
        for client in clients.iter_mut().filter(|client| client.claim.class == class) {
            client.claim.tpot_slo = if has_own { own } else { of_pool };
        }
    }
}

fn changes(dice: &mut Dice, fleet: &Fleet) -> Vec<(Micros, Change)> {
    let draw = |_| {
        let (engine, span_s) = (fleet.first_rank(dice.within(0..fleet.engines)), dice.pick(&[5, 20]));
        let how = dice.pick(&[
            Stop::Kill,
            Stop::Terminate,
            Stop::Terminate,
            Stop::Drain(30),
            Stop::Drain(120),
        ]);
        let change = match dice.maybe(0.25, &[None, Some(Fault::Fail(1.0 / 3.0))]) {
            Some(None) => Change::Join,
            Some(Some(fault)) => Change::Fault {
                engine: Some(engine),
                fault,
                lasts: seconds(span_s),
            },
            None => Change::Stop {
                engine,
                how,
                down_s: span_s,
            },
        };
        (seconds(dice.within(20..200)), change)
    };
    let mut changes: Vec<_> = (0..10).map(draw).collect();
    changes.truncate(dice.pick(&[0, 0, 2, 6, 10]));
    changes
}
