//! A source that starts after its engine, or loses events for good, learns the missed blocks from the cached tokens
//! that the engine reports.

use std::collections::VecDeque;

use crate::engine::{Engine, Offload};
use cairn_blocks::{BlockSize, Chain, Token};
use cairn_index::{DegradedReason, SyncState};
use cairn_ingest::{AuditOutcome, EngineEvent, Served, SpecKind, Stored};
use cairn_testkit::SplitMix;
use cairn_testkit::rig::{Options, Rig, batch, keys, remove, root, store, stored, tokens};

const GAP: SyncState = SyncState::Degraded(DegradedReason::Gap);

/// An engine without a replay socket, whose earliest messages are lost.
fn late(capacity: u64, block_size: u32) -> Rig {
    let mut rig = Rig::new(&Options {
        capacity,
        block_size,
        replay: false,
        ..Options::default()
    });
    rig.members[0].source.connected(rig.now);
    rig.settle();
    rig
}

/// A router reports how many tokens of a prompt the engine reused.
fn report(rig: &mut Rig, prompt: &[Token], cached: u32) {
    let root = root(BlockSize::DEFAULT, "", "");
    rig.members[0].source.cached_tokens(Some(root), &keys(prompt), cached);
    rig.settle();
}

#[test]
fn children_of_a_lost_block_count_once_its_place_is_known() {
    let mut rig = late(100, 16);
    let prompt = tokens(0, 64);
    rig.live(0, batch(1, vec![store(&[3], Some(2), &prompt[32..48], 16)]));
    assert_eq!((rig.hit(&prompt), rig.sync_state(0)), ((0, 0), GAP));
    report(&mut rig, &prompt[..48], 32);
    assert_eq!(rig.hit(&prompt), (48, 0));
    rig.live(0, batch(2, vec![store(&[4], Some(3), &prompt[48..], 16)]));
    assert_eq!(rig.hit(&prompt), (64, 0));
    let other: Vec<Token> = [&prompt[..32], &tokens(900, 16)].concat();
    rig.live(0, batch(3, vec![store(&[5], Some(2), &other[32..], 16)]));
    assert_eq!(rig.hit(&other), (48, 0), "the hash of its parent is known");
    assert_eq!(rig.members[0].source.stats().quarantined, 0);

    rig.live(0, batch(4, vec![remove(&[5, 4, 3])]));
    assert_eq!(rig.hit(&prompt), (32, 0));
    rig.live(0, batch(5, vec![remove(&[2])]));
    assert_eq!(
        rig.hit(&prompt),
        (0, 0),
        "the first block went with the last one below it"
    );
    assert_eq!(rig.audit(0), AuditOutcome::Equal);
}

#[test]
fn blocks_below_a_lost_prefix_count_in_models_with_sliding_windows() {
    let mut rig = late(100, 16);
    let prompt = tokens(0, 96);
    let group = |number, spec_kind, sliding_window| {
        EngineEvent::Stored(Stored {
            group: Some(number),
            spec_kind,
            sliding_window,
            ..stored(&[3, 4, 5, 6], Some(2), &prompt[32..], 16)
        })
    };
    let events = vec![group(0, SpecKind::Window, Some(17)), group(1, SpecKind::Full, None)];
    rig.live(0, batch(1, events));
    let member = &mut rig.members[0];
    member.source.reuse().describe(&mut member.spec);
    rig.register(0);
    report(&mut rig, &prompt, 32);
    assert_eq!((rig.hit(&prompt), rig.audit(0)), ((96, 0), AuditOutcome::Equal));
}

#[test]
fn equal_blocks_below_two_unknown_parents_are_not_assigned() {
    let mut rig = late(100, 16);
    let (document, question) = (tokens(0, 16), tokens(500, 16));
    let below = |hash, parent| store(&[hash], Some(parent), &question, 16);
    rig.live(0, batch(1, vec![below(2, 1), below(12, 11)]));
    let prompt = [&document[..], &question].concat();
    report(&mut rig, &prompt, 16);
    assert_eq!(rig.hit(&prompt), (16, 0), "only what the engine reused");
    // The blocks after the question tell which is meant.
    rig.live(0, batch(2, vec![store(&[3], Some(2), &tokens(700, 16), 16)]));
    let longer = [&prompt[..], &tokens(700, 16)].concat();
    report(&mut rig, &longer, 16);
    assert_eq!(rig.hit(&longer), (48, 0));
    assert_eq!(rig.members[0].source.stats().quarantined, 1);
}

