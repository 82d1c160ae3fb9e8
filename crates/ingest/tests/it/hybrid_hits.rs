//! Cache hits of models with window or state layers, and the size of their caches.

use std::collections::HashSet;

use cairn_blocks::{BlockSize, Token};
use cairn_index::{DegradedReason, Inexact, SourceSpec, SyncState};
use cairn_ingest::SpecKind::{Full, State, Window};
use cairn_ingest::{
    AuditOutcome, CacheTraits, EngineEvent, EngineHash, Hidden, PromptEnd, Removed, ReplayEnd, SpecKind, Stored,
};
use cairn_testkit::rig::{self, Options, POOL, Rig, batch, offload, stored, tokens};
use cairn_testkit::sources;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::hybrid_engine::{Engine, Group, Model};

const HYBRID: SyncState = SyncState::Degraded(DegradedReason::Hybrid);

/// A source, with stand-ins for the agent and a router.
struct Worker {
    rig: Rig,
    api: SourceSpec,
    traits: CacheTraits,
    seq: u64,
}

impl Worker {
    fn new(block_tokens: u32, capacity: u64, hidden: Hidden) -> Self {
        let mut rig = Rig::new(&Options {
            capacity,
            ..Options::default()
        });
        rig.fresh(0);
        let mut api = rig.members[0].spec.clone();
        api.worker.engine_block_size = block_tokens;
        let traits = CacheTraits {
            block_tokens,
            hidden,
            ..CacheTraits::default()
        };
        rig.members[0].source.set_traits(traits);
        let mut worker = Self {
            rig,
            api,
            traits,
            seq: 0,
        };
        worker.describe();
        worker
    }

    fn describe(&mut self) {
        let (member, mut spec) = (&mut self.rig.members[0], self.api.clone());
        member.source.reuse().describe(&mut spec);
        if std::mem::replace(&mut member.spec, spec.clone()) != spec {
            self.rig.register(0);
        }
        self.rig.settle();
    }

    fn publish(&mut self, events: Vec<EngineEvent>) {
        self.rig.live(0, batch(self.seq, events));
        self.seq += 1;
        self.describe();
    }

    fn report(&mut self, prompt: &[Token], hit: Option<(u32, u32)>) {
        let mut keys = rig::keys(prompt);
        let wanted = self.rig.members[0].spec.worker.description.reuse.end_tokens as usize / 16 + 1;
        let last = keys.split_off(keys.len().saturating_sub(wanted));
        self.rig.members[0].source.prompt_sent(PromptEnd {
            root: rig::root(BlockSize::DEFAULT, "", ""),
            skipped: keys.len() as u32,
            keys: last,
            hit,
        });
        self.describe();
    }

    fn restart_agent(&mut self) {
        let checkpoint = self.rig.members[0].source.checkpoint();
        self.rig.restart_agent(&checkpoint);
        self.rig.members[0].source.set_traits(self.traits);
        self.rig.replayed(0, batch(self.seq - 1, Vec::new()));
        self.rig.end_replay(ReplayEnd::Complete);
        self.describe();
    }

    /// Tokens on the GPU, and in all.
    fn predicted(&self, prompt: &[Token]) -> (usize, usize) {
        let (keys, length) = (rig::keys(prompt), prompt.len() as u32);
        let found = sources::overlaps(&self.rig.index, POOL, BlockSize::DEFAULT, &keys, length)[0].overlap;
        (found.gpu as usize, found.total() as usize)
    }

    fn inexact(&self) -> Option<Inexact> {
        self.rig.members[0].spec.worker.description.notes.inexact.clone()
    }
}

/// A new document, a later turn, a repetition, or a fork at any place.
fn next_prompt(rng: &mut SmallRng, earlier: &[Vec<Token>]) -> Vec<Token> {
    let recent = earlier.get(earlier.len().wrapping_sub(rng.random_range(1..6)));
    let mut prompt = recent.filter(|old| old.len() < 2_500).cloned().unwrap_or_default();
    let new = match rng.random_range(0..10) {
        0 if !prompt.is_empty() => 0,
        1..4 => {
            prompt.truncate(rng.random_range(0..=prompt.len()));
            rng.random_range(1..300)
        }
        _ if prompt.is_empty() => rng.random_range(100..1_200),
        _ => rng.random_range(1..300),
    };
    prompt.extend((0..new).map(|_| rng.random_range(0..50_000u32)));
    prompt
}

