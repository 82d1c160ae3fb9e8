//! What a directory keeps.

use std::collections::HashMap;

use cairn_retention::FileRetention;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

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
                retention.used(&keys.collect::<Vec<u64>>());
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