#[test]
fn reused_tokens_alone_show_blocks_until_the_engine_lacks_them() {
    let mut rig = late(8, 16);
    let (prompt, other) = (tokens(0, 100), tokens(1_000, 100));
    assert_eq!(rig.sync_state(0), SyncState::Exact, "nothing was computed yet");
    rig.members[0].source.served(rig.now, computed(5_000));
    rig.settle();
    assert_eq!(rig.sync_state(0), GAP, "the engine may have cached it before");
    report(&mut rig, &prompt, 96);
    report(&mut rig, &other, 96);
    assert_eq!((rig.hit(&prompt), rig.hit(&other)), ((96, 0), (96, 0)));
    report(&mut rig, &prompt, 32);
    assert_eq!((rig.hit(&prompt), rig.hit(&other)), ((32, 0), (96, 0)));
    for i in 0..8u64 {
        assert_eq!(rig.sync_state(0), GAP);
        let tokens = tokens(5_000 + i as u32 * 16, 16);
        rig.live(0, batch(7 + i, vec![store(&[100 + i], None, &tokens, 16)]));
    }
    assert_eq!((rig.hit(&prompt), rig.hit(&other)), ((0, 0), (0, 0)));
    assert_eq!(
        (rig.sync_state(0), rig.audit(0)),
        (SyncState::Exact, AuditOutcome::Equal)
    );
}

#[test]
fn first_message_of_a_new_engine_shows_that_nothing_was_missed() {
    let mut rig = late(8, 16);
    rig.members[0].source.served(rig.now, computed(16));
    rig.settle();
    assert_eq!(rig.sync_state(0), GAP);
    rig.live(0, batch(0, vec![store(&[1], None, &tokens(0, 16), 16)]));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
}

#[test]
fn engine_that_restarts_before_its_first_message_can_be_late_again() {
    let mut rig = late(8, 16);
    let now = rig.now;
    rig.members[0].source.process_started(now, 1);
    rig.members[0].source.served(now, computed(5_000));
    rig.members[0].source.process_started(now, 2);
    rig.settle();
    assert_eq!(rig.sync_state(0), SyncState::Exact, "nothing was computed yet");
    rig.members[0].source.served(now, computed(16));
    rig.settle();
    assert_eq!(rig.sync_state(0), GAP);
}

#[test]
fn stores_of_inferred_blocks_count_once() {
    let mut rig = late(100, 16);
    let prompt = tokens(0, 64);
    rig.live(0, batch(5, Vec::new()));
    report(&mut rig, &prompt, 48);
    assert_eq!(rig.hit(&prompt), (48, 0));
    rig.live(0, batch(6, vec![store(&[1, 2, 3, 4], None, &prompt, 16)]));
    assert_eq!((rig.hit(&prompt), rig.audit(0)), ((64, 0), AuditOutcome::Equal));
    rig.live(0, batch(7, vec![remove(&[4, 3, 2, 1])]));
    assert_eq!((rig.hit(&prompt), rig.audit(0)), ((0, 0), AuditOutcome::Equal));
}

#[test]
fn second_copy_of_a_known_block_names_its_parent() {
    let mut rig = late(100, 16);
    let prompt = tokens(0, 48);
    rig.live(0, batch(1, vec![store(&[3], Some(2), &prompt[32..], 16)]));
    report(&mut rig, &prompt, 32);
    assert_eq!(rig.hit(&prompt), (48, 0));
    // The engine computes the last block of a prompt again, although the block is cached.
    rig.live(0, batch(2, vec![store(&[2], Some(1), &prompt[16..32], 16)]));
    let other: Vec<Token> = [&prompt[..16], &tokens(900, 16)].concat();
    rig.live(0, batch(3, vec![store(&[7], Some(1), &other[16..], 16)]));
    assert_eq!(rig.hit(&other), (32, 0));
    assert_eq!(
        (rig.members[0].source.stats().quarantined, rig.audit(0)),
        (0, AuditOutcome::Equal)
    );
}

#[test]
fn one_token_pages_are_placed_from_the_next_whole_block_on() {
    let mut rig = late(10_000, 16);
    let prompt = tokens(0, 80);
    // The engine reused 21 tokens. Page `i` ends after token `i`.
    let page = |i: usize| store(&[i as u64], Some(i as u64 - 1), &prompt[i - 1..i], 1);
    rig.live(0, batch(3, (22..=80).map(page).collect()));
    assert_eq!(rig.hit(&prompt), (0, 0));
    report(&mut rig, &prompt, 21);
    assert_eq!(
        (rig.hit(&prompt), rig.members[0].source.stats().quarantined),
        ((80, 0), 0)
    );
    rig.live(0, batch(4, (32..=80).rev().map(|i| remove(&[i])).collect()));
    assert_eq!((rig.hit(&prompt), rig.audit(0)), ((16, 0), AuditOutcome::Equal));
}

/// Conversations over a few system prompts, on an engine that ran before the source started.
struct World {
    rng: SplitMix,
    engine: Engine,
    rig: Rig,
    systems: Vec<Vec<Token>>,
    conversations: Vec<Vec<Token>>,
    /// Prompts with their cached tokens, which routers report a few requests later.
    reports: VecDeque<(Vec<Token>, u32)>,
    canonical: u32,
}

/// Predicted tokens that the engine reused, predicted tokens that weren't reused, and all reused tokens.
#[derive(Clone, Copy, Default, Debug)]
struct Score {
    right: u32,
    wrong: u32,
    reused: u32,
}