/// Each prediction must equal the engine's hit. With tails and a CPU tier the prediction may be shorter, by 2 % of all
/// prompts.
fn check(groups: &[Group], unit: usize) {
    let block = groups.iter().find(|group| group.0 == Full).unwrap().1 as u32;
    for (seed, offloads) in (0..6).map(|seed| (seed, seed % 2 == 1)) {
        let groups = groups.to_vec();
        let (mut rng, mut engine) = (
            SmallRng::seed_from_u64(seed),
            Engine::new(Model { groups, unit, offloads }),
        );
        let (mut worker, mut earlier) = (Worker::new(block, 0, Hidden::Nothing), Vec::new());
        let (mut hits, mut loads, mut missed) = (0, 0, 0);
        // Routers learn from the first tail that the agent needs their prompts.
        worker.publish(engine.serve(&tokens(60_000, 700)).2);
        for request in 0..120 {
            let prompt = next_prompt(&mut rng, &earlier);
            let predicted = worker.predicted(&prompt);
            let (gpu, cached, events) = engine.serve(&prompt);
            if unit > 0 {
                assert!(predicted.1 <= cached, "seed {seed}, request {request}");
                missed += cached - predicted.1;
            } else {
                assert_eq!(predicted, (gpu, cached), "seed {seed}, request {request}");
            }
            (hits, loads) = (hits + u32::from(gpu > 0), loads + u32::from(cached > gpu));
            // Either may arrive first.
            if request % 2 == 0 {
                worker.report(&prompt, None);
                worker.publish(events);
            } else {
                worker.publish(events);
                worker.report(&prompt, None);
            }
            worker.publish(engine.evict(&mut rng, 150));
            earlier.push(prompt);
            if request == 70 {
                worker.restart_agent();
            }
        }
        let all: usize = earlier.iter().map(Vec::len).sum();
        assert!(missed * 50 <= all, "seed {seed}: {missed} of {all} tokens");
        assert!(
            hits > 15 && (loads > 0) == offloads,
            "seed {seed}: {hits} hits, {loads} loads"
        );
        assert_eq!(
            (worker.rig.sync_state(0), worker.rig.audit(0)),
            (SyncState::Exact, AuditOutcome::Equal)
        );
    }
}

#[test]
fn hits_are_exact_with_four_block_sizes() {
    check(
        &[(Full, 256, 0), (Window, 64, 128), (Window, 4, 8), (Window, 8, 128)],
        0,
    );
}

#[test]
fn hits_are_exact_with_larger_window_blocks() {
    check(&[(Window, 32, 256), (Full, 16, 0)], 0);
}

#[test]
fn hits_are_exact_with_any_mix_of_groups() {
    check(
        &[
            (Window, 48, 200),
            (State, 96, 0),
            (Full, 32, 0),
            (Full, 16, 0),
            (Window, 16, 33),
        ],
        0,
    );
}

#[test]
fn hits_end_at_tails_with_a_match_unit() {
    check(&[(State, 256, 0), (State, 256, 0), (Full, 256, 0)], 32);
}

/// The events of a prompt that was cached up to `start`. The window group keeps the last 128 tokens, as a drafter does.
fn with_window(prompt: &[Token], start: usize) -> Vec<EngineEvent> {
    let hashes: Vec<u64> = rig::keys(prompt).iter().map(|key| key.0).collect();
    let of_group = |first: usize, group, kind| Stored {
        parent: (start / 16).checked_sub(1).map(|at| EngineHash(hashes[at])),
        sliding_window: (kind == Window).then_some(128),
        ..grouped(&hashes[first / 16..], &prompt[start..], 16, group, kind)
    };
    let groups = [of_group(start, 0, Full), of_group(prompt.len() - 128, 1, Window)];
    groups.map(EngineEvent::Stored).into()
}

