//! Turns a request trace into the batches that agents would push: requests fill the caches of simulated engines, and each
//! engine's cache events go through the agent's own event processing.

use std::fs::File;
use std::path::Path;

use anyhow::Context;
use cairn_blocks::{BlockSize, ClusterSeed, Token};
use cairn_fleet::engine_model::{BlockPool, CacheEvent, EngineHash};
use cairn_index::{BatchOutcome, HolderId, Incarnation, Op, Seq, SourceId, Tier};
use cairn_ingest::{EngineEvent, EventBatch, Millis, Registration, Removed, ReplayEnd, Source, SourceConfig, Stored};
use cairn_replay::trace;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::measure::SourceBatches;

/// Number of engines, as in the comparison with other indexes.
const ENGINES: usize = 64;
/// Blocks in the cache of each engine, as in the comparison with other indexes.
const CAPACITY: u32 = 16_384;
/// Tokens per block, independent of the trace's block size.
const BLOCK_TOKENS: u32 = 16;
/// Blocks of one prefill step: 8,192 tokens.
const STEP_BLOCKS: usize = 512;
/// Share of requests that go to the engine with the longest cached prefix; the others go to a random engine, as with
/// load balancing.
const PREFIX_ROUTED: f64 = 0.7;
/// Makes the hashes of output blocks differ from prompt hashes.
const OUTPUT_SALT: u64 = 0x5bd1_e995_9e37_79b9;

/// Time of all events, which doesn't affect the result.
const NOW: Millis = Millis(1);

/// Reads a trace; returns the batches of each engine's source.
pub fn source_batches(path: &Path) -> anyhow::Result<SourceBatches> {
    let file = File::open(path).with_context(|| format!("cannot open the trace {}", path.display()))?;
    let name = path.display().to_string();
    let trace = trace::read(&name, file, &trace::ReadOptions::default())
        .with_context(|| format!("cannot read the trace {name}"))?;
    let mut rng = SmallRng::seed_from_u64(7);
    let mut engines: Vec<Engine> = (0..ENGINES).map(|_| Engine::new()).collect();
    let (mut path, mut chain) = (Vec::new(), Vec::new());
    for (index, row) in trace.rows.iter().enumerate() {
        trace.chains.path(row.last, &mut path);
        trace.block_hashes(index, BLOCK_TOKENS, &path, &mut chain);
        let prompt = chain.len();
        let output = u64::from(row.output / BLOCK_TOKENS);
        chain.extend((0..output).map(|i| EngineHash(output_hash(index as u64, i))));
        // An engine rejects a request that is longer than the cache.
        if prompt == 0 || chain.len() > CAPACITY as usize {
            continue;
        }
        let first = rng.random_range(0..ENGINES);
        let at = if rng.random_bool(PREFIX_ROUTED) {
            let order = (0..ENGINES).map(|i| (i + first) % ENGINES);
            order
                .max_by_key(|at| engines[*at].cached_prefix(&chain))
                .unwrap_or(first)
        } else {
            first
        };
        engines[at].serve(&chain, prompt);
    }
    Ok(engines.into_iter().map(|engine| engine.batches).collect())
}

/// Hash of the output block `i` of a request, unique to that request.
fn output_hash(request: u64, i: u64) -> u64 {
    ((request + 1).wrapping_mul(OUTPUT_SALT) ^ i)
        .wrapping_mul(0xbf58_476d_1ce4_e5b9)
        .rotate_left(29)
}

/// The cache of one engine, and the agent's processing of the events.
struct Engine {
    pool: BlockPool,
    source: Source,
    /// Event messages published so far.
    messages: u64,
    batches: Vec<Vec<Op>>,
}

