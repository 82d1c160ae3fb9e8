//! After any sequence of calls, sizes are right, the capacity holds, and leased keys are still there.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use cairn_retention::Retention;
use cairn_testkit::instructions;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Random calls. Returns all evicted keys in order.
fn run(seed: u64, calls: usize) -> Vec<u64> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut capacity = random.random_range(1_000..100_000);
    let mut retention = Retention::new(capacity);
    let mut stored: HashMap<u64, u64> = HashMap::new();
    let leased = RefCell::new(HashSet::new());
    let (mut now, mut all_evicted) = (Duration::ZERO, Vec::new());
    let keys = random.random_range(10..3_000);
    for _ in 0..calls {
        if random.random_bool(0.2) {
            now += Duration::from_millis(random.random_range(0..2_000));
        }
        // Low keys are used more often.
        let most = random.random_range(0..keys);
        let key = random.random_range(0..=most);
        match random.random_range(0..100) {
            0..50 if stored.contains_key(&key) => retention.hit(key, now),
            0..50 => retention.miss(key, now),
            50..90 => {
                let bytes = random.random_range(0..2_000);
                let mut evicted = Vec::new();
                stored.insert(key, bytes);
                retention.insert(key, bytes, now, &|key| leased.borrow().contains(&key), &mut evicted);
                for key in &evicted {
                    assert!(!leased.borrow().contains(key), "seed {seed}: evicted a leased key");
                    assert!(stored.remove(key).is_some(), "seed {seed}: evicted a key twice");
                    // A store also reports the keys that were just evicted. The repeated removal must have no effect.
                    retention.remove(*key);
                }
                all_evicted.append(&mut evicted);
                let unleased = stored.keys().any(|key| !leased.borrow().contains(key));
                assert!(
                    retention.bytes() <= capacity || !unleased,
                    "seed {seed}: over its capacity"
                );
            }
            90..95 => {
                retention.remove(key);
                stored.remove(&key);
                leased.borrow_mut().remove(&key);
            }
            95..98 if stored.contains_key(&key) => drop(leased.borrow_mut().insert(key)),
            98 => leased.borrow_mut().clear(),
            99 if random.random_bool(0.05) => {
                capacity = random.random_range(0..100_000);
                retention.set_capacity(capacity);
            }
            _ => {}
        }
        assert_eq!(retention.bytes(), stored.values().sum::<u64>(), "seed {seed}");
    }
    all_evicted
}

#[test]
fn capacity_and_leases_hold_after_any_calls() {
    for seed in 0..60 {
        run(seed, 3_000);
    }
}

#[test]
fn equal_calls_evict_equal_keys() {
    let evicted = run(7, 20_000);
    assert!(evicted.len() > 1_000);
    assert_eq!(evicted, run(7, 20_000));
}

/// Inserts twice as many keys as fit.
fn overfill(capacity: u64) {
    let mut retention = Retention::new(capacity << 20);
    let mut evicted = Vec::new();
    for i in 0..2 * capacity {
        let now = Duration::from_micros(i * 100);
        let key = i.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        retention.miss(key, now);
        retention.insert(key, 1 << 20, now, &|_| false, &mut evicted);
    }
    assert_eq!((retention.bytes(), evicted.len() as u64), (capacity << 20, capacity));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn million_keys_fit() {
    overfill(1_000_000);
}

#[test]
#[ignore = "needs valgrind"]
fn keys_take_constant_time_each_needs_valgrind() {
    instructions::assert_linear(2_000, |keys| keys as u64, overfill);
}
