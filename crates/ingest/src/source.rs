//! Follows the event stream of one engine rank, from decoded messages to batches for the index.

mod reuse;
mod stats;
mod terms;

use std::collections::VecDeque;

use cairn_blocks::BlockKey;
use cairn_index::{Batch, BatchOutcome, DegradedReason, HolderDigest, Incarnation, Seq, SyncState};

use crate::mirror::{Mirror, MirrorConfig};
use crate::outbox::{NextStep, Outbox, ReportedBlocks};
use crate::session::{Session, Step};
use crate::{EngineEvent, EventBatch, Millis, RefusalReason};

pub use reuse::{CacheTraits, EngineReuse, Hidden, PromptEnd};
pub use stats::SourceStats;
pub use terms::{AuditOutcome, Effect, HolderAudit, Registration, ReplayEnd, Served, SourceConfig};

/// Prompt tokens in full blocks that a rank must compute without an event to count as silent.
const SILENT_TOKENS: u64 = 1_024;
/// Minimum time without an event of a silent rank.
const SILENT_MS: u64 = 10_000;
/// After a block with an unknown parent, the source counts as exact again once the engine has replaced 1/`ORPHAN_GAP`
/// of the cache.
const ORPHAN_GAP: u64 = 16;
/// Most effects in the queue. More means that the caller doesn't poll.
const MAX_EFFECTS: usize = 64;

/// Problems that end once the engine has replaced the whole cache, each as the GPU store count at which the problem
/// ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Unknown {
    /// Events were lost for good.
    pub(crate) gap_ends: Option<u64>,
    /// Blocks were left out because the mirror was full.
    pub(crate) bound_ends: Option<u64>,
}

/// The event stream of one engine rank.
#[derive(Debug)]
pub struct Source {
    pub(crate) config: SourceConfig,
    pub(crate) session: Session,
    pub(crate) mirror: Mirror,
    pub(crate) outbox: Outbox,
    pub(crate) unknown: Unknown,
    /// Rank of the connection, if known.
    rank: Option<u32>,
    /// The last gap may still turn out to be none, because the replay socket didn't reply.
    tentative_gap: bool,
    asleep: bool,
    silent: bool,
    /// When the engine last sent an event or was seen idle, and the engine's counters at that time.
    quiet_from: Option<(Millis, Served)>,
    effects: VecDeque<Effect>,
    counts: SourceStats,
    /// Buffer for the session's steps.
    steps: Vec<Step>,
}

impl Source {
    /// A source without a checkpoint.
    #[must_use]
    pub fn new(config: SourceConfig, now: Millis) -> Self {
        let mirror = Mirror::new(mirror_config(&config));
        let session = Session::new(config.replay, now);
        Self::from_parts(config, session, mirror, Outbox::default(), Unknown::default())
    }

    pub(crate) fn from_parts(
        config: SourceConfig,
        session: Session,
        mirror: Mirror,
        outbox: Outbox,
        unknown: Unknown,
    ) -> Self {
        Self {
            config,
            session,
            mirror,
            outbox,
            unknown,
            rank: None,
            tentative_gap: false,
            asleep: false,
            silent: false,
            quiet_from: None,
            effects: VecDeque::new(),
            counts: SourceStats::default(),
            steps: Vec::new(),
        }
    }

    /// The source's settings.
    #[must_use]
    pub fn config(&self) -> &SourceConfig {
        &self.config
    }

    /// Sets the rank of the connection. Messages that name another rank are counted, but applied all the same.
    pub fn set_rank(&mut self, rank: u32) {
        self.rank = Some(rank);
    }

    /// Sets how many engine blocks the mirror keeps at most. While blocks are left out, the source is degraded.
    pub fn set_max_blocks(&mut self, blocks: usize) {
        self.mirror.set_max_blocks(blocks);
    }

    /// Sets what the engine's API says about the caches.
    pub fn set_traits(&mut self, traits: CacheTraits) {
        self.mirror.set_traits(traits);
    }

    /// The incarnation to resume in the next registration; `None` to begin a new incarnation.
    #[must_use]
    pub fn resume(&self) -> Option<Incarnation> {
        self.outbox.registration().map(|r| r.incarnation)
    }

    /// The current registration.
    #[must_use]
    pub fn registration(&self) -> Option<&Registration> {
        self.outbox.registration()
    }

    /// The index accepted a registration.
    pub fn registered(&mut self, _now: Millis, registration: Registration) {
        self.outbox.registered(registration, &mut self.mirror);
    }

