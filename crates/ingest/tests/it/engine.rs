//! A simple engine model: an LRU block pool, a CPU tier, and events as vLLM sends them.

use std::collections::{BTreeMap, VecDeque};

use cairn_blocks::Token;
use cairn_ingest::{EngineEvent, EngineHash, EventBatch, Medium, Stored};
use cairn_testkit::SplitMix;
use cairn_testkit::rig::{remove_from, store};

/// Contents of the CPU tier's events.
#[derive(Clone, Copy, PartialEq)]
pub enum Offload {
    None,
    /// Only hashes.
    Bare,
    /// Tokens and parents, one event per block, in any order.
    Described,
}

pub struct Engine {
    pub block_size: u32,
    pub capacity: usize,
    pub cpu_capacity: usize,
    pub offload: Offload,
    /// Hashes of the GPU's blocks, oldest first. A hash can occur several times.
    gpu: VecDeque<u64>,
    cpu: VecDeque<u64>,
    /// Blocks that were stored on the GPU in the last step, and are copied to the CPU in the next.
    to_offload: Vec<(u64, Option<u64>, Vec<Token>)>,
    pub seq: u64,
    pub restarts: u64,
    /// All messages since the engine's start.
    pub log: Vec<EventBatch>,
    /// Tokens that the last prompt reused.
    pub cached: u32,
    /// For every block, the prompt's tokens up to the block's end.
    chains: BTreeMap<u64, Vec<Token>>,
}

impl Engine {
    pub fn new(block_size: u32, capacity: usize, cpu_capacity: usize, offload: Offload) -> Self {
        Self {
            block_size,
            capacity,
            cpu_capacity,
            offload,
            gpu: VecDeque::new(),
            cpu: VecDeque::new(),
            to_offload: Vec::new(),
            seq: 0,
            restarts: 0,
            log: Vec::new(),
            cached: 0,
            chains: BTreeMap::new(),
        }
    }

    pub fn restart(&mut self) {
        let restarts = self.restarts + 1;
        *self = Self {
            restarts,
            ..Self::new(self.block_size, self.capacity, self.cpu_capacity, self.offload)
        };
    }

    /// The engine's hash of each block of a prompt.
    pub fn hashes(&self, prompt: &[Token]) -> Vec<u64> {
        let mut above = 0xfeed;
        prompt
            .chunks_exact(self.block_size as usize)
            .map(|block| {
                for token in block {
                    above = SplitMix(above ^ u64::from(*token)).draw();
                }
                above
            })
            .collect()
    }

    fn gpu_holds(&self, hash: u64) -> bool {
        self.gpu.contains(&hash)
    }

    /// Serves a prompt. Returns a message with all changes of the cache.
    pub fn serve(&mut self, prompt: &[Token], rng: &mut SplitMix) -> Option<EventBatch> {
        let size = self.block_size as usize;
        let hashes = self.hashes(prompt);
        for (i, hash) in hashes.iter().enumerate() {
            self.chains
                .entry(*hash)
                .or_insert_with(|| prompt[..(i + 1) * size].to_vec());
        }
        let mut events = self.offload_events(rng);
        let mut hit = hashes.iter().take_while(|h| self.gpu_holds(**h)).count();
        if hit * size == prompt.len() && hit > 0 {
            // The last token is always computed, so the last block gets a second copy.
            hit -= 1;
        }
        for hash in &hashes[..hit] {
            let at = self.gpu.iter().position(|h| h == hash).unwrap();
            self.gpu.remove(at);
        }
        self.cached = (hit * size) as u32;
        if hit < hashes.len() && hashes.len() <= self.capacity {
            while self.gpu.len() + hashes.len() > self.capacity {
                let victim = self.gpu.pop_front().unwrap();
                events.push(remove_from(&[victim], Medium::Gpu));
            }
            // The end of a chain is evicted first.
            for hash in hashes[hit..].iter().rev() {
                self.gpu.push_back(*hash);
            }
            let parent = hit.checked_sub(1).map(|i| hashes[i]);
            let tokens = &prompt[hit * size..hashes.len() * size];
            events.push(store(&hashes[hit..], parent, tokens, self.block_size));
            for i in hit..hashes.len() {
                let parent = i.checked_sub(1).map(|p| hashes[p]);
                self.to_offload
                    .push((hashes[i], parent, prompt[i * size..(i + 1) * size].to_vec()));
            }
        }
        for hash in hashes[..hit].iter().rev() {
            self.gpu.push_back(*hash);
        }
        self.publish(events)
    }

