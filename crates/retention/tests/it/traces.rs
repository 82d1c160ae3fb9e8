//! Exact replays of public traces, in the directory that `CAIRN_DATA` names.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::time::Duration;

use cairn_testkit::fixture;
use flate2::read::GzDecoder;
use serde::Deserialize;

use crate::replay::{self, Request};

#[derive(Deserialize)]
struct Row {
    timestamp: u64,
    input_length: u64,
    hash_ids: Vec<u64>,
}

/// The requests of a trace. A timestamp that several requests share is the start of an interval, over which the
/// requests are spread.
fn read(path: &Path) -> Vec<Request> {
    let file = File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let rows: Vec<Row> = BufReader::new(GzDecoder::new(file))
        .lines()
        .map(|line| serde_json::from_str(&line.unwrap()).unwrap())
        .collect();
    let mut requests = Vec::with_capacity(rows.len());
    let mut groups = rows.chunk_by(|a, b| a.timestamp == b.timestamp).peekable();
    while let Some(group) = groups.next() {
        let next = groups.peek().map_or(u64::MAX, |next| next[0].timestamp);
        let interval = (next - group[0].timestamp).min(3_000);
        for (i, row) in group.iter().enumerate() {
            requests.push(Request {
                at: Duration::from_millis(row.timestamp + interval * i as u64 / group.len() as u64),
                tokens: row.input_length,
                blocks: row.hash_ids.clone(),
            });
        }
    }
    requests
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn keeps_more_of_mooncake_conversation_than_lru_needs_data() {
    let directory = fixture("CAIRN_DATA");
    let requests = read(&directory.join("mooncake_conversation.jsonl.gz"));
    let capacity = 3_000_000 / 512;
    let lru = replay::lru(&requests, 512, capacity);
    let optimum = replay::optimum(&requests, 512, capacity);
    let found = replay::retention(&requests, 512, capacity);
    let percent = [lru, found, optimum].map(|result| (result.all.percent(), result.second_half.percent()));
    println!("LRU, retention, optimum: {percent:.2?} (all, second half)");
    let [(lru_all, lru), (found_all, found), (optimum_all, optimum)] = percent;
    assert!((lru_all - 13.87).abs() < 0.01 && (optimum_all - 36.01).abs() < 0.01);
    assert!(found_all > 17.2, "{found_all}");
    // The forecast starts empty, so the second half uses only what was learned in the first.
    assert!(
        (found - lru) / (optimum - lru) > 0.26,
        "{found} between {lru} and {optimum}"
    );
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn is_never_much_worse_than_lru_needs_data() {
    let directory = fixture("CAIRN_DATA");
    for (name, block_tokens) in [
        ("claudecode_10min_b64", 64),
        ("claudecode_60min_b512", 512),
        ("lmcache_magagent_b16", 16),
        ("lmcache_miniswe_b16", 16),
        ("lmcache_taubench_b16", 16),
        ("mooncake_arxiv_1000", 512),
        ("mooncake_conversation", 512),
        ("mooncake_conversation_10min", 512),
        ("mooncake_synthetic", 512),
        ("sharegpt_multiturn_60min_b16", 16),
        ("taubench_airline_b16", 16),
    ] {
        let requests = read(&directory.join(format!("{name}.jsonl.gz")));
        let mut blocks: Vec<u64> = requests.iter().flat_map(|request| request.blocks.clone()).collect();
        blocks.sort_unstable();
        blocks.dedup();
        // From a thirtieth of all blocks to a third, but more than a single prompt.
        for capacity in [30, 10, 3]
            .map(|part| blocks.len() / part)
            .into_iter()
            .filter(|capacity| *capacity > 50)
        {
            let [lru, found, directory, optimum] = [replay::lru, replay::retention, replay::directory, replay::optimum]
                .map(|replay| replay(&requests, block_tokens, capacity).all.percent());
            println!(
                "{name}, {capacity} blocks: LRU {lru:.1} %, retention {found:.1} %, directory {directory:.1} %, optimum {optimum:.1} %"
            );
            assert!(
                found.min(directory) > lru - 1.0,
                "{name}, {capacity} blocks: LRU {lru}, retention {found}, directory {directory}"
            );
            assert!(found <= optimum, "{name}, {capacity} blocks: better than the optimum");
        }
    }
}
