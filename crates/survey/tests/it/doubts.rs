//! Whatever a survey can't read widens the range, and is named.

use cairn_survey::Observation::{Asked, Counted, Events, Found, Problem, Solved, Unreachable};
use cairn_survey::{Counters, PoolReport, Survey};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::fleet::{Cache, worker};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Engine {
    Good,
    Disconnected,
    Silent,
    Blind,
    Down,
    Hanging,
    Late,
    Lossy,
    OtherSeed,
    OtherType,
    WithoutMetrics,
    WithTier,
}
use Engine::*;

/// Each prompt goes to all four engines, so 75 % of the prefill is avoidable. Prefill takes 4 % of the time.
fn survey(engines: [Engine; 4], prompts: u32) -> Vec<PoolReport> {
    let (mut survey, mut caches) = (Survey::default(), engines.map(|_| Cache::default()));
    for (number, id) in (0..prompts).flat_map(|number| (0..4).map(move |id| (number, id))) {
        let (engine, mut worker) = (engines[id as usize], worker(id, 1_000));
        let mut add = |observation| survey.add(number.into(), observation);
        if engine == OtherType {
            worker.engine = "sglang";
        }
        match (engine, number) {
            (Down | Late, 0) => add(Unreachable(worker.url, "refused".into())),
            (Hanging, 0) => add(Asked(worker.url)),
            (_, 0) | (Late, 80) => {
                add(Solved(worker.url.clone()));
                add(Found(id, worker));
            }
            _ => {}
        }
        let (_, batch) = caches[id as usize].serve(&[number; 30], (engine == OtherSeed).into(), 1_000);
        if !matches!((engine, number % 3), (Disconnected | Silent | Blind, _) | (Lossy, 1..)) {
            add(Events(id, batch));
        }
        let counters = Counters {
            seconds: 1.0,
            is_followed: engine != Disconnected,
            prompts: 1,
            prompt_tokens: 480,
            computed_tokens: 480,
            loaded_tokens: if engine == WithTier { 480 } else { 0 },
            generated_tokens: 0,
            prefill_s: 0.04,
        };
        if !matches!(engine, Blind | WithoutMetrics) {
            add(Counted(id, counters));
        }
    }
    survey.report(prompts.into()).pools
}

#[test]
fn complete_survey_gives_engine_time_and_no_doubt() {
    let pool = &survey([Good; 4], 100)[0];
    assert!(
        pool.verdict
            .contains("about 75 % of the prefill, which is about 3 % of the engines' time"),
        "{pool:#?}"
    );
    assert!(pool.notes.is_empty() && pool.routing.unwrap().high < 0.76, "{pool:#?}");
    assert!(pool.next_step.contains("cairn record"));
}

#[test]
fn unread_engines_turn_the_verdict_into_a_range() {
    for (engine, note) in [
        (Disconnected, "http://e3"),
        (Silent, "prefix caching"),
        (Blind, "http://e3"),
        (Down, "http://e3"),
        (Hanging, "http://e3"),
        (Late, "http://e3"),
        (Lossy, "were lost"),
        (OtherType, "another type"),
    ] {
        let pool = &survey([Good, Good, engine, engine], 100)[0];
        assert!(
            pool.verdict.contains("too little") && pool.understood < 0.7,
            "{engine:?}: {pool:#?}"
        );
        assert!(pool.notes.concat().contains(note), "{engine:?}: {pool:#?}");
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn range_holds_the_truth_with_any_faults() {
    let kinds = [
        Good,
        Good,
        Disconnected,
        Silent,
        Blind,
        Down,
        Late,
        Lossy,
        OtherSeed,
        OtherType,
        WithoutMetrics,
    ];
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..100 {
        let engines = [(); 4].map(|()| *kinds.choose(&mut random).unwrap());
        for pool in survey(engines, 100) {
            assert!(
                pool.routing
                    .is_none_or(|saving| saving.low <= 0.75 && saving.high >= 0.74),
                "{engines:?}: {pool:#?}"
            );
            assert!(!pool.verdict.contains("next to no"), "{engines:?}: {pool:#?}");
        }
    }
}

#[test]
fn any_engine_with_another_seed_is_noticed() {
    for engines in [[Good, Good, Good, OtherSeed], [Good, Good, OtherSeed, OtherSeed]] {
        let pool = &survey(engines, 100)[0];
        assert!(
            pool.verdict.contains("about 75 %") && pool.notes[0].contains("hashes differ"),
            "{pool:#?}"
        );
    }
}

#[test]
fn blocks_from_a_tier_are_no_certain_saving() {
    let pool = &survey([Good, WithTier, WithTier, WithTier], 100)[0];
    assert!(
        pool.verdict.contains("0 to 75 %") && pool.notes[0].contains("tier"),
        "{pool:#?}"
    );
}

#[test]
fn few_requests_or_no_blocks_give_no_verdict() {
    assert!(survey([Good; 4], 3)[0].verdict.contains("too little to say"));
    let pool = &survey([Silent; 4], 100)[0];
    assert!(
        pool.verdict.contains("192,000 prompt tokens") && pool.verdict.contains("prefix caching"),
        "{pool:#?}"
    );
}

#[test]
fn survey_waits_only_for_slow_or_idle_engines() {
    let (mut survey, url) = (Survey::default(), || worker(0, 1).url);
    let busy = Counters {
        is_followed: true,
        prompts: 1,
        computed_tokens: 500,
        ..Counters::default()
    };
    for (observation, reads_nothing) in [
        (Asked(url()), false),
        (Unreachable(url(), "refused".into()), true),
        (Solved(url()), true),
        (Found(0, worker(0, 1)), false),
        (Problem(url() + "#0", "closed".into()), true),
        (Solved(url() + "#0"), false),
        (Counted(0, Counters::default()), false),
        (Counted(0, busy), true),
        (Events(0, Cache::default().serve(&[1], 0, 1).1), false),
    ] {
        let step = format!("{observation:?}");
        survey.add(0.0, observation);
        assert_eq!(survey.reads_nothing(), reads_nothing, "{step}");
    }
}

#[test]
fn one_worker_gives_no_verdict_on_routing() {
    let (mut survey, mut cache) = (Survey::default(), Cache::default());
    survey.add(0.0, Found(0, worker(0, 1_000)));
    for number in 0..100 {
        survey.add(number.into(), Events(0, cache.serve(&[number; 30], 0, 1_000).1));
    }
    let verdict = &survey.report(100.0).pools[0].verdict;
    assert!(verdict.contains("only one worker"), "{verdict}");
}

#[test]
fn saving_that_varies_much_is_given_as_a_range() {
    let (mut survey, mut caches) = (Survey::default(), [(); 4].map(|()| Cache::default()));
    (0..4).for_each(|id| survey.add(0.0, Found(id, worker(id, 1_000))));
    for (number, id) in (0..100).flat_map(|number| (0..4).map(move |id| (number, id))) {
        // Only the prompts of a last burst go to several engines.
        let (at_s, prompt) = if number < 60 {
            (number, 1_000 * (id + 1) + number)
        } else {
            (60, number)
        };
        survey.add(
            at_s.into(),
            Events(id, caches[id as usize].serve(&[prompt; 30], 0, 1_000).1),
        );
        let counters = Counters {
            is_followed: true,
            prompts: 1,
            prompt_tokens: 480,
            computed_tokens: 480,
            ..Counters::default()
        };
        survey.add(at_s.into(), Counted(id, counters));
    }
    let pool = &survey.report(61.0).pools[0];
    assert!(pool.notes.is_empty() && pool.verdict.contains("more exact"), "{pool:?}");
}
