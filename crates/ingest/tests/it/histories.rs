//! Random engine histories: the index must match a simple model of the engine's cache, whatever the network does.

use std::collections::VecDeque;

use crate::engine::{Engine, Offload, prompt};
use cairn_index::SyncState;
use cairn_ingest::{AuditOutcome, EventBatch, ReplayEnd, Source};
use cairn_testkit::SplitMix;
use cairn_testkit::rig::{Options, Rig, config};

const SHAPES: [(u32, u32); 9] = [
    (16, 16),
    (16, 16),
    (64, 16),
    (1, 16),
    (16, 32),
    (24, 16),
    (128, 16),
    (4, 16),
    (48, 32),
];

struct World {
    rng: SplitMix,
    engine: Engine,
    rig: Rig,
    canonical: u32,
    /// Messages from the replay socket that haven't arrived yet; `None` is the end marker.
    replies: VecDeque<Option<EventBatch>>,
    /// The last checkpoint, often older than the index.
    saved: Option<Vec<u8>>,
    delivered: u32,
}

impl World {
    fn new(seed: u64, offload: Offload) -> Self {
        let mut rng = SplitMix(seed);
        let (block_size, canonical) = SHAPES[rng.below(SHAPES.len() as u64) as usize];
        let room = 1_500 / block_size as usize;
        let engine = Engine::new(block_size, room, room * 2, offload);
        let options = Options {
            block_size: canonical,
            capacity: room as u64,
            ..Options::default()
        };
        let rig = Rig::new(&options);
        Self {
            rng,
            engine,
            rig,
            canonical,
            replies: VecDeque::new(),
            saved: None,
            delivered: 0,
        }
    }

    /// Performs a random engine action. Returns the resulting message, if any.
    fn step(&mut self) -> Option<EventBatch> {
        match self.rng.below(100) {
            0..=84 => {
                let prompt = prompt(&mut self.rng, 420);
                self.engine.serve(&prompt, &mut self.rng)
            }
            85..=98 => self.engine.evict_any(&mut self.rng),
            _ => self.engine.clear(),
        }
    }

    /// Delivers a live message. Every third time, the changes are sent to the index only with the next message.
    fn deliver(&mut self, batch: EventBatch) {
        self.delivered += 1;
        if self.delivered.is_multiple_of(3) {
            self.rig.members[0].source.live(self.rig.now, batch);
        } else {
            self.rig.live(0, batch);
        }
    }

    /// Queues the engine's replies to new replay requests.
    fn queue_replies(&mut self) {
        for from in std::mem::take(&mut self.rig.members[0].replays) {
            let kept = self.engine.log.iter().filter(|b| b.seq >= from).cloned().map(Some);
            self.replies.extend(kept);
            self.replies.push_back(None);
        }
    }

    fn deliver_reply(&mut self) -> bool {
        self.queue_replies();
        let Some(reply) = self.replies.pop_front() else {
            return false;
        };
        match reply {
            Some(batch) => self.rig.replayed(0, batch),
            None => self.rig.end_replay(ReplayEnd::Complete),
        }
        true
    }

    fn reconnect(&mut self) {
        self.replies.clear();
        self.rig.members[0].replays.clear();
        self.rig.members[0].source.disconnected(self.rig.now);
        self.rig.members[0].source.connected(self.rig.now);
        self.rig.settle();
    }

    fn compare(&mut self, seed: u64) {
        self.rig.settle();
        for _ in 0..10 {
            let prompt = prompt(&mut self.rng, 420);
            let held = self.engine.held_tokens(&prompt, self.canonical);
            let hit = self.rig.hit(&prompt);
            let shape = (self.engine.block_size, self.canonical);
            assert_eq!(hit.0, held.0, "seed {seed}, {} tokens, {shape:?}", prompt.len());
            if shape.0.is_multiple_of(shape.1) || shape.1.is_multiple_of(shape.0) {
                assert_eq!(hit.1, held.1, "seed {seed}, {} tokens, {shape:?}", prompt.len());
            } else {
                // If engine blocks straddle canonical blocks, the block after a partly held block isn't reported.
                assert!(hit.1 <= held.1, "seed {seed}, {} tokens, {shape:?}", prompt.len());
            }
        }
        assert_eq!(self.rig.audit(0), AuditOutcome::Equal, "seed {seed}");
        assert_eq!(self.rig.members[0].source.stats().unanchored, 0, "seed {seed}");
    }
}

