//! Counts the CPU instructions of performance-critical operations with valgrind. Unlike times, the counts don't depend
//! on the load of the machine.
//!
//! `instructions.txt` has the expected counts; `CAIRN_BLESS=1` rewrites the file. The test fails if a count exceeds the
//! expected count by more than [`GROWTH`]. Counts don't vary between processors, but between compiler versions and
//! builds.
#![cfg(target_arch = "x86_64")]

use std::collections::VecDeque;
use std::hint::black_box;

use cairn_blocks::{BlockKey, BlockSize, Chain, Depth, Token};
use cairn_fleet::{Occasion, Router, Settings, Step};
use cairn_index::{HolderId, Overlap, Residency, Stored as Outcome, Tier, WorkerId, WorkerOverlap};
use cairn_ingest::{EngineEvent, EngineHash, EventBatch, Millis, Removed, ReplayEnd, Source, Stored};
use cairn_routing::{
    AttemptResult, Claim, Micros, RequestFacts, ResponseEvent, RouterName, RoutingConfig, WorkerEvent, WorkerFacts,
};
use cairn_testkit::instructions::{Counter, counting};
use cairn_testkit::{SplitMix, env_or, metric, rig, sources};

/// Permitted ratio of measured to expected count. Inlining can depend on unrelated code and on the folder of the build,
/// which changes counts by up to a tenth.
const GROWTH: f64 = 1.25;

/// A chain of `len` block keys. All chains share the first `shared` keys, the rest depends on `family`.
fn chain(family: u64, shared: u64, len: u64) -> Vec<BlockKey> {
    let key = |i: u64| if i < shared { i } else { family << 20 | i };
    (0..len).map(|i| BlockKey(SplitMix(key(i) + 1).draw())).collect()
}

const ROOT: BlockKey = BlockKey(77);
const HOLDERS: u32 = 64;

fn residency() -> Residency {
    let mut residency = Residency::new();
    (0..HOLDERS).for_each(|holder| residency.add_holder(HolderId(holder)));
    residency
}

/// Stores and removes prompts: the last blocks one at a time, the rest at once. Counted per block.
fn ingest(counter: &mut Counter) -> (u64, u64) {
    let mut residency = residency();
    let chains: Vec<_> = (0..600).map(|family| chain(family, 40, 120)).collect();
    counter.count(|| {
        let mut blocks = 0;
        let mut held = VecDeque::new();
        for (n, keys) in chains.iter().enumerate() {
            let holder = HolderId(n as u32 % HOLDERS);
            let (start, rest) = keys.split_at(100);
            assert!(matches!(
                residency.store(holder, ROOT, Depth(0), 0, start),
                Outcome::Done { .. }
            ));
            for (i, key) in (100u32..).zip(rest) {
                let stored = residency.store(holder, keys[i as usize - 1], Depth(i), 0, &[*key]);
                assert!(matches!(stored, Outcome::Done { .. }));
            }
            blocks += keys.len() as u64;
            held.push_back((holder, keys));
            if held.len() > 256 {
                let (holder, keys) = held.pop_front().unwrap();
                for depth in (100..=120u32).rev() {
                    blocks += u64::from(
                        residency
                            .remove(holder, keys[depth as usize - 1], Depth(depth), 1)
                            .blocks,
                    );
                }
                blocks += u64::from(residency.remove(holder, keys[98], Depth(99), 99).blocks);
            }
        }
        blocks
    })
}

/// Removes and stores single blocks at random positions. Counted per block.
fn random(counter: &mut Counter) -> (u64, u64) {
    let mut residency = residency();
    let chains: Vec<_> = (0..400).map(|family| chain(family, 0, 120)).collect();
    for (n, keys) in chains.iter().enumerate() {
        residency.store(HolderId(n as u32 % 4), ROOT, Depth(0), 0, keys);
    }
    let mut numbers = SplitMix(5);
    counter.count(|| {
        let mut blocks = 0;
        for _ in 0..20_000 {
            let n = numbers.below(400) as usize;
            let (keys, depth) = (&chains[n], 2 + numbers.below(119) as u32);
            let holder = HolderId(n as u32 % 4);
            let at = depth as usize;
            blocks += u64::from(residency.remove(holder, keys[at - 1], Depth(depth), 1).blocks);
            if let Outcome::Done { new_blocks } =
                residency.store(holder, keys[at - 2], Depth(depth - 1), 0, &keys[at - 1..at])
            {
                blocks += u64::from(new_blocks);
            }
        }
        blocks
    })
}

fn source() -> Source {
    let options = rig::Options {
        tiers: vec![Tier::Gpu],
        capacity: 8_192,
        replay: false,
        ..rig::Options::default()
    };
    let mut source = Source::new(rig::config(&options), Millis(1));
    source.registered(Millis(1), sources::registration(1));
    source.connected(Millis(1));
    source.replay_ended(Millis(1), ReplayEnd::Complete);
    source
}