#[test]
fn window_is_optional_only_while_hits_go_without_it() {
    let mut worker = Worker::new(16, 0, Hidden::Nothing);
    let question = |number: u32, shared| [tokens(0, shared), tokens(1_000 * number, 320)].concat();
    worker.publish(with_window(&question(1, 640), 0));
    for number in [2, 3] {
        assert_eq!(
            (worker.predicted(&question(number, 640)).0, worker.inexact()),
            (0, None)
        );
        worker.publish(with_window(&question(number, 640), 640));
    }
    assert_eq!(worker.predicted(&question(4, 480)).0, 480);
    assert_eq!(worker.inexact(), Some(Inexact::OptionalWindow));
    // The engine computes the cached prefix again, as for a window of the main model.
    for number in [4, 5] {
        worker.publish(with_window(&question(number, 480), 0));
    }
    assert_eq!((worker.predicted(&question(6, 480)).0, worker.inexact()), (0, None));
    assert_eq!(worker.rig.audit(0), AuditOutcome::Equal);
}

#[test]
fn chunk_that_begins_at_a_fork_keeps_the_window_needed() {
    let mut worker = Worker::new(16, 0, Hidden::Nothing);
    for number in 1..6 {
        let prompt = [tokens(0, 640), tokens(1_000 * number, 320)].concat();
        worker.publish(with_window(&prompt[..640], 0)[..1].to_vec());
        worker.publish(with_window(&prompt, 640));
        assert_eq!(worker.inexact(), None);
    }
}

fn grouped(list: &[u64], tokens: &[Token], size: u32, group: u32, spec_kind: SpecKind) -> Stored {
    Stored {
        group: Some(group),
        spec_kind,
        ..stored(list, None, tokens, size)
    }
}

#[test]
fn unknown_kind_of_group_is_named_also_after_a_restart() {
    let (mut worker, prompt) = (Worker::new(16, 0, Hidden::Nothing), tokens(0, 33));
    let unknown = Stored {
        spec_name: Some("chunked_local_attention".into()),
        ..grouped(&[1, 2], &prompt[..32], 16, 0, SpecKind::Other)
    };
    let full = grouped(&[1, 2], &prompt[..32], 16, 1, Full);
    worker.publish([unknown, full].map(EngineEvent::Stored).into());
    worker.restart_agent();
    assert_eq!(
        (worker.rig.sync_state(0), worker.predicted(&prompt)),
        (HYBRID, (32, 32))
    );
    assert_eq!(
        worker.inexact().unwrap().name(),
        "unknown_group:chunked_local_attention"
    );
}

#[test]
fn connector_without_groups_makes_a_hybrid_model_inexact() {
    let (mut worker, prompt) = (Worker::new(16, 0, Hidden::Nothing), tokens(0, 49));
    let (state, full) = (
        grouped(&[2], &prompt[..48], 16, 0, State),
        grouped(&[1, 2, 3], &prompt[..48], 16, 1, Full),
    );
    worker.publish([state, full].map(EngineEvent::Stored).into());
    assert_eq!((worker.inexact(), worker.predicted(&prompt)), (None, (32, 32)));
    worker.publish(vec![offload(&[1, 2, 3])]);
    assert_eq!(
        (worker.inexact(), worker.predicted(&prompt)),
        (Some(Inexact::Connector), (32, 48))
    );
    assert_eq!(
        (worker.rig.sync_state(0), worker.rig.audit(0)),
        (HYBRID, AuditOutcome::Equal)
    );
}

/// SGLang's tree, in which a hit ends at a state. The events have one page each, and no states.
struct Sglang {
    worker: Worker,
    page: usize,
    keeps_passed: bool,
    keeps_all: bool,
    pages: HashSet<u64>,
    states: HashSet<u64>,
    /// The ends of requests that no other request has continued from.
    leaves: HashSet<u64>,
    /// The ends of requests that one other request has continued from.
    passed: HashSet<u64>,
}

impl Sglang {
    fn new(page: usize) -> Self {
        Self {
            worker: Worker::new(page as u32, 0, Hidden::States),
            page,
            keeps_passed: false,
            keeps_all: false,
            pages: HashSet::new(),
            states: HashSet::new(),
            leaves: HashSet::new(),
            passed: HashSet::new(),
        }
    }

