use proptest::prelude::*;

use super::*;
use crate::SpeculativePrefix;
use cairn_index::WorkerId;

const LIMITS: OverlayLimits = OverlayLimits {
    entries: 64,
    keys: 4_096,
};

fn ms(ms: u64) -> Micros {
    Micros::from_ms(ms)
}

/// Keys of `len` blocks. The first `shared` keys depend only on `family`, the others also on `own`.
fn chain(family: u64, own: u64, shared: usize, len: usize) -> Vec<BlockKey> {
    (0..len)
        .map(|at| {
            BlockKey(crate::seeded_random::hash_pair(
                if at < shared { family } else { own << 32 | family },
                at as u64,
            ))
        })
        .collect()
}

fn speculative_blocks(overlay: &mut Overlay, keys: &[BlockKey], slot: Slot, committed: u32) -> u32 {
    let mut speculative = SpeculativeBlocks::default();
    overlay.look_up(keys, |s| if s == slot { committed } else { 0 }, &mut speculative);
    speculative.blocks(slot)
}

#[test]
fn shared_prefix_is_rounded_down_to_the_stride() {
    let mut overlay = Overlay::new(LIMITS);
    overlay.insert(Slot(3), &chain(1, 1, 100, 120), 0, ms(1_000)).unwrap();
    assert_eq!(
        speculative_blocks(&mut overlay, &chain(1, 1, 100, 120), Slot(3), 0),
        120
    );
    assert_eq!(speculative_blocks(&mut overlay, &chain(1, 2, 100, 120), Slot(3), 0), 96);
    assert_eq!(speculative_blocks(&mut overlay, &chain(1, 2, 100, 120), Slot(2), 0), 0);
    assert_eq!(speculative_blocks(&mut overlay, &chain(2, 2, 100, 120), Slot(3), 0), 0);
}

#[test]
fn entry_is_ignored_if_blocks_before_it_were_evicted() {
    let mut overlay = Overlay::new(LIMITS);
    let keys = chain(1, 1, 200, 200);
    overlay.insert(Slot(0), &keys, 100, ms(1_000)).unwrap();
    assert_eq!(speculative_blocks(&mut overlay, &keys, Slot(0), 100), 200);
    assert_eq!(
        speculative_blocks(&mut overlay, &keys, Slot(0), 40),
        0,
        "the blocks before it were evicted"
    );
}

#[test]
fn failure_removal_confirmation_and_expiry_remove_entries() {
    let mut overlay = Overlay::new(LIMITS);
    let keys = chain(1, 1, 64, 64);
    let id = overlay.insert(Slot(0), &keys, 0, ms(1_000)).unwrap();
    overlay.withdraw(id);
    overlay.withdraw(id);
    assert_eq!(speculative_blocks(&mut overlay, &keys, Slot(0), 0), 0);
    assert!(overlay.entries.is_empty());

    overlay.insert(Slot(0), &keys, 0, ms(1_000)).unwrap();
    overlay.withdraw_worker(Slot(0));
    assert_eq!(speculative_blocks(&mut overlay, &keys, Slot(0), 0), 0);

    overlay.insert(Slot(0), &keys, 0, ms(1_000)).unwrap();
    assert_eq!(
        speculative_blocks(&mut overlay, &keys, Slot(0), 64),
        0,
        "all blocks are cached"
    );
    assert!(overlay.entries.is_empty());

    let id = overlay.insert(Slot(0), &keys, 0, ms(1_000)).unwrap();
    overlay.set_expiry(id, ms(2_000));
    overlay.expire(ms(1_999));
    assert_eq!(speculative_blocks(&mut overlay, &keys, Slot(0), 0), 64);
    overlay.expire(ms(2_000));
    assert_eq!(speculative_blocks(&mut overlay, &keys, Slot(0), 0), 0);
    assert!(overlay.by_key.is_empty() && overlay.keys == 0 && overlay.by_expiry.is_empty());
}

#[test]
fn full_overlay_removes_the_entry_that_expires_first() {
    let mut overlay = Overlay::new(LIMITS);
    for i in 0..1_000u64 {
        overlay.insert(Slot(0), &chain(i, i, 800, 800), 0, ms(1_000 + i));
        assert!(overlay.by_expiry.len() <= 64 && overlay.keys <= 4_096);
    }
    assert_eq!(
        speculative_blocks(&mut overlay, &chain(999, 999, 800, 800), Slot(0), 0),
        800
    );
    assert_eq!(speculative_blocks(&mut overlay, &chain(0, 0, 800, 800), Slot(0), 0), 0);
    assert!(overlay.entries.len() <= 64);
}

fn announced(worker: u32, keys: &[BlockKey], first: u32) -> SpeculativePrefix {
    let keys = keys
        .iter()
        .copied()
        .skip(((first + 1) * STRIDE - 1) as usize)
        .step_by(STRIDE as usize)
        .collect();
    SpeculativePrefix {
        worker: WorkerId(worker),
        keys,
        stride: STRIDE,
        first,
        ttl: ms(500),
        ready: false,
    }
}

#[test]
fn frame_replaces_all_entries_of_its_router() {
    let mut overlay = Overlay::new(LIMITS);
    let name = RouterName("r2".to_owned());
    let a = chain(1, 1, 80, 80);
    let b = chain(2, 2, 80, 80);
    let first = announced(0, &a, 0);
    overlay.replace_router(ms(0), &name, [(Slot(0), &first)].into_iter());
    let ids = Vec::from_iter(overlay.entries.keys());
    overlay.replace_router(ms(50), &name, [(Slot(0), &first)].into_iter());
    assert_eq!(
        Vec::from_iter(overlay.entries.keys()),
        ids,
        "a repeated entry isn't added again"
    );
    overlay.expire(ms(540));
    assert_eq!(
        speculative_blocks(&mut overlay, &a, Slot(0), 0),
        80,
        "the new frame extended its lifetime"
    );
    let second = announced(1, &b, 0);
    overlay.replace_router(ms(100), &name, [(Slot(1), &second)].into_iter());
    assert_eq!(speculative_blocks(&mut overlay, &a, Slot(0), 0), 0);
    assert_eq!(speculative_blocks(&mut overlay, &b, Slot(1), 0), 80);
    overlay.replace_router(ms(100), &name, [].into_iter());
    assert!(overlay.by_expiry.is_empty() && overlay.by_router.is_empty());
}