/// Event batches of an engine with a full cache, and the number of blocks. Each prompt is one batch, followed by one
/// batch per output block. Evictions start with the last blocks of the oldest prompt.
fn messages() -> (Vec<EventBatch>, u64) {
    let mut out: Vec<EventBatch> = Vec::new();
    let mut held: VecDeque<EngineHash> = VecDeque::new();
    let mut blocks = 0;
    for prompt in 0..200u64 {
        let hash = |i: u64| EngineHash(SplitMix(prompt << 20 | i | 1 << 60).draw());
        let pieces = std::iter::once((0, 150)).chain((150..170).map(|i| (i, i + 1)));
        for (start, end) in pieces {
            let mut events = Vec::new();
            let evicted = (held.len() + (end - start) as usize).saturating_sub(8_192);
            if evicted > 0 {
                let hashes: Vec<EngineHash> = held.drain(..evicted).collect();
                events.push(EngineEvent::Removed(Removed {
                    hashes,
                    ..Removed::default()
                }));
            }
            let token = |i: u64| (prompt * 31 + i) as Token;
            events.push(EngineEvent::Stored(Stored {
                hashes: (start..end).map(hash).collect(),
                parent: start.checked_sub(1).map(hash),
                tokens: (start * 16..end * 16).map(token).collect(),
                block_size: 16,
                ..Stored::default()
            }));
            blocks += evicted as u64 + (end - start);
            let seq = out.len() as u64;
            out.push(EventBatch {
                seq,
                content: seq,
                ts: seq as f64,
                rank: None,
                events,
                refused: Vec::new(),
            });
        }
        held.extend((0..170).rev().map(hash));
    }
    (out, blocks)
}

/// Processes event batches in an agent's mirror. Counted per block.
fn mirror(counter: &mut Counter) -> (u64, u64) {
    let mut source = source();
    let (messages, blocks) = messages();
    counter.count(|| {
        for message in messages {
            source.live(Millis(1), message);
            sources::acknowledge_all(&mut source, Millis(1));
        }
        blocks
    })
}

/// Computes the block keys of a long prompt. Counted per block.
fn keys(counter: &mut Counter) -> (u64, u64) {
    let tokens: Vec<Token> = (0..128_000).collect();
    let mut chain = Chain::default();
    counter.count(|| {
        chain.extend(ROOT, BlockSize::DEFAULT, black_box(&tokens), &[]);
        chain.keys.len() as u64
    })
}

/// Matches prompts of 500 blocks, of which every holder has a prefix. Counted per prompt.
fn matches(counter: &mut Counter) -> (u64, u64) {
    let mut residency = residency();
    let prompts: Vec<_> = (0..32).map(|family| chain(family, 60, 500)).collect();
    let mut numbers = SplitMix(9);
    for (n, keys) in prompts.iter().enumerate() {
        for holder in (0..HOLDERS).map(HolderId) {
            let held = if (holder.0 + n as u32).is_multiple_of(3) {
                1 + numbers.below(499)
            } else {
                30
            };
            residency.store(holder, ROOT, Depth(0), 0, &keys[..held as usize]);
        }
    }
    let mut out = Vec::with_capacity(HOLDERS as usize);
    counter.count(|| {
        for keys in prompts.iter().cycle().take(1_000) {
            residency.match_prefix(black_box(keys), &mut out);
        }
        1_000
    })
}

/// Routes requests to 64 workers, including reservation and release. Counted per request.
fn choose(counter: &mut Counter) -> (u64, u64) {
    let config = RoutingConfig {
        router: RouterName("counted".into()),
        boot: 1,
        seed: 1,
        identity_seed: 77,
    };
    let settings = Settings {
        queue: None,
        ..Settings::default()
    };
    let mut router = Router::new(config, &settings);
    for worker in (0..64).map(WorkerId) {
        router.on_worker(Micros(0), worker, WorkerEvent::Facts(WorkerFacts::new(worker, "pool")));
    }
    let prompts: Vec<_> = (0..16).map(|family| chain(family, 20, 500)).collect();
    let overlap = |w: u32| Overlap {
        gpu: w % 7 * 160,
        cpu: 0,
        shared: 0,
    };
    let overlaps: Vec<_> = (0..64)
        .map(|w| WorkerOverlap {
            worker: WorkerId(w),
            overlap: overlap(w),
        })
        .collect();
    counter.count(|| {
        for i in 0..400usize {
            let now = Micros(i as u64 * 2_000);
            let facts = RequestFacts {
                pool: "pool",
                prompt_tokens: 8_010,
                block_tokens: 16,
                expected_output: 100,
                keys: &prompts[i % 16],
                ..RequestFacts::default()
            };
            let step = router.route(now, (i, Occasion::Arrival), (&facts, Claim::default()), &overlaps);
            assert!(matches!(step, Step::Send(..)));
            if let Some(earlier) = i.checked_sub(64) {
                router.on_response(now, earlier, ResponseEvent::FirstToken);
                router.end_attempt(
                    now,
                    earlier,
                    AttemptResult::Done { cached_tokens: Some(0) }.into(),
                    false,
                );
            }
        }
        400
    })
}

#[test]
#[ignore = "needs valgrind"]
fn instruction_counts_stay_within_the_expected_range_needs_valgrind() {
    counting(|counter| {
        let counts = [
            ("keys", keys(counter)),
            ("ingest", ingest(counter)),
            ("random", random(counter)),
            ("mirror", mirror(counter)),
            ("match", matches(counter)),
            ("choose", choose(counter)),
        ];
        let counts = counts.map(|(name, (operations, instructions))| (name, instructions as f64 / operations as f64));
        let text = counts.map(|(name, count)| format!("{name} {count:.1}\n")).concat();
        let path = "tests/instructions.txt";
        if env_or("CAIRN_BLESS", 0) == 1 {
            std::fs::write(path, &text).unwrap();
        }
        let expected = std::fs::read_to_string(path).unwrap();
        for (name, count) in counts {
            assert!(
                count <= metric(&expected, name) * GROWTH,
                "{name} exceeds {path}:\n{text}"
            );
        }
    });
}
