//! A scenario of the queue, with the sizes of its fleet.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::Micros;

use crate::scenario::shapes::{Shape, prefill_s};
use crate::scenario::{Arrivals, Change, Client, Engines, Scenario};
use crate::world::seconds;

/// Twice the longest time limit.
pub const DURATION: Micros = seconds(240);
pub const BLOCK: u32 = 64;
pub const ADAPTER: &str = "sql";
/// Prompts up to this length take less than a tenth of a second, and little memory.
pub const SHORT_PROMPT: u32 = 400;

pub struct Plan {
    pub scenario: Scenario,
    pub fleet: Fleet,
    /// Whether a router shuts down at the end, with requests in its queue.
    pub flushes: bool,
}

#[derive(Debug)]
pub struct Fleet {
    pub shape: Shape,
    pub scarce: Scarce,
    pub engines: usize,
    /// The number of engines with the adapter, which come first.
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

/// A light client sends a short request after each pause, whatever happens. The users of a heavy client wait for their responses.
pub fn is_light(client: &Client) -> bool {
    matches!(client.arrivals, Arrivals::Steady { .. })
}

impl std::ops::Deref for Plan {
    type Target = Scenario;

    fn deref(&self) -> &Scenario {
        &self.scenario
    }
}

impl Plan {
    /// The number of workers, with those that have joined before a time.
    pub fn workers_until(&self, time: Micros) -> usize {
        let has_joined = |(at, change): &&(Micros, Change)| matches!(change, Change::Join) && *at < time;
        (self.fleet.engines + self.changes.iter().filter(has_joined).count()) * self.fleet.shape.ranks as usize
    }

    /// Whether a higher class has a TPOT SLO, or a TTFT SLO and so a headroom.
    pub fn has_slo_above(&self, class: i32) -> bool {
        let mut claims = self.clients.iter().map(|client| &client.claim);
        claims.any(|claim| claim.class > class && claim.tpot_slo.or(claim.ttft_slo).is_some())
    }

    /// Whether a higher class has a TPOT SLO.
    pub fn has_token_target_above(&self, class: i32) -> bool {
        let mut claims = self.clients.iter().map(|client| &client.claim);
        claims.any(|claim| claim.class > class && claim.tpot_slo.is_some())
    }
}

impl Fleet {
    /// The engines with the adapter, and the others.
    pub fn all(&self) -> [Engines; 2] {
        let others = Engines {
            names_slots: self.names_slots,
            max_model_len: self.memory_tokens,
            ..Engines::new(self.engines - self.with_adapter, self.model())
        };
        [
            Engines {
                count: self.with_adapter,
                adapters: &[ADAPTER],
                ..others
            },
            others,
        ]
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
