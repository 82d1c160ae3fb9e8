//! Models whose hits end only where an earlier prompt ended or branched off.

use cairn_ingest::{EngineEvent, SpecKind, Stored};
use cairn_survey::{Counters, Observation, Survey, Worker};

use crate::fleet::{Cache, worker};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Layers {
    Full,
    States,
    HiddenStates,
}

/// The avoidable share if each of `workers` computes one prompt about each document. The prompts have 40 blocks in
/// common, and `own` further blocks.
fn avoidable(layers: Layers, workers: u32, own: impl Fn(u32) -> u32) -> f64 {
    let mut survey = Survey::default();
    let mut caches: Vec<Cache> = (0..workers).map(|_| Cache::default()).collect();
    for id in 0..workers {
        let found = Worker {
            hides_states: layers == Layers::HiddenStates,
            ..worker(id, 100_000)
        };
        survey.add(0.0, Observation::Found(id, found));
    }
    for (document, id) in (0..30).flat_map(|document| (0..workers).map(move |id| (document, id))) {
        let blocks = (0..40).chain((0..own(id)).map(|block| 100 * (id + 1) + block));
        let prompt: Vec<u32> = blocks.map(|block| document * 1_000 + block).collect();
        let (_, mut batch) = caches[id as usize].serve(&prompt, 0, 100_000);
        if let (Layers::States, Some(EngineEvent::Stored(full))) = (layers, batch.events.last_mut()) {
            (full.group, full.spec_kind) = (Some(1), SpecKind::Full);
            let state = Stored {
                hashes: full.hashes.last().copied().into_iter().collect(),
                group: Some(0),
                spec_kind: SpecKind::State,
                ..full.clone()
            };
            batch.events.push(EngineEvent::Stored(state));
        }
        survey.add(f64::from(document), Observation::Events(id, batch));
    }
    survey.report(30.0).pools[0].routing.unwrap().share
}

#[test]
fn only_hits_that_the_engine_could_have_had_are_avoidable() {
    let check = |layers, share: f64, expected: f64| assert!((share - expected).abs() < 0.01, "{layers:?}: {share}");
    check(Layers::Full, avoidable(Layers::Full, 2, |_| 10), 0.4);
    for layers in [Layers::States, Layers::HiddenStates] {
        // The second question misses on any worker, and the third one hits.
        check(layers, avoidable(layers, 2, |_| 10), 0.0);
        check(layers, avoidable(layers, 3, |_| 10), 40.0 / 150.0);
        // A later turn goes on from the end of the first.
        check(layers, avoidable(layers, 2, |id| 10 * id), 40.0 / 90.0);
    }
}

#[test]
fn prefix_that_sglang_computes_again_is_no_fault_to_correct() {
    for hides_states in [false, true] {
        let (mut survey, mut caches) = (Survey::default(), [Cache::default(), Cache::default()]);
        for id in 0..2 {
            let found = Worker {
                hides_states,
                ..worker(id, 200)
            };
            survey.add(0.0, Observation::Found(id, found));
        }
        for document in 0..200 {
            let (id, at_s) = (document % 2, f64::from(document) * 5.0);
            let prompt = Vec::from_iter(document * 1_000..document * 1_000 + 50);
            let (_, batch) = caches[id as usize].serve(&prompt, 0, 200);
            survey.add(at_s, Observation::Events(id, batch));
            let tokens = 80 * u64::from(worker(id, 200).block_tokens);
            let counted = Counters {
                seconds: 10.0,
                is_followed: true,
                prompts: 2,
                prompt_tokens: tokens,
                computed_tokens: tokens,
                ..Counters::default()
            };
            survey.add(at_s, Observation::Counted(id, counted));
        }
        let pool = &survey.report(1_000.0).pools[0];
        assert_eq!(
            pool.notes[0].contains("lacks the state"),
            hides_states,
            "{:?}",
            pool.notes
        );
        assert_eq!(pool.next_step.contains("repeat"), !hides_states, "{:?}", pool.notes);
    }
}
