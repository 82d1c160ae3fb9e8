//! The order and the length of slices.

use cairn_trial::{InvalidSchedule, Schedule, Side, Traffic, slice_length_ms};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

fn order(seed: u64, pairs: u64) -> String {
    let schedule = Schedule::new(seed, 1_000, pairs * 2_000 + 1_999).unwrap();
    let slices = (0..).map_while(|slice| schedule.slice_at(slice * 1_000));
    slices
        .map(|(_, side)| if side == Side::Cairn { 'C' } else { 'r' })
        .collect()
}

#[test]
fn each_pair_has_both_sides_in_a_random_order() {
    let order = order(7, 1_000);
    let pairs: Vec<&[u8]> = order.as_bytes().chunks(2).collect();
    assert!(pairs.len() == 1_000 && pairs.iter().all(|pair| pair[0] != pair[1]));
    let cairn_first = pairs.iter().filter(|pair| pair[0] == b'C').count();
    let repeats = pairs.windows(2).filter(|two| two[0] == two[1]).count();
    assert!((450..550).contains(&cairn_first) && (450..550).contains(&repeats));
}

/// Routers of different releases must agree on the order.
#[test]
fn order_of_a_seed_never_changes() {
    assert_eq!([order(1, 8), order(2, 8)], ["CrrCrCrCrCCrCrCr", "CrrCrCrCrCrCCrCr"]);
}

#[test]
fn invalid_schedule_is_rejected_also_in_json() {
    assert_eq!(Schedule::new(1, 0, 1_000), Err(InvalidSchedule::ShortSlice(0)));
    assert_eq!(Schedule::new(1, 1_000, 1_999), Err(InvalidSchedule::NoPair));
    assert_eq!(Schedule::new(1, u64::MAX, u64::MAX), Err(InvalidSchedule::NoPair));
    assert_eq!(Schedule::new(1, 100, 400_000), Err(InvalidSchedule::ManyPairs(2_000)));
    assert!(serde_json::from_str::<Schedule>(r#"{"seed": 1, "slice_ms": 0, "duration_ms": 9}"#).is_err());
}

#[test]
fn slice_follows_the_traffic() {
    for (requests_per_s, p90_s, gap_s, minutes, expected_s) in [
        (20.0, 1.0, None, 8, 15),
        (20.0, 3.0, None, 8, 24),
        (20.0, 60.0, None, 8, 30),
        (3.0, 15.0, None, 120, 225),
        (3.0, 45.0, None, 120, 360),
        (3.0, 15.0, Some(10.0), 120, 400),
        (3.0, 15.0, Some(120.0), 1_440, 1_200),
        (0.1, 1.0, None, 120, 400),
        (0.0, 0.0, None, 1_440, 600),
    ] {
        let traffic = Traffic {
            requests_per_s,
            end_to_end_p90_ms: p90_s * 1e3,
            turn_gap_ms: gap_s.map(|s: f64| s * 1e3),
        };
        assert_eq!(
            slice_length_ms(&traffic, minutes * 60_000),
            expected_s * 1_000,
            "{traffic:?}"
        );
    }
}

#[test]
fn any_traffic_gives_enough_pairs() {
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..2_000 {
        let mut value = || [0.0, -1.0, f64::NAN, f64::INFINITY, 1e-9, 3.0, 5e4, 1e300][random.random_range(0..8)];
        let traffic = Traffic {
            requests_per_s: value(),
            end_to_end_p90_ms: value(),
            turn_gap_ms: Some(value()),
        };
        let duration_ms = 10_f64.powf(random.random_range(3.3..10.0)) as u64;
        let schedule = Schedule::new(1, slice_length_ms(&traffic, duration_ms), duration_ms).unwrap();
        assert!(schedule.pairs() >= 8 && schedule.duration_ms() as f64 > 0.88 * duration_ms as f64);
    }
}