    /// Returns the predicted and the reported cached tokens.
    fn serve(&mut self, prompt: &[Token]) -> (usize, usize) {
        let mix = |hash: &mut u64, token: &Token| {
            *hash = (*hash ^ u64::from(*token))
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(29)
                + 1;
            Some(*hash)
        };
        let hashes: Vec<u64> = [0].into_iter().chain(prompt.iter().scan(u64::MAX, mix)).collect();
        let ends = (self.page..=prompt.len() / 64 * 64).step_by(self.page);
        let (known, new): (Vec<usize>, Vec<usize>) = ends.partition(|end| self.pages.contains(&hashes[*end]));
        let usable = || known.iter().copied().filter(|end| *end < prompt.len() && end % 64 == 0);
        let cached = usable().rfind(|end| self.keeps_all || self.states.contains(&hashes[*end]));
        let branch = hashes[usable().next_back().unwrap_or(0)];
        self.states.insert(branch);
        if let Some(last) = new.last() {
            for hash in usable().map(|end| hashes[end]) {
                if self.passed.remove(&hash) && hash != branch && !self.keeps_passed {
                    self.states.remove(&hash);
                }
            }
            self.passed.extend(self.leaves.take(&branch));
            self.states.insert(hashes[*last]);
            self.leaves.insert(hashes[*last]);
        }
        self.pages.extend(new.iter().map(|end| hashes[*end]));
        let event = |end: &usize| {
            let parent = (*end > self.page).then(|| hashes[end - self.page]);
            rig::store(
                &[hashes[*end]],
                parent,
                &prompt[end - self.page..*end],
                self.page as u32,
            )
        };
        let (predicted, cached) = (self.worker.predicted(prompt).1, cached.unwrap_or(0));
        self.worker.publish(new.iter().map(event).collect());
        self.worker.report(prompt, Some((predicted as u32, cached as u32)));
        (predicted, cached)
    }
}

fn question(document: u32, number: u32) -> Vec<Token> {
    [
        tokens(document * 10_000, 1_000),
        tokens(document * 10_000 + number * 1_000, 300),
    ]
    .concat()
}

#[test]
fn hidden_states_are_predicted_at_ends_and_branches() {
    for page in [1, 64] {
        let mut engine = Sglang::new(page);
        assert_eq!(engine.worker.rig.sync_state(0), HYBRID, "before any event");
        let hits = [2, 3, 4].map(|number| engine.serve(&question(0, number)));
        assert_eq!(hits, [(0, 0), (0, 0), (960, 960)]);
        engine.worker.restart_agent();
        let turn = |number| [question(0, 4), tokens(number, 200)].concat();
        assert_eq!(engine.serve(&turn(50_000)), (1_280, 1_280));
        assert_eq!(engine.serve(&turn(60_000)), (1_280, 1_280), "a second try of the turn");
        let later = |first, turns: u32| [turn(60_000), tokens(first, 200 * turns)].concat();
        assert_eq!(engine.serve(&later(70_000, 1)), (1_472, 1_472));
        assert_eq!(engine.serve(&later(70_000, 2)), (1_664, 1_664));
        // That turn has dropped the state of the turn before the last.
        assert_eq!(engine.serve(&later(80_000, 1)), (1_280, 1_280));
        assert_eq!(engine.serve(&later(90_000, 1)), (1_472, 1_472));
        assert_eq!(engine.worker.inexact(), Some(Inexact::HiddenStates));
        assert_eq!(engine.worker.rig.audit(0), AuditOutcome::Equal);
    }
}

#[test]
fn reported_tokens_remove_a_state_that_was_evicted() {
    let mut engine = Sglang::new(64);
    (2..4).for_each(|number| _ = engine.serve(&question(0, number)));
    engine.states.clear();
    let fork = [&question(0, 2)[..1_200], &tokens(50_000, 100)].concat();
    assert_eq!(engine.serve(&fork), (960, 0));
    assert_eq!(engine.serve(&question(0, 4)), (0, 0));
    assert_eq!(engine.serve(&question(0, 5)), (960, 960));
}

#[test]
fn reported_tokens_show_whether_states_at_branches_last() {
    let mut engine = Sglang::new(64);
    let ask = |engine: &mut Sglang, numbers: std::ops::Range<u32>, is_evicted: bool| {
        let serve = |number| {
            engine.states.retain(|_| !is_evicted);
            engine.serve(&question(0, number))
        };
        numbers.map(serve).collect::<Vec<_>>()
    };
    let hits = ask(&mut engine, 2..12, true);
    assert_eq!((hits[2], &hits[6..]), ((960, 0), &[(0, 0); 4][..]));
    engine.worker.restart_agent();
    assert_eq!(ask(&mut engine, 12..13, true), [(0, 0)]);
    let hits = ask(&mut engine, 13..19, false);
    assert_eq!((hits[0], hits[5]), ((0, 960), (960, 960)));
    assert_eq!(engine.worker.rig.audit(0), AuditOutcome::Equal);
}

