//! Like [`Mirrored`], but one engine message in a hundred is lost and must be replayed.

use std::collections::VecDeque;

use cairn_blocks::BlockKey;
use cairn_ingest::{Effect, EventBatch, ReplayEnd};

use crate::index_under_test::IndexUnderTest;
use crate::log::{Event, Log, mix};
use crate::mirror::{Mirrored, NOW};

/// Number of messages per lost message.
const LOSS_INTERVAL: u64 = 100;
/// Time after which an idle source checks whether the last message was lost.
const IDLE_MS: u64 = 2_000;

/// The event path, and the lost messages of each worker that were not replayed yet.
pub struct Lossy {
    inner: Mirrored,
    lost: Vec<VecDeque<EventBatch>>,
    sent: u64,
    now: u64,
}

impl Lossy {
    /// Replays lost messages at the source's request.
    fn serve_replays(&mut self, worker: u32) {
        let now = NOW.after(self.now);
        // Terminates: a replay contains all missing messages, so the source requests another only after another loss.
        while let Some(effect) = self.inner.sources[worker as usize].poll_effect() {
            let Effect::RequestReplay { from } = effect else {
                panic!("unexpected effect after a lost message: {effect:?}");
            };
            let source = &mut self.inner.sources[worker as usize];
            for batch in self.lost[worker as usize].drain(..) {
                assert!(batch.seq >= from, "the source skipped a lost message");
                source.replayed(now, batch);
            }
            source.replay_ended(now, ReplayEnd::Complete);
        }
        self.inner.apply_batches(worker);
    }
}

impl IndexUnderTest for Lossy {
    type Batch = Vec<(u32, EventBatch)>;
    type Key = BlockKey;

    fn new(log: &Log) -> Self {
        let mut lossy = Self {
            inner: Mirrored::with_replay(log, true),
            lost: (0..log.workers).map(|_| VecDeque::new()).collect(),
            sent: 0,
            now: 0,
        };
        (0..log.workers).for_each(|worker| lossy.serve_replays(worker));
        lossy
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Self::Batch {
        self.inner.prepare(log, events)
    }

    fn ingest(&mut self, batch: &mut Self::Batch) {
        let mut idle = Vec::new();
        for (worker, batch) in batch.drain(..) {
            self.sent += 1;
            if mix(self.sent).is_multiple_of(LOSS_INTERVAL) {
                self.lost[worker as usize].push_back(batch);
                idle.push(worker);
            } else {
                self.inner.sources[worker as usize].live(NOW.after(self.now), batch);
                self.serve_replays(worker);
            }
        }
        // If the last message is lost, no gap shows: the source finds the loss when idle.
        if !idle.is_empty() {
            self.now += IDLE_MS;
        }
        for worker in idle {
            self.inner.sources[worker as usize].tick(NOW.after(self.now));
            self.serve_replays(worker);
        }
    }

    fn find(&mut self, query: &mut Vec<BlockKey>) {
        self.inner.find(query);
    }

    fn result(&self, out: &mut Vec<(u32, u32)>) {
        self.inner.result(out);
    }

    fn mapped_bytes(&self) -> usize {
        self.inner.mapped_bytes()
    }
}
