//! Describes a world: its settings, its fleet, its clients, and what happens to its engines.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros};

use crate::shapes::{Shape, prefill_s};
use crate::world::{Settings, World, seconds};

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
    pub shape: Shape,
    pub scarce: Scarce,
    pub engines: usize,
    /// So many of the first engines have the adapter.
    pub with_adapter: usize,
    pub slots: u32,
    /// Whether engines say how many slots they have.
    pub names_slots: bool,
    pub memory_tokens: u32,
    pub step_tokens: u32,
    pub step_ms: u32,
    pub prefill_token_us: u32,
}

/// What the heavy clients compete for. With independent sizes, nearly all worlds would run out of slots first.
#[derive(Clone, Copy, Debug)]
pub enum Scarce {
    Slots,
    Memory,
    Prefill,
    Anything,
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

impl Plan {
    /// The number of workers, with those that have joined before a time.
    pub fn workers_until(&self, time: Micros) -> usize {
        let has_joined = |(second, change): &&(u64, Change)| matches!(change, Change::Join) && seconds(*second) < time;
        (self.fleet.engines + self.changes.iter().filter(has_joined).count()) * self.fleet.shape.ranks as usize
    }

    /// Whether a higher class has a target for each token.
    pub fn has_token_target_above(&self, class: i32) -> bool {
        let mut claims = self.clients.iter().map(|client| &client.claim);
        claims.any(|claim| claim.class > class && claim.token_target.is_some())
    }
}

impl Fleet {
    pub fn add_engine(&self, world: &mut World) {
        let has_adapter = world.engines.len() < self.first_rank(self.with_adapter);
        world.add_engine(self.model(), |facts| {
            facts.adapters.extend(has_adapter.then(|| ADAPTER.to_owned()));
            facts.max_num_seqs = if self.names_slots { self.slots } else { 0 };
            (facts.capacity_tokens, facts.max_model_len) = (self.memory_tokens.into(), self.memory_tokens);
        });
    }

    /// The position of an engine's first rank.
    pub fn first_rank(&self, engine: usize) -> usize {
        engine * self.shape.ranks as usize
    }

    fn model(&self) -> ModelConfig {
        ModelConfig {
            block_size: BLOCK,
            gpu_blocks: self.memory_tokens / BLOCK + 1,
            max_model_len: self.memory_tokens,
            max_batched_tokens: self.step_tokens,
            max_num_seqs: self.slots,
            timing: self.shape.apply(Timing {
                step_base_s: f64::from(self.step_ms) / 1e3,
                prefill_token_s: f64::from(self.prefill_token_us) / 1e6,
                ..Timing::default()
            }),
            ..ModelConfig::default()
        }
    }

    /// The time to the first token of an uncached prompt on an idle engine.
    pub fn first_token(&self, tokens: u32) -> Micros {
        let steps = Micros::from_ms((tokens.div_ceil(self.step_tokens) * self.step_ms).into());
        steps.plus(Micros((prefill_s(&self.model().timing, tokens) * 1e6) as u64))
    }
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