impl Engine {
    fn new() -> Self {
        let mut source = Source::new(
            SourceConfig {
                seed: ClusterSeed(7),
                pool: "trace".into(),
                block_size: BlockSize::DEFAULT,
                tiers: vec![Tier::Gpu],
                capacity_blocks: u64::from(CAPACITY),
                multimodal: false,
                replay: false,
                events: true,
            },
            NOW,
        );
        let registration = Registration {
            source: SourceId(0),
            incarnation: Incarnation(1),
            holders: vec![HolderId(0)],
            seq: Seq(0),
            resumed: false,
        };
        source.registered(NOW, registration);
        source.connected(NOW);
        source.replay_ended(NOW, ReplayEnd::Complete);
        Self {
            pool: BlockPool::new(CAPACITY + 1),
            source,
            messages: 0,
            batches: Vec::new(),
        }
    }

    /// Number of leading blocks of a chain that are in the cache.
    fn cached_prefix(&self, chain: &[EngineHash]) -> usize {
        chain
            .iter()
            .take_while(|hash| self.pool.lookup(**hash).is_some())
            .count()
    }

    /// Serves a request: computes the blocks that aren't cached, the prompt in steps and the output block by block. Each step
    /// publishes one message.
    fn serve(&mut self, chain: &[EngineHash], prompt: usize) {
        let mut at = self.cached_prefix(chain);
        let mut used = Vec::with_capacity(chain.len());
        for hash in &chain[..at] {
            if let Some(block) = self.pool.lookup(*hash) {
                self.pool.touch(block);
                used.push(block);
            }
        }
        while at < chain.len() {
            let end = if at < prompt {
                (at + STEP_BLOCKS).min(prompt)
            } else {
                at + 1
            };
            let mut evicted = Vec::new();
            for hash in &chain[at..end] {
                // Never fails: the chain fits into the cache, and no other request uses blocks.
                let Some((block, _)) = self.pool.take(&mut evicted) else {
                    break;
                };
                self.pool.cache(block, *hash);
                used.push(block);
            }
            let parent = at.checked_sub(1).map(|above| chain[above]);
            self.publish(evicted, parent, &chain[at..end]);
            at = end;
        }
        // In reverse order, so that the end of the chain is evicted first.
        self.pool.release(used.into_iter().rev());
    }

    /// Processes the event message of one step, and takes the batches that result.
    fn publish(&mut self, evicted: Vec<CacheEvent>, parent: Option<EngineHash>, stored: &[EngineHash]) {
        let convert = |hash: &EngineHash| cairn_ingest::EngineHash(hash.0);
        let hashes = evicted.iter().flat_map(|event| match event {
            CacheEvent::Removed { hashes, .. } => hashes.as_slice(),
            CacheEvent::Stored { .. } | CacheEvent::Cleared => &[],
        });
        let removed = EngineEvent::Removed(Removed {
            hashes: hashes.map(convert).collect(),
            ..Removed::default()
        });
        let stored = EngineEvent::Stored(Stored {
            hashes: stored.iter().map(convert).collect(),
            parent: parent.as_ref().map(convert),
            tokens: stored.iter().flat_map(tokens).collect(),
            block_size: BLOCK_TOKENS,
            ..Stored::default()
        });
        let events = if evicted.is_empty() {
            vec![stored]
        } else {
            vec![removed, stored]
        };
        let message = EventBatch {
            seq: self.messages,
            content: self.messages,
            ts: self.messages as f64,
            rank: None,
            events,
            refused: Vec::new(),
        };
        self.messages += 1;
        self.source.live(NOW, message);
        while let Some(batch) = self.source.next_batch(NOW) {
            let (incarnation, seq) = (batch.incarnation, batch.seq);
            self.batches.push(batch.ops.clone());
            let outcome = BatchOutcome::Applied {
                unknown_anchors: Vec::new(),
            };
            self.source.acked(NOW, incarnation, seq, &outcome);
        }
    }
}

/// Tokens of a block, derived from the block's hash.
fn tokens(hash: &EngineHash) -> [Token; BLOCK_TOKENS as usize] {
    std::array::from_fn(|i| (hash.0.rotate_left(i as u32 * 4) as Token) & 0x1_ffff)
}