    /// Copies the blocks of the last step to the CPU, in any order, and evicts others to make room.
    fn offload_events(&mut self, rng: &mut SplitMix) -> Vec<EngineEvent> {
        let mut events = Vec::new();
        let mut fresh = std::mem::take(&mut self.to_offload);
        if self.offload == Offload::None {
            return events;
        }
        fresh.retain(|(hash, ..)| !self.cpu.contains(hash));
        fresh.sort_by_key(|(hash, ..)| *hash);
        fresh.dedup_by_key(|(hash, ..)| *hash);
        let mut victims = Vec::new();
        while self.cpu.len() + fresh.len() > self.cpu_capacity && !self.cpu.is_empty() {
            victims.push(self.cpu.pop_front().unwrap());
        }
        if !victims.is_empty() {
            events.push(remove_from(&victims, Medium::Cpu));
        }
        fresh.truncate(self.cpu_capacity);
        while !fresh.is_empty() {
            let (hash, parent, tokens) = fresh.swap_remove(rng.below(fresh.len() as u64) as usize);
            self.cpu.push_back(hash);
            let described = self.offload == Offload::Described;
            events.push(EngineEvent::Stored(Stored {
                hashes: vec![EngineHash(hash)],
                parent: parent.filter(|_| described).map(EngineHash),
                tokens: if described { tokens } else { Vec::new() },
                block_size: if described { self.block_size } else { 0 },
                medium: Medium::Cpu,
                ..Stored::default()
            }));
        }
        events
    }

    /// Evicts a random GPU block, anywhere in a chain.
    pub fn evict_any(&mut self, rng: &mut SplitMix) -> Option<EventBatch> {
        if self.gpu.is_empty() {
            return None;
        }
        let at = rng.below(self.gpu.len() as u64) as usize;
        let hash = self.gpu.remove(at).unwrap();
        self.publish(vec![remove_from(&[hash], Medium::Gpu)])
    }

    pub fn clear(&mut self) -> Option<EventBatch> {
        self.gpu.clear();
        self.cpu.clear();
        self.to_offload.clear();
        self.publish(vec![EngineEvent::Cleared])
    }

    fn publish(&mut self, events: Vec<EngineEvent>) -> Option<EventBatch> {
        if events.is_empty() {
            return None;
        }
        let batch = EventBatch {
            seq: self.seq,
            content: SplitMix(self.restarts << 32 | self.seq).draw(),
            ts: self.restarts as f64 * 1e6 + self.seq as f64,
            rank: None,
            events,
            refused: Vec::new(),
        };
        self.seq += 1;
        self.log.push(batch.clone());
        Some(batch)
    }

    /// Tokens of a prompt that the GPU holds, and the further tokens that the CPU holds, in whole canonical blocks.
    ///
    /// A canonical block is held if all overlapping engine blocks of some chain are held.
    pub fn held_tokens(&self, prompt: &[Token], canonical: u32) -> (u32, u32) {
        let (size, canonical) = (self.block_size as usize, canonical as usize);
        let has = |held: &VecDeque<u64>, block: usize| {
            let (start, end) = (block * canonical, (block + 1) * canonical);
            held.iter().any(|hash| {
                let chain = &self.chains[hash];
                chain.len() >= end
                    && chain.len() - size < end
                    && chain[..end] == prompt[..end]
                    && self.hashes(chain)[start / size..].iter().all(|h| held.contains(h))
            })
        };
        let blocks = prompt.len() / canonical;
        let on_gpu = (0..blocks).take_while(|b| has(&self.gpu, *b)).count();
        let on_cpu = (on_gpu..blocks).take_while(|b| has(&self.cpu, *b)).count();
        ((on_gpu * canonical) as u32, (on_cpu * canonical) as u32)
    }
}

/// A random prompt that shares a prefix with others.
pub fn prompt(rng: &mut SplitMix, longest: u64) -> Vec<Token> {
    let len = 1 + rng.below(longest);
    let mut tokens = Vec::new();
    let mut branch = rng.below(3) as u32;
    while (tokens.len() as u64) < len {
        if tokens.len() % 37 == 36 {
            branch = branch * 2 + rng.below(2) as u32;
        }
        tokens.push(branch.wrapping_mul(1_000) + tokens.len() as u32);
    }
    tokens
}
