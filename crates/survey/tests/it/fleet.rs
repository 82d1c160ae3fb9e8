//! Workers that cache and publish blocks as vLLM does, and conversations behind one system prompt.

use std::collections::{BTreeMap, HashMap};

use cairn_ingest::{EngineEvent, EngineHash, EventBatch, Removed, Stored};
use cairn_survey::{Counters, Observation, PoolReport, Survey, Worker};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub const BLOCK: u32 = 16;
const REQUESTS: u32 = 3_000;
/// The survey begins with this request.
const WARM: u32 = 1_000;

#[derive(Clone, Copy)]
pub struct Load {
    pub workers: u32,
    /// Number of workers that get requests.
    pub used_workers: u32,
    pub capacity_blocks: usize,
    pub users: u32,
    pub turns: u32,
    pub is_sticky: bool,
    pub has_equal_hashes: bool,
    pub entries_max: usize,
}

#[derive(Default)]
pub struct Cache {
    used: HashMap<u64, u64>,
    order: BTreeMap<u64, u64>,
    clock: u64,
    seq: u64,
}

impl Cache {
    /// Serves a prompt, in which each number is a block. Returns the number of computed blocks, and the events.
    pub fn serve(&mut self, prompt: &[u32], seed: u64, capacity: usize) -> (usize, EventBatch) {
        let chained = prompt.iter().scan(seed, |hash, block| {
            *hash = xxh3_64_with_seed(&block.to_le_bytes(), *hash);
            Some(EngineHash(*hash))
        });
        let hashes: Vec<EngineHash> = chained.collect();
        let cached = hashes.iter().take_while(|hash| self.used.contains_key(&hash.0)).count();
        for hash in hashes.iter().rev() {
            self.clock += 1;
            if let Some(before) = self.used.insert(hash.0, self.clock) {
                self.order.remove(&before);
            }
            self.order.insert(self.clock, hash.0);
        }
        let mut removed = Removed::default();
        while self.used.len() > capacity {
            let (_, hash) = self.order.pop_first().unwrap();
            self.used.remove(&hash);
            removed.hashes.push(EngineHash(hash));
        }
        let stored = Stored {
            hashes: hashes[cached..].to_vec(),
            parent: cached.checked_sub(1).map(|at| hashes[at]),
            tokens: prompt[cached..]
                .iter()
                .flat_map(|block| [*block; BLOCK as usize])
                .collect(),
            block_size: BLOCK,
            ..Stored::default()
        };
        self.seq += 1;
        let batch = EventBatch {
            seq: self.seq,
            events: vec![EngineEvent::Removed(removed), EngineEvent::Stored(stored)],
            ..EventBatch::default()
        };
        (prompt.len() - cached, batch)
    }
}

pub fn worker(id: u32, capacity_blocks: usize) -> Worker {
    Worker {
        url: format!("http://e{id}"),
        rank: 0,
        model: "<m>".into(),
        engine: "vllm",
        block_tokens: BLOCK,
        capacity_tokens: capacity_blocks as u64 * u64::from(BLOCK),
        hides_states: false,
    }
}

impl Load {
    pub fn survey(self) -> PoolReport {
        let mut survey = Survey::with_entries_max(self.entries_max);
        let mut random = SmallRng::seed_from_u64(1);
        let mut caches: Vec<Cache> = (0..self.workers).map(|_| Cache::default()).collect();
        let mut prompts = vec![(0, Vec::new()); self.users as usize];
        (0..self.workers).for_each(|id| survey.add(0.0, Observation::Found(id, worker(id, self.capacity_blocks))));
        for request in 0..REQUESTS {
            let user = random.random_range(0..self.users);
            let (turn, prompt) = &mut prompts[user as usize];
            if *turn % self.turns == 0 {
                *prompt = (0..10).chain((0..30).map(|_| random.random())).collect();
            }
            *turn += 1;
            prompt.extend((0..5).map(|_| random.random::<u32>()));
            let id = if self.is_sticky { user } else { request } % self.used_workers;
            let seed = if self.has_equal_hashes { 0 } else { id.into() };
            let (computed, batch) = caches[id as usize].serve(prompt, seed, self.capacity_blocks);
            let Some(since) = request.checked_sub(WARM) else {
                continue;
            };
            let counters = Counters {
                seconds: 1.0,
                is_followed: true,
                prompt_tokens: prompt.len() as u64 * u64::from(BLOCK),
                computed_tokens: computed as u64 * u64::from(BLOCK),

                prefill_s: 0.01 * computed as f64,
                ..Counters::default()
            };
            survey.add(f64::from(since) / 10.0, Observation::Events(id, batch));
            survey.add(f64::from(since) / 10.0, Observation::Counted(id, counters));
            assert!(survey.entries() <= self.entries_max + 1_000);
        }
        survey.report(f64::from(REQUESTS - WARM) / 10.0).pools.remove(0)
    }
}
