use cairn_ingest::{EngineEvent, EngineHash, EventBatch, Removed, Stored};
use cairn_survey::{Observation, PoolReport, Report, Survey};
use cairn_testkit::heap;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::fleet::{Load, worker};

const ROUND_ROBIN: Load = Load {
    workers: 4,
    used_workers: 4,
    capacity_blocks: 1_500,
    users: 40,
    turns: 10,
    is_sticky: false,
    has_equal_hashes: true,
    entries_max: 1_000_000,
};

/// The share of `before` that routing by conversation saves with caches of this size.
fn saved(load: Load, before: &PoolReport, capacity_blocks: usize) -> f64 {
    let after = Load {
        is_sticky: true,
        used_workers: load.workers,
        capacity_blocks,
        ..load
    };
    1.0 - after.survey().computed_tokens as f64 / before.computed_tokens as f64
}

fn text(pool: PoolReport) -> String {
    let report = Report {
        duration_s: 1.0,
        pools: vec![pool],
        problems: Vec::new(),
    };
    report.html("")
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn warm_fleet_gets_the_saving_of_better_routing() {
    for (users, has_equal_hashes, entries_max) in [
        (40, true, 1_000_000),
        (40, false, 1_000_000),
        (100, true, 1_000_000),
        (100, false, 1_000_000),
        (40, true, 10_000),
    ] {
        let load = Load {
            users,
            has_equal_hashes,
            entries_max,
            ..ROUND_ROBIN
        };
        let report = load.survey();
        let (routing, real) = (report.routing.unwrap(), saved(load, &report, load.capacity_blocks));
        assert!((routing.share - real).abs() < 0.08, "{real}: {report:#?}");
        assert!((routing.low..=routing.high).contains(&real), "{real}: {report:#?}");
        assert_eq!(report.compared_by == "hashes", has_equal_hashes);
        assert_eq!(report.sample > 1, entries_max < 1_000_000);
        assert!(report.understood > 0.85, "{report:#?}");
    }
}

#[test]
fn router_that_keeps_conversations_gains_only_from_a_tier() {
    let load = Load {
        users: 160,
        is_sticky: true,
        ..ROUND_ROBIN
    };
    let report = load.survey();
    assert!(report.routing.unwrap().share < 0.05, "{report:#?}");
    for tier in &report.tiers {
        let real = saved(load, &report, tier.multiple as usize * load.capacity_blocks);
        assert!((tier.saving.share - real).abs() < 0.08, "{real}: {tier:#?}");
    }
    assert!(text(report).contains("routing alone would save next to no prefill. With a CPU tier"));
}

#[test]
fn caches_of_idle_workers_count() {
    let load = Load {
        used_workers: 1,
        ..ROUND_ROBIN
    };
    let report = load.survey();
    let real = saved(load, &report, load.capacity_blocks);
    assert!(
        real > 0.5 && (report.routing.unwrap().share - real).abs() < 0.08,
        "{real}: {report:#?}"
    );
}

#[test]
fn unique_prompts_gain_nothing() {
    let page = text(
        Load {
            turns: 1,
            ..ROUND_ROBIN
        }
        .survey(),
    );
    assert!(page.contains("Cairn would save next to no prefill"), "{page}");
    assert!(page.contains("&lt;m&gt;") && !page.contains("<m>"));
}

/// Surveys two workers that take turns with these messages.
fn of_messages(message: impl Fn(u64) -> (u64, Stored)) -> PoolReport {
    let mut survey = Survey::default();
    (0..2).for_each(|id| survey.add(0.0, Observation::Found(id, worker(id, 10_000))));
    for number in 0..40 {
        let (content, stored) = message(number);
        let batch = EventBatch {
            seq: number / 2,
            content,
            events: vec![EngineEvent::Stored(stored)],
            ..EventBatch::default()
        };
        survey.add(number as f64, Observation::Events(number as u32 % 2, batch));
    }
    survey.report(40.0).pools.remove(0)
}

/// Twenty blocks of the same text behind a unique first token.
fn stamped(number: u64) -> Stored {
    Stored {
        hashes: (0..20).map(|block| EngineHash(100 * number + block)).collect(),
        tokens: [1_000 + number as u32].into_iter().chain(1..320).collect(),
        block_size: 16,
        ..Stored::default()
    }
}

#[test]
fn equal_text_behind_different_beginnings_is_not_avoidable() {
    let report = of_messages(|number| (number + 1, stamped(number)));
    assert_eq!((report.routing.unwrap().share, report.compared_by), (0.0, "hashes"));
}

#[test]
fn engine_with_two_names_counts_once() {
    let report = of_messages(|number| (number / 2 + 1, stamped(number / 2)));
    assert_eq!((report.routing.unwrap().share, report.workers), (0.0, 1));
}

#[test]
fn any_events_of_a_thousand_workers_take_bounded_memory() {
    let mut random = SmallRng::seed_from_u64(1);
    let report = heap::within(5 << 20, || {
        let mut survey = Survey::with_entries_max(20_000);
        (0..1_000).for_each(|id| survey.add(0.0, Observation::Found(id, worker(id, 1_000))));
        for step in 0..20_000 {
            let range = 1 << random.random_range(4..40);
            let hashes: Vec<EngineHash> = (0..8).map(|_| EngineHash(random.random_range(0..range))).collect();
            let event = match random.random_range(0..50) {
                0 => EngineEvent::Cleared,
                1..20 => EngineEvent::Removed(Removed {
                    hashes,
                    ..Removed::default()
                }),
                _ => EngineEvent::Stored(Stored {
                    parent: random.random::<bool>().then_some(hashes[0]),
                    tokens: (0..random.random_range(63..65))
                        .map(|_| random.random_range(0..2))
                        .collect(),
                    block_size: 8,
                    hashes,
                    ..Stored::default()
                }),
            };
            let batch = EventBatch {
                seq: if step % 100 == 0 { random.random() } else { step },
                events: vec![event],
                ..EventBatch::default()
            };
            survey.add(step as f64, Observation::Events(random.random_range(0..1_001), batch));
        }
        survey.report(20_000.0)
    });
    let routing = report.pools[0].routing.unwrap();
    assert!(0.0 <= routing.low && routing.low <= routing.high && routing.high <= 1.0);
}
