//! Contradictory keys and manipulated snapshots must neither cause panics nor leak blocks.

use crate::support::*;
use cairn_blocks::{BlockKey, Depth};
use cairn_index::codec::{DecodeError, decode_snapshot};
use cairn_index::{HolderId, IndexState, Residency};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const HOLDERS: u32 = 3;

fn random_keys(rng: &mut SmallRng, universe: u64, most: usize) -> Vec<BlockKey> {
    (0..rng.random_range(0..most))
        .map(|_| BlockKey(rng.random_range(0..universe)))
        .collect()
}

#[test]
fn contradictory_keys_neither_panic_nor_leak_blocks() {
    for seed in 0..400 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let universe = [3, 12, 60, 400][seed as usize % 4];
        let mut residency = Residency::new();
        (0..HOLDERS).for_each(|h| residency.add_holder(HolderId(h)));
        let mut out = Vec::new();
        for _ in 0..500 {
            let holder = HolderId(rng.random_range(0..HOLDERS + 1));
            let key = BlockKey(rng.random_range(0..universe));
            let depth = Depth(rng.random_range(0..40));
            match rng.random_range(0..12) {
                0..=4 => {
                    let keys = random_keys(&mut rng, universe, 50);
                    let skip = rng.random_range(0..4);
                    residency.store_beside(holder, &[HolderId(1)], key, depth, skip, &keys);
                }
                5 => {
                    let keys = random_keys(&mut rng, universe, 50);
                    residency.store(holder, BlockKey(7), Depth(0), 0, &keys);
                }
                6..=9 => {
                    residency.remove(holder, key, depth, rng.random_range(0..30));
                }
                10 if rng.random_bool(0.1) => residency.clear(holder),
                _ => {
                    let keys = random_keys(&mut rng, universe, 60);
                    residency.match_prefix(&keys, &mut out);
                    assert!(out.iter().all(|&depth| depth as usize <= keys.len()));
                    assert!(residency.match_from(holder, &keys, depth).0 as usize <= keys.len().max(depth.0 as usize));
                }
            }
        }
        (0..HOLDERS).for_each(|h| residency.remove_holder(HolderId(h)));
        assert_eq!(
            (residency.known_blocks(), residency.segment_count(), residency.weight()),
            (0, 0, 0),
            "seed {seed}"
        );
    }
}

#[test]
fn replicas_agree_on_contradictory_keys() {
    for seed in 0..200 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut state = IndexState::new();
        let of = register(&mut state, spec(1));
        let mut seq = 0;
        let mut step = |state: &mut IndexState, copies: &mut Vec<IndexState>| {
            seq += 1;
            let holder = of.holders[rng.random_range(0..2)];
            let anchor_depth = Depth(if rng.random_bool(0.5) {
                0
            } else {
                rng.random_range(0..9)
            });
            let (anchor, keys) = (BlockKey(rng.random_range(0..9)), random_keys(&mut rng, 30, 20));
            let key = BlockKey(rng.random_range(0..30));
            let depth = Depth(rng.random_range(0..20));
            let ops = vec![
                ops::store(holder, anchor, anchor_depth, rng.random_range(0..3), keys),
                ops::remove(holder, key, depth, rng.random_range(0..9)),
            ];
            let outcome = push(state, &of, seq, ops.clone());
            for copy in copies {
                assert_eq!(push(copy, &of, seq, ops.clone()), outcome);
                assert_eq!(copy.digest(), state.digest());
            }
        };
        (0..100).for_each(|_| step(&mut state, &mut Vec::new()));
        let mut copies = vec![state.clone(), decode_snapshot(&snapshot(&state)[..]).unwrap()];
        (0..100).for_each(|_| step(&mut state, &mut copies));
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn manipulated_snapshot_is_rejected_or_consistent() {
    let mut state = IndexState::new();
    for n in 0..3 {
        let of = register(&mut state, spec(n));
        let ops = vec![
            store(of.holders[0], &keys(0..40)),
            store(of.holders[1], &keys(0..70)),
            ops::remove(of.holders[1], keys(30..31)[0], Depth(31), 5),
            ops::remove(of.holders[1], keys(9..10)[0], Depth(10), 3),
            ops::store(
                of.holders[0],
                keys(19..20)[0],
                Depth(20),
                3,
                keys(u64::from(n) * 100 + 500..u64::from(n) * 100 + 530),
            ),
        ];
        push(&mut state, &of, 1, ops);
    }
    let bytes = snapshot(&state);
    let body = bytes.len() - 8;
    let mut rng = SmallRng::seed_from_u64(1);
    let mut accepted = 0;
    for _ in 0..30_000 {
        let mut damaged = bytes.clone();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(0..body);
            damaged[at] = match rng.random_range(0..3) {
                0 => rng.random(),
                1 => damaged[at] ^ (1 << rng.random_range(0..8)),
                // Names something twice.
                _ => damaged[at.saturating_sub(1)],
            };
        }
        let mut decoded = decode_snapshot(&damaged[..]);
        if let Err(DecodeError::Digest { found, .. }) = decoded {
            damaged[body - 8..body].copy_from_slice(&found.to_le_bytes());
            decoded = decode_snapshot(&damaged[..]);
        }
        if let Err(DecodeError::Checksum { found, .. }) = decoded {
            damaged[body..].copy_from_slice(&found.to_le_bytes());
            decoded = decode_snapshot(&damaged[..]);
        }
        if let Ok(mut read) = decoded {
            let sources: Vec<_> = read
                .registry()
                .sources
                .iter()
                .map(|(&id, s)| (id, s.incarnation))
                .collect();
            for (source, incarnation) in sources {
                let at = cairn_index::LogIndex(read.applied().0.wrapping_add(1));
                read.apply(at, &cairn_index::Command::RemoveSource { source, incarnation });
            }
            assert_eq!((read.residency().known_blocks(), read.residency().weight()), (0, 0));
            accepted += 1;
        }
    }
    assert!(accepted > 100, "{accepted}");
}