    /// The subscription to the engine's events was established, for the first time or again. Replies to earlier replay requests
    /// must not arrive after this.
    pub fn connected(&mut self, now: Millis) {
        self.effects
            .retain(|effect| !matches!(effect, Effect::RequestReplay { .. }));
        self.session.connected(now);
        self.run_steps();
    }

    /// The subscription to the engine's events broke.
    pub fn disconnected(&mut self, _now: Millis) {
        self.session.disconnected();
    }

    /// A live message arrived.
    pub fn live(&mut self, now: Millis, mut batch: EventBatch) {
        self.live_from(now, &mut batch);
    }

    /// A live message arrived, whose buffers the caller wants to reuse. Takes the message out of `batch` only if it
    /// can't be applied at once.
    pub fn live_from(&mut self, now: Millis, batch: &mut EventBatch) {
        if self.session.accept_next(now, batch) {
            self.apply(batch);
        } else {
            self.session.live(now, std::mem::take(batch));
            self.run_steps();
        }
    }

    /// A message arrived from the replay socket.
    pub fn replayed(&mut self, now: Millis, batch: EventBatch) {
        self.session.replayed(now, batch);
        self.run_steps();
    }

    /// A replay ended.
    pub fn replay_ended(&mut self, now: Millis, end: ReplayEnd) {
        self.session.replay_ended(now, end);
        self.run_steps();
    }

    /// Sets the start time of the engine's process, in any unit. A changed value means that the engine restarted.
    pub fn process_started(&mut self, now: Millis, start: u64) {
        self.session.process_started(now, start);
        self.run_steps();
    }

    /// Sets whether the engine sleeps. A sleeping engine has no cache, whether or not an event said so.
    pub fn asleep(&mut self, _now: Millis, asleep: bool) {
        self.asleep = asleep;
        self.purge_if_asleep();
    }

    /// Sets the engine's counters. If the engine fills blocks while no event arrives, the rank is silent. A prompt that
    /// is in the cache up to the last block fills none, so requests without events are no evidence.
    pub fn served(&mut self, now: Millis, mut served: Served) {
        served.block_tokens = served.block_tokens.max(self.mirror.stored_tokens());
        let has_messages = self.session.cursor().0 > 0;
        if served.computed_tokens > 0 && !has_messages && self.config.events && !self.config.replay {
            // The engine may have sent messages before the agent subscribed.
            self.unknown.gap_ends = Some(self.replaced_at());
        }
        let (since, from) = *self.quiet_from.get_or_insert((now, served));
        let stored = served.stored_since(&from);
        if stored == 0 {
            self.quiet_from = Some((now, served));
        } else if stored >= SILENT_TOKENS + served.unfinished() && now.since(since) >= SILENT_MS {
            // An engine with hidden states publishes a request's pages only when the request ends.
            self.silent |= served.in_progress == 0 || self.mirror.ends().guesses.is_none();
        }
    }

    /// Records how many tokens the engine reused of a prompt with these block keys. Confirms or drops unverified
    /// blocks.
    ///
    /// With the root key of the prompt's namespace, also learns blocks whose events were lost.
    pub fn cached_tokens(&mut self, root: Option<BlockKey>, keys: &[BlockKey], cached: u32) {
        // No events are missing otherwise.
        if self.unknown.gap_ends.is_some() && self.mirror.observe_cached(root, keys, cached) {
            // The blocks that were just reused are gone only after another full cache replacement.
            self.unknown.gap_ends = Some(self.replaced_at());
        }
    }

    /// Records the end of a prompt, for which the source's [`EngineReuse`] has asked.
    pub fn prompt_sent(&mut self, prompt: PromptEnd) {
        self.mirror.observe_prompt(prompt);
    }

    /// An engine lacked the block with this key, although the index listed it in one of this source's caches outside of the GPU.
    pub fn missed_block(&mut self, key: BlockKey) {
        self.mirror.drop_missed(key);
    }

    /// Checks timeouts. Call this method about every 100 ms.
    pub fn tick(&mut self, now: Millis) {
        self.session.tick(now);
        self.run_steps();
        self.purge_if_asleep();
    }

    /// The next thing that the caller must do.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// The next batch to send, oldest first. `None` if nothing changed, too many batches are unacknowledged, or the
    /// source isn't registered. Returns a batch again only for a retransmission.
    pub fn next_batch(&mut self, _now: Millis) -> Option<&Batch> {
        let sync_state = self.sync_state();
        self.outbox.next_batch(&mut self.mirror, sync_state)
    }

