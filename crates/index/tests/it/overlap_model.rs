//! Compares the overlaps of random states with the reference model, for all tiers and reaches and with new
//! incarnations.

use std::collections::BTreeMap;

use crate::support::*;
use cairn_blocks::{BlockKey, BlockSize, Depth};
use cairn_index::oracle::Oracle;
use cairn_index::{
    BatchOutcome, Command, HolderId, HolderSpec, IndexState, LogIndex, Op, Overlap, Query, Reach, Reply, SourceSpec,
    Stored, Tier, WorkerId,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const UNITS: [u32; 5] = [1, 16, 48, 64, 100];

fn random_spec(rng: &mut SmallRng) -> SourceSpec {
    let mut spec = spec(rng.random_range(0..6));
    spec.holders.clear();
    for tier in [Tier::Gpu, Tier::Cpu, Tier::Shared] {
        if tier != Tier::Gpu && rng.random_bool(0.4) {
            continue;
        }
        let reach = match (tier, rng.random_range(0..3)) {
            (Tier::Gpu, _) | (_, 0) => Reach::Worker,
            (_, 1) => Reach::Host(spec.worker.host.clone()),
            _ => Reach::Pool,
        };
        spec.holders.push(HolderSpec {
            tier,
            fetch_unit: UNITS[rng.random_range(0..UNITS.len())],
            reach,
        });
    }
    spec
}

/// Tokens in the chunks of the stores.
const CHUNKS: [u32; 3] = [32, 48, 100];

fn random_store(rng: &mut SmallRng) -> SourceSpec {
    let n = rng.random_range(0..4);
    let host = Reach::Host(spec(n).worker.host);
    let (tier, reach) = [
        (Tier::Cpu, host.clone()),
        (Tier::Shared, host),
        (Tier::Shared, Reach::Pool),
    ][rng.random_range(0..3)]
    .clone();
    store_spec(n, CHUNKS[rng.random_range(0..CHUNKS.len())], tier, reach)
}

/// The key of a chunk. The chunk ends within the first 12 blocks, which all lines share, or belongs to one line.
fn chunk_key(line: u64, tokens: u32, at: u32) -> BlockKey {
    let line = if (at + 1) * tokens <= 12 * 16 { 0 } else { line };
    let n = 1_000_000 * u64::from(tokens) + line * 1000 + u64::from(at);
    keys(n..n + 1)[0]
}

fn chunk_keys(line: u64, tokens: u32, prompt: u32) -> Vec<BlockKey> {
    (0..prompt / tokens).map(|at| chunk_key(line, tokens, at)).collect()
}

/// The block at `depth` of one of a few chains that share their first 12 blocks.
fn key(line: u64, depth: u64) -> BlockKey {
    let line = if depth <= 12 { 0 } else { line };
    keys(line * 1000 + depth..line * 1000 + depth + 1)[0]
}

fn chain(line: u64, range: std::ops::RangeInclusive<u64>) -> Vec<BlockKey> {
    range.map(|depth| key(line, depth)).collect()
}

/// A change of a holder. `chunk` has the tokens in a chunk, for a store.
fn random_op(rng: &mut SmallRng, holder: HolderId, chunk: Option<u32>) -> Op {
    let line = rng.random_range(0..4);
    if let Some(tokens) = chunk {
        let at = rng.random_range(0..8);
        let key = chunk_key(line, tokens, at);
        return match rng.random_range(0..20) {
            0..=14 => store(holder, &[key]),
            15..=18 => ops::remove(holder, key, Depth(1), 1),
            _ => Op::Clear { holder },
        };
    }
    match rng.random_range(0..10) {
        0..=4 => {
            let skip = if rng.random_bool(0.3) {
                rng.random_range(0..20)
            } else {
                0
            };
            let keys = chain(line, 1..=rng.random_range(1..40));
            ops::store(holder, ROOT, Depth(0), skip, keys)
        }
        5 => {
            let depth = rng.random_range(1..30);
            let keys = chain(line, depth + 1..=depth + rng.random_range(1..10));
            ops::store(holder, key(line, depth), Depth(depth as u32), 0, keys)
        }
        6..=8 => {
            let depth = rng.random_range(1..40);
            let count = rng.random_range(1..12);
            ops::remove(holder, key(line, depth), Depth(depth as u32), count)
        }
        _ => Op::Clear { holder },
    }
}

/// Applies the changes to the model. Returns the indexes of stores with an unknown anchor.
fn mirror(model: &mut Oracle, of: &Registered, ops: &[Op]) -> Vec<u32> {
    let mut unknown = Vec::new();
    for (at, op) in (0..).zip(ops) {
        match op {
            Op::Store {
                holder,
                anchor,
                anchor_depth,
                skip,
                keys,
            } => {
                let stored = model.store_beside(*holder, &of.holders, *anchor, *anchor_depth, *skip, keys);
                if stored == Stored::UnknownAnchor {
                    unknown.push(at);
                }
            }
            Op::Remove {
                holder,
                key,
                depth,
                count,
            } => {
                model.remove(*holder, *key, *depth, *count);
            }
            Op::Clear { holder } => model.clear(*holder),
            Op::SyncState(_) => {}
        }
    }
    unknown
}

/// The definition of an overlap: the GPU prefix, then the best CPU cache, then the best shared cache.
fn expected(state: &IndexState, model: &Oracle, worker: WorkerId, prompt: &Prompt) -> Overlap {
    let registry = state.registry();
    let (keys, tokens) = (
        &prompt.keys[..prompt.keys.len().min(prompt.tokens as usize / 16)],
        prompt.tokens,
    );
    let best = |tier: Tier, have: u32| {
        // The holders of a cache that several engines use belong together.
        let mut caches: BTreeMap<(u32, String), Vec<HolderId>> = BTreeMap::new();
        let mut best = have;
        for (id, holder) in &registry.holders {
            let owner = registry.sources[&holder.source].worker;
            let (me, it) = (&registry.workers[&worker], &registry.workers[&owner]);
            let reached = match &holder.spec.reach {
                Reach::Worker => owner == worker,
                Reach::Host(host) => me.spec.host == *host && me.pool == it.pool,
                Reach::Pool => me.pool == it.pool,
            };
            if holder.spec.tier != tier || !reached {
                continue;
            }
            let unit = holder.spec.fetch_unit;
            if it.is_store() {
                let chunks = chunk_keys(prompt.line, unit, tokens);
                let held = chunks
                    .iter()
                    .take_while(|&&key| model.match_from(*id, &[key], Depth(0)).0 == 1);
                best = best.max((held.count() as u32 * unit).min(tokens.saturating_sub(1)));
            } else {
                caches
                    .entry((unit, format!("{:?}", holder.spec.reach)))
                    .or_default()
                    .push(*id);
            }
        }
        for ((unit, _), holders) in caches {
            let mut depth = have / unit * unit / 16;
            while holders
                .iter()
                .any(|&h| model.match_from(h, keys, Depth(depth)).0 > depth)
            {
                depth += 1;
            }
            let end = if tier == Tier::Cpu {
                // Whole chunks up to the end of the prompt, and never less than one.
                let end = (depth * 16).min(tokens) / unit * unit;
                if end < have + unit { have } else { end.min(tokens - 1) }
            } else {
                (depth * 16).min(tokens.saturating_sub(1)) / unit * unit
            };
            best = best.max(end);
        }
        best - have
    };
    let gpu = best(Tier::Gpu, 0);
    let cpu = best(Tier::Cpu, gpu);
    Overlap {
        gpu,
        cpu,
        shared: best(Tier::Shared, gpu + cpu),
    }
}

struct Prompt {
    line: u64,
    keys: Vec<BlockKey>,
    tokens: u32,
}

#[test]
fn random_overlaps_match_model() {
    for seed in 0..150 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut state, mut model) = (latest_state(), Oracle::new());
        let mut sources: BTreeMap<u32, (Registered, u64)> = BTreeMap::new();
        let mut out = Vec::new();
        let mut credited = false;
        for _ in 0..250 {
            match rng.random_range(0..20) {
                0 => {
                    let spec = if rng.random_bool(0.4) {
                        random_store(&mut rng)
                    } else {
                        random_spec(&mut rng)
                    };
                    let of = register(&mut state, spec);
                    if let Some((old, _)) = sources.remove(&of.source.0) {
                        old.holders.iter().for_each(|&h| model.remove_holder(h));
                    }
                    of.holders.iter().for_each(|&h| model.add_holder(h));
                    sources.insert(of.source.0, (of, 0));
                }
                1 if sources.len() > 1 => {
                    let (&id, _) = sources.iter().nth(rng.random_range(0..sources.len())).unwrap();
                    let (of, _) = sources.remove(&id).unwrap();
                    let at = LogIndex(state.applied().0 + 1);
                    let (source, incarnation) = (of.source, of.incarnation);
                    assert_eq!(
                        state.apply(at, &Command::RemoveSource { source, incarnation }),
                        Reply::Done
                    );
                    of.holders.iter().for_each(|&h| model.remove_holder(h));
                }
                _ if !sources.is_empty() => {
                    let at = rng.random_range(0..sources.len());
                    let (_, (of, seq)) = sources.iter_mut().nth(at).unwrap();
                    *seq += 1;
                    let holder = of.holders[rng.random_range(0..of.holders.len())];
                    let is_store = state.registry().workers[&of.worker].is_store();
                    let chunk = is_store.then(|| state.registry().holders[&holder].spec.fetch_unit);
                    let ops: Vec<Op> = (0..4).map(|_| random_op(&mut rng, holder, chunk)).collect();
                    let unknown_anchors = mirror(&mut model, of, &ops);
                    assert_eq!(
                        push(&mut state, of, *seq, ops),
                        BatchOutcome::Applied { unknown_anchors }
                    );
                }
                _ => {}
            }
            let line = rng.random_range(0..4);
            let keys = chain(line, 1..=rng.random_range(1..45));
            let tokens = (keys.len() as u32 * 16 + rng.random_range(0..16)) * rng.random_range(1..3) / 2;
            let prompt = Prompt { line, keys, tokens };
            let query = Query {
                pool: "llama",
                keys: &prompt.keys,
                prompt_tokens: tokens,
                block_size: BlockSize::new(16).unwrap(),
                chunks: &CHUNKS.map(|chunk| chunk_keys(line, chunk, tokens)),
            };
            state.overlap(&query, &mut out);
            assert_eq!(out.len(), state.registry().engines().count());
            for got in &out {
                let expect = expected(&state, &model, got.worker, &prompt);
                assert_eq!(got.overlap, expect, "seed {seed}, {:?}, {tokens} tokens", got.worker);
                assert!(got.overlap.total() < tokens.max(1), "INV-07");
                credited |= got.overlap.total() > 0;
            }
            for &holder in state.registry().holders.keys() {
                assert_eq!(state.residency().holder_digest(holder), model.holder_digest(holder));
            }
        }
        assert!(credited, "seed {seed} has no overlap");
    }
}