#[test]
fn reported_tokens_show_that_an_engine_keeps_more_states() {
    for keeps_all in [false, true] {
        let mut engine = Sglang {
            keeps_passed: true,
            keeps_all,
            ..Sglang::new(64)
        };
        let mut wrong = Vec::new();
        for document in 0..12 {
            let turn = |first| [question(document, 2), tokens(first, 200)].concat();
            let prompts = [
                question(document, 2),
                turn(500_000),
                [turn(500_000), tokens(700_000, 200)].concat(),
                turn(600_000),
                question(document, 3),
            ];
            let hits = prompts.map(|prompt| engine.serve(&prompt));
            wrong.push(hits.iter().any(|(predicted, cached)| predicted != cached));
        }
        assert!(wrong[0] && !wrong[6..].contains(&true), "{keeps_all}: {wrong:?}");
    }
}

#[test]
fn windows_stay_when_requests_go_on_although_some_were_evicted() {
    let mut engine = Sglang {
        worker: Worker::new(64, 0, Hidden::Windows),
        keeps_passed: true,
        ..Sglang::new(64)
    };
    for document in 0..6 {
        let turn = |first, turns: u32| [question(document, 2), tokens(first, 200 * turns)].concat();
        (0..3).for_each(|turns| _ = engine.serve(&turn(500_000, turns)));
        let is_evicted = document < 5;
        if is_evicted {
            engine.states.clear();
        }
        let cached = if is_evicted { 0 } else { 1_280 };
        assert_eq!(engine.serve(&turn(600_000, 1)), (1_280, cached));
    }
}

/// Stores ten blocks of 256 tokens, and evicts as many if the cache has `fit` such prompts.
fn fill(worker: &mut Worker, prompts: u64, fit: u64) {
    for prompt in 0..prompts {
        let hashes = |prompt: u64| Vec::from_iter(prompt * 10 + 1..=prompt * 10 + 10);
        let store = grouped(&hashes(prompt), &tokens(prompt as u32 * 2_560, 2_560), 256, 0, Full);
        let evicted = prompt.checked_sub(fit).map(|old| Removed {
            hashes: hashes(old).into_iter().rev().map(EngineHash).collect(),
            group: Some(0),
            ..Removed::default()
        });
        let events = evicted.map(EngineEvent::Removed).into_iter();
        worker.publish(events.chain([EngineEvent::Stored(store)]).collect());
    }
}

#[test]
fn cache_size_is_corrected_only_if_its_blocks_contradict_it() {
    for (named_blocks, expected) in [(800, 51_200), (12_800, 51_200), (16_000, 64_000), (51_200, 51_200)] {
        // The engine names blocks of 4 tokens.
        let mut worker = Worker::new(4, named_blocks, Hidden::Nothing);
        fill(&mut worker, 110, 20);
        let spec = &worker.rig.members[0].spec.worker;
        let named = Some(named_blocks * 4).filter(|named| *named != expected);
        assert_eq!(
            (spec.capacity_blocks * 4, spec.description.notes.named_tokens),
            (expected, named)
        );
        let fork = [tokens(109 * 2_560, 500), tokens(0, 100)].concat();
        assert_eq!(
            worker.predicted(&fork),
            (256, 256),
            "a hit ends with a block of the events"
        );
    }
}

#[test]
fn first_event_corrects_a_size_in_the_smallest_blocks() {
    for (counts_blocks, prompts, expected) in [(false, 1, 3_200), (true, 1, 204_800), (true, 110, 51_200)] {
        let mut worker = Worker::new(4, 800, Hidden::Nothing);
        worker.traits.counts_blocks = counts_blocks;
        worker.rig.members[0].source.set_traits(worker.traits);
        fill(&mut worker, prompts, 20);
        let spec = &worker.rig.members[0].spec.worker;
        assert_eq!(
            (spec.capacity_blocks * 4, spec.description.notes.named_tokens),
            (expected, counts_blocks.then_some(3_200))
        );
    }
}
