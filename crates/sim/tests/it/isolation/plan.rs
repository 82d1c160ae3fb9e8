//! Draws a world from a seed. Each feature is absent from many worlds, so that the others can show their effects.

use cairn_replay::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros, QueueLimits, Targets, TimeLimits};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::world::{Settings, seconds};

/// Twice the longest time limit.
pub const DURATION: Micros = seconds(240);
pub const BLOCK: u32 = 64;
pub const ADAPTER: &str = "sql";
/// Prompts up to this length take less than a tenth of a second, and little memory.
pub const SHORT_PROMPT: u32 = 400;

pub struct Plan {
    pub settings: Settings,
    pub fleet: Fleet,
    pub clients: Vec<Client>,
    /// Each begins at its second.
    pub changes: Vec<(u64, Change)>,
    /// Whether a router shuts down at the end, with requests in its queue.
    pub flushes: bool,
}

#[derive(Debug)]
pub struct Fleet {
    pub engines: usize,
    /// So many of the first engines have the adapter.
    pub with_adapter: usize,
    pub slots: u32,
    /// Whether engines say how many slots they have.
    pub names_slots: bool,
    pub memory_tokens: u32,
    step_tokens: u32,
    step_ms: u32,
    prefill_token_us: u32,
}

#[derive(Clone, Copy, Debug)]
pub enum Change {
    Join,
    /// An engine stops, and is back after some seconds.
    Stop {
        engine: usize,
        how: Stop,
        down_s: u64,
    },
    /// An engine fails a third of its requests for some seconds.
    Errors {
        engine: usize,
        for_s: u64,
    },
}

#[derive(Clone, Copy, Debug)]
pub enum Stop {
    Kill,
    /// It closes its port, and finishes its requests.
    Terminate,
    /// Somebody waits for its hand-over, for so many seconds at most.
    Drain(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prompts {
    Unique,
    /// The first halves are equal.
    SharedPrefix,
    /// Conversations of so many turns.
    Turns(u32),
    /// The same request again and again.
    Repeated,
}

#[derive(Debug)]
pub struct Client {
    /// A light client sends a short request after each pause, whatever happens. The users of others wait for their responses.
    pub is_light: bool,
    pub users: usize,
    pub starts_s: u64,
    pub pause_ms: u64,
    pub prompts: Prompts,
    /// Most tokens of a first prompt, and of a response.
    pub tokens: u32,
    pub output: u32,
    pub names_limit: bool,
    pub streams: bool,
    /// It closes its streams after this percentage.
    pub reads_percent: Option<u32>,
    pub timeout_s: Option<u64>,
    pub adapter: &'static str,
    /// `None`: any router.
    pub router: Option<usize>,
    pub claim: Claim,
}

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
        let (settings, fleet) = (settings(dice, seed), Fleet::draw(dice));
        let (heavy, light) = (dice.pick(&[1, 2, 2, 3, 4]), dice.pick(&[1, 2, 3]));
        let mut clients: Vec<_> = (0..heavy + light)
            .map(|at| Client::draw(dice, &settings, &fleet, at >= heavy))
            .collect();
        draw_claims(dice, &settings, &mut clients);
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
    fn draw(dice: &mut Dice) -> Self {
        let engines = dice.pick(&[1, 2, 2, 3, 4]);
        Self {
            engines,
            with_adapter: dice.maybe(0.5, &[1, engines.div_ceil(2)]).unwrap_or(0),
            slots: dice.pick(&[2, 4, 8, 16, 64]),
            names_slots: dice.chance(0.7),
            memory_tokens: dice.pick(&[16_000, 32_000, 96_000]),
            step_tokens: dice.pick(&[2_048, 8_192]),
            step_ms: dice.pick(&[20, 30, 50]),
            prefill_token_us: dice.pick(&[40, 80, 200]),
        }
    }

    pub fn model(&self) -> ModelConfig {
        ModelConfig {
            block_size: BLOCK,
            gpu_blocks: self.memory_tokens / BLOCK + 1,
            max_model_len: self.memory_tokens,
            max_batched_tokens: self.step_tokens,
            max_num_seqs: self.slots,
            timing: Timing {
                step_base_s: f64::from(self.step_ms) / 1e3,
                prefill_token_s: f64::from(self.prefill_token_us) / 1e6,
                ..Timing::default()
            },
            ..ModelConfig::default()
        }
    }

    /// The time to the first token of an uncached prompt on an idle engine.
    pub fn first_token(&self, tokens: u32) -> Micros {
        let steps = Micros::from_ms((tokens.div_ceil(self.step_tokens) * self.step_ms).into());
        steps.plus(Micros((self.model().timing.prefill_s(0, tokens.into()) * 1e6) as u64))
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
        let (tokens, output) = (
            dice.pick(&[60, 300, 1_500, 4_000, longest / 2, longest]),
            dice.pick(&[4, 30, 60, 200, 1_000]),
        );
        let is_large = tokens > 4_000 || output > 200;
        let others = [
            Prompts::SharedPrefix,
            Prompts::Turns(4),
            Prompts::Turns(12),
            Prompts::Turns(12),
            Prompts::Repeated,
        ];
        Self {
            users: dice.pick(if is_large { &[1, 2, 6, 16] } else { &[4, 24, 48, 120] }),
            pause_ms: dice.pick(&[50, 500, 4_000]),
            prompts: dice.maybe(0.45, &others).unwrap_or(Prompts::Unique),
            tokens,
            output,
            timeout_s: dice.maybe(0.2, &[5, 20, 100]),
            ..light
        }
    }
}

/// A light client is a tenant of its own, and no heavy client has a higher class.
fn draw_claims(dice: &mut Dice, settings: &Settings, clients: &mut [Client]) {
    let classes: &[i32] = if dice.chance(0.5) { &[-10, 0, 10] } else { &[0] };
    let weights: &[u32] = if dice.chance(0.4) { &[1, 2, 4] } else { &[1] };
    let weights: Vec<u32> = clients.iter().map(|_| dice.pick(weights)).collect();
    let (has_tenants, has_owners, trusts_headers) = (dice.chance(0.8), dice.chance(0.8), dice.chance(0.2));
    let deadline = dice.maybe(0.3, &[3, 6, 20]).map(seconds);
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
    let mut changes: Vec<_> = (0..6).map(draw).collect();
    changes.truncate(dice.pick(&[0, 0, 1, 3, 6]));
    changes.sort_by_key(|(second, _)| *second);
    changes
}

impl std::fmt::Display for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "  {:?}\n  {:?}", self.settings, self.fleet)?;
        for (at, client) in self.clients.iter().enumerate() {
            writeln!(f, "  {at}: {client:?}")?;
        }
        write!(f, "  changes: {:?}, flushes: {}", self.changes, self.flushes)
    }
}