fn undisturbed(offload: Offload, seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut world = World::new(seed, offload);
        world.rig.fresh(0);
        for i in 0..60 {
            if let Some(batch) = world.step() {
                world.deliver(batch);
            }
            if i % 20 == 0 {
                world.compare(seed);
            }
        }
        world.compare(seed);
        assert_eq!(world.rig.sync_state(0), SyncState::Exact, "seed {seed}");
    }
}

#[test]
fn random_gpu_histories_match_the_model() {
    undisturbed(Offload::None, 0..27);
}

#[test]
fn random_histories_match_with_cpu_events_without_tokens() {
    undisturbed(Offload::Bare, 1_000..1_027);
}

#[test]
fn random_histories_match_with_cpu_events_with_tokens() {
    undisturbed(Offload::Described, 2_000..2_027);
}

#[test]
fn random_histories_match_despite_faults() {
    for seed in 3_000..3_072 {
        let offload = [Offload::None, Offload::Bare, Offload::Described][seed as usize % 3];
        let mut world = World::new(seed, offload);
        world.reconnect();
        for _ in 0..120 {
            match world.rng.below(100) {
                // The message is lost.
                0..=14 => drop(world.step()),
                // A duplicate.
                15..=22 => {
                    if let Some(batch) = world.engine.log.iter().rev().nth(world.rng.below(4) as usize).cloned() {
                        world.rig.live(0, batch);
                    }
                }
                23..=27 => world.reconnect(),
                28..=29 => {
                    world.engine.restart();
                    for _ in 0..world.rng.below(12) {
                        world.step();
                    }
                    world.reconnect();
                }
                30..=55 => {
                    world.deliver_reply();
                }
                56..=60 => world.rig.tick(1_100),
                61..=62 => world.saved = Some(world.rig.members[0].source.checkpoint()),
                63..=64 => world.restart_agent(),
                _ => {
                    if let Some(batch) = world.step() {
                        world.deliver(batch);
                    }
                }
            }
        }
        world.quiet();
        world.compare(seed);
        assert_eq!(world.rig.sync_state(0), SyncState::Exact, "seed {seed}");
    }
}

impl World {
    /// Lets the stream idle until the source has found lost messages.
    fn quiet(&mut self) {
        for _ in 0..6 {
            while self.deliver_reply() {}
            self.rig.tick(1_100);
        }
        while self.deliver_reply() {}
    }

    /// Restarts the agent from its current state or from an older checkpoint.
    fn restart_agent(&mut self) {
        let last = self.saved.take().filter(|_| self.rng.happens(50));
        let bytes = last.unwrap_or_else(|| self.rig.members[0].source.checkpoint());
        let config = self.rig.members[0].source.config().clone();
        self.rig.members[0].source = Source::restore(config, self.rig.now, &bytes).unwrap();
        self.rig.register(0);
        self.reconnect();
    }
}

#[test]
fn lost_events_leave_no_stale_blocks_after_cache_replacement() {
    for seed in 4_000..4_020 {
        let mut world = World::new(seed, Offload::None);
        let options = Options {
            block_size: world.canonical,
            capacity: world.engine.capacity as u64,
            replay: false,
            ..Options::default()
        };
        world.rig.members[0].source = Source::new(config(&options), world.rig.now);
        world.rig.register(0);
        world.rig.members[0].source.connected(world.rig.now);
        for _ in 0..40 {
            if let Some(batch) = world.step() {
                world.rig.live(0, batch);
            }
        }
        for _ in 0..30 {
            world.step();
        }
        let mut stored = 0;
        while stored <= world.engine.capacity {
            if let Some(batch) = world.step() {
                for event in &batch.events {
                    if let cairn_ingest::EngineEvent::Stored(event) = event {
                        stored += event.hashes.len();
                    }
                }
                world.rig.live(0, batch);
            }
        }
        // Blocks whose parent is unknown show that the engine still holds blocks from before.
        let is_exact = world.rig.sync_state(0) == SyncState::Exact;
        let waiting = world.rig.members[0].source.stats().quarantined;
        assert!(is_exact || waiting > 0, "seed {seed}");
        for _ in 0..50 {
            let prompt = prompt(&mut world.rng, 420);
            let (claimed, real) = (
                world.rig.hit(&prompt).0,
                world.engine.held_tokens(&prompt, world.canonical).0,
            );
            assert!(claimed <= real, "seed {seed}: {claimed} claimed, {real} held");
        }
        assert_eq!(world.rig.audit(0), AuditOutcome::Equal, "seed {seed}");
    }
}
