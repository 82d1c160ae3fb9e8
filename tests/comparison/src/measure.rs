//! Two passes over an event log: one measures ingest speed and memory, the other query speed and correctness.

use std::time::Instant;

use serde_json::{Value, json};

use crate::allocator::{live, resident};
use crate::clock::{CpuClock, make_cold, make_warm, wall_overhead_ns};
use crate::index_under_test::IndexUnderTest;
use crate::log::{Event, Log, checksum};

/// Events that are ingested between two readings of the CPU clock.
const BATCH_EVENTS: usize = 1_024;
/// Consecutive queries over which the CPU time of one query is averaged.
const CPU_QUERIES: usize = 1_000;

/// Ingests the whole log; measures CPU time per block change and memory.
pub fn ingest<C: IndexUnderTest>(log: &Log) -> Value {
    trim();
    let (live_before, resident_before) = (live(), resident());
    let mut index = C::new(log);
    let mut spent = 0;
    for events in log.events.chunks(BATCH_EVENTS) {
        let mut batch = index.prepare(log, events);
        let clock = index.clock();
        let start = clock.ns();
        index.ingest(&mut batch);
        spent += clock.ns() - start;
    }
    let bytes = live() - live_before + index.mapped_bytes() as i64;
    trim();
    let rss = resident() - resident_before;
    json!({
        "ingest_cpu_ns_per_block": spent as f64 / log.changes as f64,
        "bytes_per_membership": bytes as f64 / log.memberships as f64,
        "rss_bytes": rss.max(0),
        "refused": index.refused(),
    })
}

/// Returns freed memory to the system, so that resident memory is what the index needs.
pub fn trim() {
    // SAFETY: releases only memory that is free already.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Both passes in one, for indexes that aren't close to the best: ingest is timed between the queries.
pub fn ingest_and_queries<C: IndexUnderTest>(log: &Log) -> Value {
    replay::<C>(log, true)
}

/// Replays the log and checks every query result. Queries of the second half, when the caches are full, are timed.
pub fn queries<C: IndexUnderTest>(log: &Log) -> Value {
    replay::<C>(log, false)
}

fn replay<C: IndexUnderTest>(log: &Log, with_ingest: bool) -> Value {
    let overhead = wall_overhead_ns();
    trim();
    let (live_before, resident_before) = (live(), resident());
    let mut spent = 0;
    let mut index = C::new(log);
    let (mut warm, mut cold) = (Vec::new(), Vec::new());
    let (mut wrong, mut matches, mut best_sum, mut pending) = (0u64, 0u64, 0u64, 0);
    let mut result = Vec::new();
    for (at, event) in log.events.iter().enumerate() {
        let Event::Match { blocks, expected, best } = event else {
            continue;
        };
        if pending < at {
            let mut batch = index.prepare(log, &log.events[pending..at]);
            let clock = index.clock();
            let start = clock.ns();
            index.ingest(&mut batch);
            spent += clock.ns() - start;
        }
        pending = at + 1;
        let mut query = index.query(log, log.span(*blocks));
        let timed = at > log.events.len() / 2;
        let is_cold = timed && matches % 2 == 1 && make_cold(&query);
        if !is_cold {
            make_warm(&query);
        }
        let start = Instant::now();
        index.find(&mut query);
        let elapsed = (start.elapsed().as_nanos() as u64).saturating_sub(overhead);
        if timed {
            if is_cold { &mut cold } else { &mut warm }.push(elapsed);
        }
        result.clear();
        index.result(&mut result);
        wrong += u64::from(checksum(result.iter().copied()) != *expected);
        best_sum += u64::from(*best);
        matches += 1;
    }
    let bytes = live() - live_before + index.mapped_bytes() as i64;
    trim();
    let rss = resident() - resident_before;
    let mut metrics = json!({
        "match_p50_ns": quantile(&mut warm, 0.5),
        "match_p99_ns": quantile(&mut warm, 0.99),
        "match_cold_p50_ns": quantile(&mut cold, 0.5),
        "match_cold_p99_ns": quantile(&mut cold, 0.99),
        "match_cpu_ns": query_cpu_ns(&mut index, log),
        "overlap_blocks_mean": best_sum as f64 / matches.max(1) as f64,
        "wrong": wrong,
        "matches": matches,
    });
    if with_ingest {
        metrics["ingest_cpu_ns_per_block"] = json!(spent as f64 / log.changes as f64);
        metrics["bytes_per_membership"] = json!(bytes as f64 / log.memberships as f64);
        metrics["rss_bytes"] = json!(rss.max(0));
        metrics["refused"] = json!(index.refused());
    }
    metrics
}

/// CPU time per query, over the last queries of the log.
fn query_cpu_ns<C: IndexUnderTest>(index: &mut C, log: &Log) -> f64 {
    let last = log.events.iter().rev().filter_map(|event| match event {
        Event::Match { blocks, .. } => Some(*blocks),
        Event::Store { .. } | Event::Remove { .. } => None,
    });
    let mut queries: Vec<Vec<C::Key>> = last
        .take(CPU_QUERIES)
        .map(|span| index.query(log, log.span(span)))
        .collect();
    let clock = CpuClock::this_thread();
    let start = clock.ns();
    for query in &mut queries {
        index.find(query);
    }
    (clock.ns() - start) as f64 / queries.len().max(1) as f64
}

fn quantile(times: &mut [u64], q: f64) -> Option<u64> {
    times.sort_unstable();
    let last = times.len().checked_sub(1)?;
    Some(times[(last as f64 * q) as usize])
}

/// CPU time to compute a block's identity from the tokens: Cairn's block key, and the content hash of the other
/// indexes.
pub fn derivation(log: &Log) -> Value {
    use cairn_blocks::next_key;
    let prompt: Vec<[u32; crate::log::BLOCK_TOKENS]> = log
        .blocks
        .word
        .iter()
        .take(4_096)
        .map(|word| crate::log::tokens(*word))
        .collect();
    let clock = CpuClock::this_thread();
    let per_block = |run: &mut dyn FnMut()| {
        let times = (0..15).map(|_| {
            let start = clock.ns();
            run();
            clock.ns() - start
        });
        times.min().unwrap_or(0) as f64 / prompt.len().max(1) as f64
    };
    let keys = per_block(&mut || {
        let last = prompt
            .iter()
            .fold(crate::log::root(), |parent, tokens| next_key(parent, tokens, &[]));
        std::hint::black_box(last);
    });
    let contents = per_block(&mut || {
        let sum = prompt
            .iter()
            .fold(0, |sum, tokens| sum ^ kv_index::compute_content_hash(tokens).0);
        std::hint::black_box(sum);
    });
    json!({ "cairn_key_ns_per_block": keys, "content_hash_ns_per_block": contents })
}
