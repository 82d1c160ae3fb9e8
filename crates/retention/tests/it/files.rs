//! What a directory keeps.

use std::collections::HashMap;

use cairn_retention::FileRetention;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// A prompt is sent, and its files appear in this order. Returns the deleted chunks.
fn write(retention: &mut FileRetention, prompt: &[u64], files: &[u64]) -> Vec<u64> {
    retention.used(prompt);
    let written = files.iter().flat_map(|key| {
        retention.set_bytes(*key, 1);
        retention.sweep()
    });
    written.collect()
}

#[test]
fn chain_is_deleted_from_its_end() {
    let mut retention = FileRetention::new(10);
    write(&mut retention, &[1, 2], &[1, 2]);
    write(&mut retention, &[1, 2, 3, 4], &[4, 3]);
    assert_eq!(retention.by_use(), [4, 3, 2, 1]);
    let mut deleted = Vec::new();
    for key in 100..1_000 {
        deleted.extend(write(&mut retention, &[key], &[key]));
    }
    deleted.retain(|key| *key < 100);
    assert!([4, 3, 2, 1].starts_with(&deleted) && !deleted.is_empty(), "{deleted:?}");
}

#[test]
fn prefix_that_only_gpus_serve_outlives_newer_files() {
    let mut retention = FileRetention::new(20);
    write(&mut retention, &[1, 2], &[1, 2]);
    for key in 100..1_000 {
        let deleted = write(&mut retention, &[1, 2, key], &[key]);
        // The newest chunks are still in the engines' caches, which wouldn't write them again.
        assert!(deleted.iter().all(|old| (100..key - 7).contains(old)), "{deleted:?}");
    }
    assert_eq!(retention.bytes(), 20);
}

#[test]
fn prompt_that_needs_its_end_stays_or_goes_as_a_whole() {
    for seed in 0..10 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut retention = FileRetention::new(500);
        // The turns of conversations, after a prefix that all share.
        let mut conversations: Vec<Vec<Vec<u64>>> = Vec::new();
        let mut next = 10;
        for _ in 0..400 {
            if conversations.is_empty() || random.random_bool(0.5) {
                conversations.push(Vec::new());
            }
            let count = conversations.len();
            let turns = &mut conversations[count - 1 - random.random_range(0..count.min(8))];
            let length = random.random_range(2..30);
            turns.push(Vec::from_iter(next..next + length));
            next += length;
            let prompt = [vec![1, 2], turns.concat()].concat();
            retention.used(&prompt);
            retention.join(&prompt);
            prompt.iter().for_each(|key| retention.set_bytes(*key, 1));
            retention.sweep();
            for turn in conversations.iter().flatten() {
                let has_end = retention.has_files(turn[turn.len() - 1]);
                assert!(
                    has_end || !turn.iter().any(|key| retention.has_files(*key)),
                    "seed {seed}"
                );
            }
            assert!(retention.has_files(1) && retention.has_files(2), "seed {seed}");
        }
        assert!(retention.bytes() > 400, "seed {seed}");
    }
}

#[test]
fn random_changes_keep_the_limit_and_the_count() {
    for seed in 0..30 {
        let mut random = SmallRng::seed_from_u64(seed);
        let limit = random.random_range(1..400);
        let mut retention = FileRetention::new(limit);
        let mut files = HashMap::new();
        for _ in 0..2_000 {
            let key = random.random_range(0..200);
            if random.random_bool(0.3) {
                let keys = (0..random.random_range(0..9)).map(|step| key + step / 2);
                let keys = Vec::from_iter(keys);
                retention.used(&keys);
                if seed % 2 == 0 {
                    retention.join(&keys);
                }
            } else {
                let bytes = random.random_range(0..12);
                files.insert(key, bytes);
                retention.set_bytes(key, bytes);
            }
            for key in retention.sweep() {
                assert!(files.remove(&key) > Some(0), "seed {seed}");
            }
            assert_eq!(retention.bytes(), files.values().sum::<u64>(), "seed {seed}");
            assert!(retention.bytes() <= limit, "seed {seed}");
        }
    }
}