impl World {
    fn new(seed: u64, (block_size, canonical): (u32, u32)) -> Self {
        let mut rng = SplitMix(seed);
        let room = 24_000 / block_size as usize;
        let mut world = Self {
            engine: Engine::new(block_size, room, 0, Offload::None),
            rig: late(room as u64, canonical),
            systems: Vec::new(),
            conversations: Vec::new(),
            reports: VecDeque::new(),
            canonical,
            rng: SplitMix(rng.draw()),
        };
        world.systems = (0..4).map(|_| world.text(200, 900)).collect();
        world.conversations = (0..12).map(|i| world.systems[i % 4].clone()).collect();
        world
    }

    fn text(&mut self, least: u64, most: u64) -> Vec<Token> {
        let len = least + self.rng.below(most - least);
        (0..len).map(|_| self.rng.below(50_000) as Token).collect()
    }

    /// Serves the next turn of a conversation. The turn's events are lost unless `connected`.
    fn turn(&mut self, connected: bool, score: &mut Score) {
        let at = self.rng.below(12) as usize;
        if self.conversations[at].len() > 4_000 || self.rng.happens(10) {
            self.conversations[at] = self.systems[self.rng.below(4) as usize].clone();
        }
        let mut prompt = self.conversations[at].clone();
        prompt.extend(self.text(10, 200));
        let predicted = self.rig.hit(&prompt).0.min(prompt.len() as u32 - 1);
        let first = self.engine.serve(&prompt, &mut self.rng);
        let cached = self.engine.cached;
        let mut whole = prompt.clone();
        whole.extend(self.text(5, 100));
        let second = self.engine.serve(&whole, &mut self.rng);
        self.conversations[at] = whole;
        if !connected {
            return;
        }
        [first, second]
            .into_iter()
            .flatten()
            .for_each(|batch| self.rig.live(0, batch));
        score.right += predicted.min(cached);
        score.wrong += predicted.saturating_sub(cached);
        score.reused += cached / self.canonical * self.canonical;
        // Routers report only while events are missing.
        if self.rig.sync_state(0) == GAP {
            self.reports.push_back((prompt, cached));
        }
        if self.reports.len() > 3 {
            let (prompt, cached) = self.reports.pop_front().unwrap();
            let block_size = BlockSize::new(self.canonical).unwrap();
            let root = root(block_size, "", "");
            let keys = Chain::new(root, block_size, &prompt, &[]).keys;
            self.rig.members[0].source.cached_tokens(Some(root), &keys, cached);
            self.rig.settle();
        }
    }

    fn turns(&mut self, count: usize) -> Score {
        let mut score = Score::default();
        (0..count).for_each(|_| self.turn(true, &mut score));
        score
    }

    /// No prompt may seem to have more cached tokens than the engine holds.
    fn check_claims(&self, label: &str) {
        for conversation in &self.conversations {
            let claimed = self.rig.hit(conversation).0;
            let held = self.engine.held_tokens(conversation, self.canonical).0;
            assert!(claimed <= held, "{label}: {claimed} claimed, {held} held");
        }
    }
}

/// Loses the events of 60 turns, learns during 40, and then checks the predictions of 60.
fn learn(world: &mut World, restart: bool, label: &str) {
    let mut lost = Score::default();
    (0..60).for_each(|_| world.turn(false, &mut lost));
    let learning = world.turns(40);
    assert_eq!(world.rig.sync_state(0), GAP, "{label}");
    if restart {
        let checkpoint = world.rig.members[0].source.checkpoint();
        world.rig.restart_agent(&checkpoint);
    }
    let score = world.turns(60);
    assert!(score.reused > 0 && learning.reused > 0, "{label}");
    assert!(
        score.right * 100 >= score.reused * 95 && score.wrong * 100 <= score.reused,
        "{label}: {score:?}, before {learning:?}"
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn late_source_soon_predicts_what_the_engine_reuses() {
    for seed in 0..8u64 {
        let label = format!("seed {seed}");
        let mut world = World::new(seed, (16, 16));
        learn(&mut world, seed % 2 == 1, &label);
        // Once the engine has replaced all earlier blocks, each block is known.
        for _ in 0..600 {
            if world.rig.sync_state(0) == SyncState::Exact {
                break;
            }
            world.turns(1);
        }
        assert_eq!(world.rig.sync_state(0), SyncState::Exact, "{label}");
        world.check_claims(&label);
        let score = world.turns(60);
        assert!(
            score.right * 100 >= score.reused * 95 && score.wrong * 100 <= score.reused,
            "{label}: {score:?}"
        );
        assert_eq!(world.rig.audit(0), AuditOutcome::Equal, "{label}");
    }
}

#[test]
fn late_source_learns_engine_blocks_of_other_sizes() {
    for (seed, shape) in (100u64..).zip([(16, 32), (32, 16), (64, 16), (4, 16)]) {
        learn(&mut World::new(seed, shape), false, &format!("blocks {shape:?}"));
    }
}

fn computed(tokens: u64) -> Served {
    Served {
        computed_tokens: tokens,
        ..Served::default()
    }
}