    /// The index replied to a batch.
    pub fn acked(&mut self, _now: Millis, incarnation: Incarnation, seq: Seq, outcome: &BatchOutcome) {
        match self.outbox.acked(incarnation, seq, outcome, &mut self.mirror) {
            NextStep::Continue => {}
            NextStep::Reregister => {
                self.outbox.reset();
                self.push_effect(Effect::Reregister);
            }
            NextStep::Stop(current) => self.push_effect(Effect::Stop { current }),
        }
    }

    /// The connection to the index broke. Unacknowledged batches are sent again after the next registration.
    pub fn push_stream_lost(&mut self) {
        self.outbox.resend();
    }

    /// Compares what the index holds after batch `seq` with what was reported, and reports all blocks again on a
    /// mismatch.
    pub fn audit(&mut self, now: Millis, seq: Seq, holders: &[HolderAudit]) -> AuditOutcome {
        self.outbox.audit(now, seq, holders, &mut self.mirror)
    }

    /// Start time of the engine process whose blocks this source tracks, if known. See [`Source::process_started`].
    #[must_use]
    pub fn process_start(&self) -> Option<u64> {
        self.session.cursor().3
    }

    /// What the index may claim about the source.
    #[must_use]
    pub fn sync_state(&self) -> SyncState {
        let reason = if !self.config.events {
            DegradedReason::NoEvents
        } else if self.silent {
            DegradedReason::Silent
        } else if self.session.is_replaying() || self.session.is_disconnected() {
            DegradedReason::Replaying
        } else if self.unknown.gap_ends.is_some() {
            DegradedReason::Gap
        } else if self.unknown.bound_ends.is_some() {
            DegradedReason::Bounded
        } else if self.mirror.inexact().is_some() {
            DegradedReason::Hybrid
        } else {
            return SyncState::Exact;
        };
        SyncState::Degraded(reason)
    }

    /// Number and digest of the blocks that the index holds after applying everything that was reported, by tier.
    #[must_use]
    pub fn reported(&self) -> Vec<HolderDigest> {
        self.mirror.known().to_vec()
    }

    /// The engine's cache reuse. After a change, register the source again with an updated description.
    #[must_use]
    pub fn reuse(&self) -> EngineReuse {
        self.mirror.reuse()
    }

    /// The engine's number of the last applied message, and an upper bound of the changes that aren't in a batch yet.
    #[must_use]
    pub fn progress(&self) -> (Option<u64>, u64) {
        (self.session.cursor().0.checked_sub(1), self.mirror.backlog())
    }

    /// Counters and gauges for metrics.
    #[must_use]
    pub fn stats(&self) -> SourceStats {
        let (mirror, outbox) = (self.mirror.stats(), self.outbox.stats());
        let (engine_seq, pending) = self.progress();
        let mut refused = self.counts.refused.clone();
        mirror
            .refused
            .iter()
            .for_each(|(reason, n)| refused.add_many(reason, n));
        let held_blocks: Vec<u64> = (0..self.mirror.known().len())
            .map(|t| self.mirror.blocks().held(t))
            .collect();
        SourceStats {
            refused,
            blocks: held_blocks.iter().sum(),
            held_blocks,
            engine_seq,
            unverified: mirror.unverified,
            unverified_confirmed: mirror.confirmed,
            unverified_removed: mirror.refuted,
            unverified_expired: mirror.dropped,
            quarantined: mirror.quarantined as u64,
            cleared_outer: mirror.cleared_outer,
            buffered: self.session.buffered() as u64,
            outbox: pending,
            unacked: self.outbox.in_flight() as u64,
            resent: outbox.resent,
            window_full: outbox.window_full,
            unknown_anchors: outbox.unknown_anchors,
            mismatches: outbox.mismatches,
            full_repairs: outbox.full_repairs + mirror.overflows,
            unanchored: mirror.unanchored,
            mirror_bytes: mirror.memory_bytes as u64,
            ..self.counts.clone()
        }
    }

