//! Small streams of requests with one property each.

use std::time::Duration;

use cairn_retention::Retention;

use crate::replay::{Request, Store, lru, retention};

fn request(second: u64, blocks: impl IntoIterator<Item = u64>) -> Request {
    let blocks: Vec<u64> = blocks.into_iter().collect();
    Request {
        at: Duration::from_secs(second),
        tokens: blocks.len() as u64,
        blocks,
    }
}

/// A prompt of ten blocks that no other has.
fn unique(second: u64) -> Request {
    request(second, (0..10).map(|i| (1 << 40) + second * 100 + i))
}

#[test]
fn plain_values_are_evicted_in_the_order_of_their_use() {
    let mut retention = Retention::new(30);
    let mut evicted = Vec::new();
    for key in 1..=3 {
        retention.insert(key, 10, Duration::ZERO, &|_| false, &mut evicted);
    }
    assert!(evicted.is_empty());
    retention.hit(1, Duration::from_secs(1));
    retention.insert(4, 15, Duration::from_secs(1), &|_| false, &mut evicted);
    assert_eq!(evicted, [2, 3]);
}

#[test]
fn value_larger_than_the_capacity_evicts_nothing_else() {
    let mut retention = Retention::new(30);
    let mut evicted = Vec::new();
    retention.insert(1, 10, Duration::ZERO, &|_| false, &mut evicted);
    retention.insert(2, 31, Duration::ZERO, &|_| false, &mut evicted);
    assert_eq!((evicted, retention.bytes()), (vec![2], 10));
}

#[test]
fn end_of_a_prompt_is_evicted_before_its_beginning() {
    let mut store = Store::new(100);
    store.serve(Duration::from_secs(1), &(0..60).collect::<Vec<_>>());
    store.serve(Duration::from_secs(2), &(100..160).collect::<Vec<_>>());
    // Twenty blocks had to go.
    assert_eq!(store.serve(Duration::from_secs(3), &(0..60).collect::<Vec<_>>()), 40);
}

#[test]
fn prompt_longer_than_the_capacity_keeps_its_beginning() {
    let mut store = Store::new(100);
    let prompt: Vec<u64> = (0..150).collect();
    store.serve(Duration::from_secs(1), &prompt);
    assert!(store.serve(Duration::from_secs(2), &prompt) >= 99);
}

/// Ten conversations with a turn every 40 s, among prompts that never come back. LRU forgets the conversations between
/// two turns.
#[test]
fn scans_do_not_evict_conversations() {
    let requests: Vec<Request> = (0..8_000)
        .map(|second| {
            if second % 4 == 0 {
                let conversation = second / 4 % 10;
                request(second, (0..10).map(|i| conversation * 100 + i))
            } else {
                unique(second)
            }
        })
        .collect();
    let found = retention(&requests, 1, 200).second_half.percent();
    let least_recent = lru(&requests, 1, 200).second_half.percent();
    assert!(least_recent < 1.0, "{least_recent}");
    assert!(found > 22.0, "{found} of 25");
}

/// A loop over more blocks than there is space for: LRU never finds a block.
#[test]
fn part_of_a_loop_is_kept() {
    let requests: Vec<Request> = (0..8_000)
        .map(|second| request(second, (0..10).map(|i| second % 30 * 100 + i)))
        .collect();
    let found = retention(&requests, 1, 200).second_half.percent();
    let least_recent = lru(&requests, 1, 200).second_half.percent();
    assert!(least_recent < 1.0, "{least_recent}");
    assert!(found > 40.0, "{found} of at most 67");
}

/// The conversations of one hour are replaced by others in the next.
#[test]
fn old_favourites_give_way_to_new_ones() {
    let mut store = Store::new(200);
    let mut found_at_end = 0;
    for second in 0..12_000_u64 {
        let period = second / 6_000;
        let blocks: Vec<u64> = (0..10).map(|i| (period << 30) + second % 15 * 100 + i).collect();
        let found = store.serve(Duration::from_secs(second), &blocks);
        if second >= 11_000 {
            found_at_end += found;
        }
    }
    assert!(found_at_end > 9_500, "{found_at_end} of 10000");
}

/// Engines look blocks up over several connections, so that the blocks of one prompt arrive out of order.
#[test]
fn order_within_a_prompt_matters_little() {
    let prompts = |shuffled: bool| -> Vec<Request> {
        (0..4_000)
            .map(|second| {
                let mut request = if second % 3 == 0 {
                    request(second, (0..16).map(|i| second / 3 % 10 * 100 + i))
                } else {
                    unique(second)
                };
                if shuffled {
                    let tiles = request.blocks.len().div_ceil(4);
                    request.blocks = (0..tiles)
                        .flat_map(|i| {
                            request
                                .blocks
                                .iter()
                                .skip(i)
                                .step_by(tiles)
                                .copied()
                                .collect::<Vec<_>>()
                        })
                        .collect();
                }
                request
            })
            .collect()
    };
    let [in_order, shuffled] =
        [false, true].map(|shuffled| retention(&prompts(shuffled), 1, 250).second_half.percent());
    assert!(
        (in_order - shuffled).abs() < 2.0,
        "{in_order} in order, {shuffled} shuffled"
    );
    assert!(in_order > 25.0, "{in_order}");
}