#[test]
fn blocks_reserved_by_two_routers_count_as_duplicates() {
    let mut overlay = Overlay::new(LIMITS);
    let name = RouterName("r2".to_owned());
    let mine = chain(1, 1, 80, 88);
    let other = chain(1, 2, 80, 88);
    let own = overlay.insert(Slot(0), &mine, 0, ms(1_000)).unwrap();
    assert_eq!(overlay.duplicate_blocks(Slot(0)), 0);
    let theirs = announced(0, &other, 0);
    overlay.replace_router(ms(0), &name, [(Slot(0), &theirs)].into_iter());
    assert_eq!(overlay.duplicate_blocks(Slot(0)), 80);
    overlay.set_ready(own, ms(2_000));
    assert_eq!(
        overlay.duplicate_blocks(Slot(0)),
        80,
        "the other router still has a reservation for blocks that exist"
    );
    let done = SpeculativePrefix {
        ready: true,
        ..announced(0, &other, 0)
    };
    overlay.replace_router(ms(0), &name, [(Slot(0), &done)].into_iter());
    assert_eq!(
        overlay.duplicate_blocks(Slot(0)),
        0,
        "no reservation waits for the blocks"
    );
    overlay.withdraw(own);
    overlay.replace_router(ms(0), &name, [].into_iter());
    assert_eq!(overlay.duplicate_blocks(Slot(0)), 0);
    let elsewhere = announced(1, &mine, 0);
    overlay.insert(Slot(0), &mine, 0, ms(1_000)).unwrap();
    overlay.replace_router(ms(0), &name, [(Slot(1), &elsewhere)].into_iter());
    assert_eq!(
        (overlay.duplicate_blocks(Slot(0)), overlay.duplicate_blocks(Slot(1))),
        (0, 0)
    );
}

#[test]
fn invalid_prefixes_are_rejected_or_limited() {
    let mut overlay = Overlay::new(LIMITS);
    let name = RouterName("r2".to_owned());
    let keys = chain(1, 1, 8_000, 100_000);
    let odd = SpeculativePrefix {
        stride: 3,
        ..announced(0, &keys, 0)
    };
    let none = SpeculativePrefix {
        keys: Vec::new(),
        ..announced(0, &keys, 0)
    };
    let far = SpeculativePrefix {
        first: u32::MAX,
        ttl: Micros(u64::MAX),
        ..announced(0, &keys[..800], 0)
    };
    overlay.replace_router(
        ms(0),
        &name,
        [(Slot(0), &odd), (Slot(0), &none), (Slot(0), &far)].into_iter(),
    );
    // The depth of a key comes from the request, so a wrong `first` has no effect.
    assert_eq!(speculative_blocks(&mut overlay, &keys, Slot(0), 0), 800);
    overlay.expire(MAX_TTL);
    assert!(overlay.by_expiry.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    /// Lookups equal a scan of all entries, and an overlay without entries holds no data.
    #[test]
    fn lookup_equals_a_scan_of_all_entries(
        steps in prop::collection::vec((0..4u8, 0..3u32, 0..3u64, 0..4u64, 8..90usize, 0..40u32, 0..2_000u64), 1..60)
    ) {
        let mut overlay = Overlay::new(OverlayLimits { entries: 10_000, keys: 1_000_000 });
        let mut entries: Vec<(OverlayId, Slot, Vec<BlockKey>, u32, u64)> = Vec::new();
        let mut now = 0;
        for (what, slot, family, own, len, have, time) in steps {
            let keys = chain(family, own, 40, len);
            match what {
                0 | 1 => {
                    let have = have / STRIDE * STRIDE;
                    if let Some(id) = overlay.insert(Slot(slot), &keys, have, ms(now + time)) {
                        entries.push((id, Slot(slot), keys.clone(), have, now + time));
                    }
                }
                2 if !entries.is_empty() => {
                    let (id, ..) = entries.swap_remove(len % entries.len());
                    overlay.withdraw(id);
                }
                _ => {
                    now += time / 4;
                    overlay.expire(ms(now));
                    entries.retain(|p| p.4 > now);
                }
            }
            let request = chain(family, own ^ 1, 40, 90);
            let mut speculative = SpeculativeBlocks::default();
            overlay.look_up(&request, |_| 0, &mut speculative);
            for slot in 0..3 {
                let mut covered = 0;
                let ends = |p: &Vec<BlockKey>, depth: usize| p.len() >= depth && p[depth - 1] == request[depth - 1];
                for depth in (STRIDE..=90).step_by(STRIDE as usize) {
                    let some = entries.iter().any(|(_, s, keys, have, _)| {
                        *s == Slot(slot) && *have < depth && ends(keys, depth as usize)
                    });
                    if some && covered + STRIDE >= depth {
                        covered = depth;
                    }
                }
                prop_assert_eq!(speculative.blocks(Slot(slot)), covered);
            }
        }
        for (id, ..) in entries {
            overlay.withdraw(id);
        }
        prop_assert!(overlay.by_key.is_empty() && overlay.keys == 0 && overlay.by_expiry.is_empty());
        prop_assert!(overlay.duplicates.iter().all(|n| *n == 0));
    }
}