    /// Carries out what the session decided.
    fn run_steps(&mut self) {
        let mut steps = std::mem::take(&mut self.steps);
        self.session.take_steps(&mut steps);
        for step in steps.drain(..) {
            match step {
                Step::Apply(batch) => self.apply(&batch),
                Step::Restart => {
                    self.counts.restarts += 1;
                    self.mirror.restart();
                    self.outbox.reset();
                    self.unknown = Unknown::default();
                    (self.silent, self.quiet_from) = (false, None);
                    self.push_effect(Effect::Reregister);
                }
                Step::NoGap => {
                    if self.tentative_gap {
                        self.end_gap();
                    }
                }
                Step::Gap { is_final: false, .. } => {
                    // A known gap stays a gap.
                    if self.unknown.gap_ends.is_none() {
                        self.tentative_gap = true;
                        self.begin_gap(false);
                    }
                }
                Step::Gap { lost, is_final: true } => {
                    self.tentative_gap = false;
                    self.counts.gaps += 1;
                    self.counts.lost_batches += lost;
                    self.begin_gap(true);
                }
                Step::RequestReplay { from } => {
                    self.counts.replays += 1;
                    self.push_effect(Effect::RequestReplay { from });
                }
                Step::Refused(reason) => self.counts.refused.add(reason),
            }
        }
        self.steps = steps;
    }

    fn apply(&mut self, batch: &EventBatch) {
        self.counts.messages += 1;
        self.counts.events += batch.events.len() as u64;
        if matches!((batch.rank, self.rank), (Some(named), Some(own)) if named != own) {
            self.counts.rank_mismatches += 1;
        }
        self.silent = false;
        self.quiet_from = None;
        for reason in &batch.refused {
            self.counts.refused.add(*reason);
        }
        if batch.seq == 0 && self.unknown.gap_ends.is_some() {
            // This message is the engine's first.
            self.end_gap();
        }
        self.mirror.apply_all(&batch.events);
        if batch.events.contains(&EngineEvent::Cleared) {
            // The engine holds no block from before, so nothing about the cache is unknown.
            self.unknown = Unknown::default();
        }
        if batch.refused.contains(&RefusalReason::TooLarge) {
            // The lost events may have stored or removed any block, and a replay would lose them again.
            self.tentative_gap = false;
            self.counts.gaps += 1;
            self.begin_gap(true);
        }
        self.end_problems();
        if self.unknown == Unknown::default() {
            self.mirror.check_size();
        }
    }

    /// Ends the problems of which the engine has replaced all blocks.
    fn end_problems(&mut self) {
        let stores = self.mirror.gpu_stores();
        if self.unknown.gap_ends.is_some_and(|end| stores >= end) {
            self.mirror.drop_unverified();
            self.unknown.gap_ends = None;
            self.tentative_gap = false;
        }
        if self.unknown.gap_ends.is_none() && self.mirror.orphans() > 0 {
            // Routers now report what the engine reuses. If the reports show more unknown blocks, the gap lasts longer.
            self.unknown.gap_ends = Some(stores.saturating_add(self.mirror.cache_blocks() / ORPHAN_GAP + 1));
        }
        if self.mirror.take_overflow() {
            self.unknown.bound_ends = Some(self.replaced_at());
        } else if self.unknown.bound_ends.is_some_and(|end| stores >= end) {
            self.unknown.bound_ends = None;
        }
    }

    /// The GPU store count at which the engine will have replaced all currently cached blocks.
    fn replaced_at(&self) -> u64 {
        self.mirror.gpu_stores().saturating_add(self.mirror.cache_blocks())
    }

    pub(crate) fn begin_gap(&mut self, is_final: bool) {
        self.mirror.distrust_all(is_final);
        self.unknown.gap_ends = Some(self.replaced_at());
    }

    /// No event was lost after all.
    fn end_gap(&mut self) {
        self.tentative_gap = false;
        self.mirror.trust_all();
        self.unknown.gap_ends = None;
    }

    fn purge_if_asleep(&mut self) {
        if self.asleep && self.mirror.blocks().held_anywhere() > 0 {
            self.counts.purges += 1;
            self.mirror.clear();
            self.unknown = Unknown::default();
        }
    }

    fn push_effect(&mut self, effect: Effect) {
        if self.effects.back() != Some(&effect) && self.effects.len() < MAX_EFFECTS {
            self.effects.push_back(effect);
        }
    }
}

pub(crate) fn mirror_config(config: &SourceConfig) -> MirrorConfig {
    MirrorConfig {
        seed: config.seed,
        pool: config.pool.clone(),
        block_size: config.block_size,
        tiers: config.tiers.clone(),
        multimodal: config.multimodal,
        max_blocks: SourceConfig::MAX_BLOCKS,
        capacity: config.capacity_blocks,
    }
}
