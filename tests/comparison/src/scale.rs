//! Speed of Cairn's index with 1,000 workers: long prompts, queries without a hit, and reads during writes.

use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bloomfilter::Bloom;
use cairn_blocks::{BlockKey, Depth};
use cairn_index::{HolderId, Residency, Stored};
use serde_json::{Value, json};

use crate::clock::{CpuClock, make_warm};
use crate::log::{mix, root};

/// Number of workers.
const WORKERS: u32 = 1_000;
/// Blocks of a prompt with 128,000 tokens.
const LONG_BLOCKS: u64 = 8_000;
/// Chains that only one worker has: number per worker, and length.
const OWN_CHAINS: (u64, u64) = (24, 128);
/// False-positive rate of the Bloom filter.
const FALSE_RATE: f64 = 0.01;
/// Duration of one measurement of readers.
const READ_TIME: Duration = Duration::from_millis(400);
/// Number of worker groups, each with its own index, that one router uses.
const GROUPS: usize = 10;
/// Block changes that are applied to the groups.
const GROUP_CHANGES: u64 = 2_000_000;
/// Rounds of the reader measurements. There are many, because the result depends on which threads share a core.
const ROUNDS: usize = 9;

fn key(chain: u64, block: u64) -> BlockKey {
    BlockKey(mix(chain << 20 ^ block).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
}

fn chain(chain: u64, blocks: u64) -> Vec<BlockKey> {
    (0..blocks).map(|block| key(chain, block)).collect()
}

fn store(residency: &mut Residency, worker: u32, keys: &[BlockKey]) {
    let stored = residency.store(HolderId(worker), root(), Depth(0), 0, keys);
    assert!(matches!(stored, Stored::Done { .. }), "{stored:?}");
}

/// Runs all measurements.
pub fn measure() -> Value {
    let mut residency = Residency::new();
    let long = chain(0, LONG_BLOCKS);
    let mut heads = vec![long[0]];
    for worker in 0..WORKERS {
        residency.add_holder(HolderId(worker));
        // Every worker has a prefix of the long prompt, of a different length.
        let cached = 64 + (mix(u64::from(worker)) % (LONG_BLOCKS - 64)) as usize;
        store(&mut residency, worker, &long[..cached]);
        for number in 0..OWN_CHAINS.0 {
            let keys = chain(1 + u64::from(worker) * OWN_CHAINS.0 + number, OWN_CHAINS.1);
            heads.push(keys[0]);
            store(&mut residency, worker, &keys);
        }
    }
    let mut out = Vec::new();
    let mut times: Vec<u64> = (0..400)
        .map(|_| {
            make_warm(&long);
            let start = Instant::now();
            residency.match_prefix(&long, &mut out);
            start.elapsed().as_nanos() as u64
        })
        .collect();
    times.sort_unstable();
    let groups = groups(&residency, &long);
    let [no_writes, other_writes, writes] = readers(residency.clone(), &long);
    json!({
        "workers": WORKERS,
        "match_128k_p50_ns": times[times.len() / 2],
        "match_128k_p99_ns": times[times.len() * 99 / 100],
        "miss": misses(&residency, &heads),
        "groups": groups,
        "reads_per_s_alone": no_writes,
        "reads_per_s_beside_writer_elsewhere": other_writes,
        "reads_per_s_beside_writer": writes,
    })
}

/// CPU time of a query whose first block no worker has: in the index, and in a Bloom filter of all first keys.
fn misses(residency: &Residency, heads: &[BlockKey]) -> Value {
    let mut filter = Bloom::new_for_fp_rate_with_seed(heads.len(), FALSE_RATE, &[7; 32]).expect("the rate is valid");
    heads.iter().for_each(|head| filter.set(&head.0));
    assert!(
        heads.iter().all(|head| filter.check(&head.0)),
        "a Bloom filter has no false negatives"
    );
    let unknown: Vec<[BlockKey; 2]> = (0..20_000)
        .map(|n| [key(1 << 40 | n, 0), key(1 << 40 | n, 1)])
        .collect();
    let mut out = Vec::new();
    let clock = CpuClock::this_thread();
    let fastest = |run: &mut dyn FnMut(&[BlockKey; 2])| {
        let rounds = (0..5).map(|_| {
            let start = clock.ns();
            unknown.iter().for_each(&mut *run);
            clock.ns() - start
        });
        rounds.min().unwrap_or(0) as f64 / unknown.len() as f64
    };
    let index = fastest(&mut |keys| residency.match_prefix(keys, &mut out));
    let mut found = 0u32;
    let filter_ns = fastest(&mut |keys| found += u32::from(filter.check(&keys[0].0)));
    json!({
        "index_ns": index,
        "digest_ns": filter_ns,
        "digest_bytes": filter.as_slice().len(),
        "false_positives": f64::from(found) / (5.0 * unknown.len() as f64),
    })
}

/// 10,000 workers in groups: a query runs on the index of every group, a change applies to a single group.
fn groups(residency: &Residency, long: &[BlockKey]) -> Value {
    let mut groups = vec![residency.clone(); GROUPS];
    let mut out = Vec::new();
    let mut times: Vec<u64> = (0..400)
        .map(|_| {
            make_warm(long);
            let start = Instant::now();
            groups.iter().for_each(|group| group.match_prefix(long, &mut out));
            start.elapsed().as_nanos() as u64
        })
        .collect();
    times.sort_unstable();
    let clock = CpuClock::this_thread();
    let (mut spent, mut changes, mut number) = (0, 0, 1u64 << 36);
    while changes < GROUP_CHANGES {
        let keys = chain(number, 125);
        let worker = (mix(number) % u64::from(WORKERS)) as u32;
        let group = &mut groups[(number % GROUPS as u64) as usize];
        let start = clock.ns();
        store(group, worker, &keys);
        let removed = group.remove(HolderId(worker), keys[124], Depth(125), 125);
        spent += clock.ns() - start;
        assert_eq!(removed.blocks, 125, "the stored blocks must be removed");
        changes += 250;
        number += 1;
    }
    json!({
        "groups": GROUPS,
        "workers": GROUPS as u64 * u64::from(WORKERS),
        "match_128k_p50_ns": times[times.len() / 2],
        "match_128k_p99_ns": times[times.len() * 99 / 100],
        "apply_cpu_ns_per_change": spent as f64 / changes as f64,
    })
}

/// The activity of a third thread while two threads read.
#[derive(Clone, Copy)]
enum ThirdThread {
    /// The thread sleeps.
    Sleeps,
    /// The thread writes to another copy: the readers compete for the CPU, but not for the lock.
    WritesOther,
    /// The thread writes to the index that is being read.
    Writes,
}

/// Reads per second of two threads, for each activity of the third thread; medians over the rounds.
fn readers(residency: Residency, long: &[BlockKey]) -> [f64; 3] {
    let (other, shared) = (RwLock::new(residency.clone()), RwLock::new(residency));
    let mut written = 1u64 << 32;
    let mut results = [const { Vec::new() }; 3];
    for _ in 0..ROUNDS {
        for (activity, results) in [ThirdThread::Sleeps, ThirdThread::WritesOther, ThirdThread::Writes]
            .into_iter()
            .zip(&mut results)
        {
            let changed = match activity {
                ThirdThread::Sleeps => None,
                ThirdThread::WritesOther => Some(&other),
                ThirdThread::Writes => Some(&shared),
            };
            results.push(reads_per_s(&shared, changed, long, &mut written));
        }
    }
    results.map(|mut rounds| {
        rounds.sort_unstable_by(f64::total_cmp);
        rounds[rounds.len() / 2]
    })
}

/// Reads per second of two threads, while a third thread stores chains in `changed`.
fn reads_per_s(
    shared: &RwLock<Residency>,
    changed: Option<&RwLock<Residency>>,
    long: &[BlockKey],
    written: &mut u64,
) -> f64 {
    let (stop, reads) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut out = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    shared
                        .read()
                        .expect("no thread panics")
                        .match_prefix(&long[..500], &mut out);
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let start = Instant::now();
        while start.elapsed() < READ_TIME {
            if let Some(changed) = changed {
                // 2,500 block changes every 5 ms: 500,000 per second.
                let keys: Vec<Vec<BlockKey>> = (0..20).map(|i| chain(*written + i, 125)).collect();
                let mut residency = changed.write().expect("no thread panics");
                keys.iter()
                    .for_each(|keys| store(&mut residency, (*written % 1_000) as u32, keys));
                drop(residency);
                *written += 20;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        stop.store(true, Ordering::Relaxed);
    });
    reads.load(Ordering::Relaxed) as f64 / READ_TIME.as_secs_f64()
}
