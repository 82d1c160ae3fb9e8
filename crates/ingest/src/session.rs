//! Puts the messages of one engine in order: requests a replay for gaps, and distinguishes a restart from reordering.

mod recent;
mod unattributed;

use std::collections::BTreeMap;

use crate::{EventBatch, Millis, RefusalReason, ReplayEnd};
pub(crate) use recent::Recent;
use unattributed::Unattributed;

/// Most live messages that are buffered while a replay runs. The engine's own replay buffer holds 10,000.
const MAX_BUFFERED: usize = 16 << 10;
/// Most tokens in these messages: 32 MiB.
const MAX_BUFFERED_TOKENS: usize = 8 << 20;
/// An idle stream requests a replay this often, because nothing follows a lost last message that would reveal the gap.
const IDLE_POLL_MS: u64 = 1_000;
/// Most replays for one gap. One replay may not be enough, because the engine can publish a message between a replay
/// and the next live message.
const MAX_ATTEMPTS: u32 = 3;
/// Failed replays after which the gap is accepted. A restarting engine opens sockets one by one, so some replays may
/// fail.
const MAX_FAILURES: u32 = 4;
/// Pause after a failed replay.
const RETRY_PAUSE_MS: u64 = 250;
/// A replay without any message for this long has failed, even if the caller didn't report that.
const REPLAY_TIMEOUT_MS: u64 = 15_000;
/// Milliseconds after a restart during which the start time of the ended process may still be reported. The start time
/// is read less often than events arrive.
const STALE_START_MS: u64 = 30_000;

/// What the source must do next.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Step {
    /// Apply the next message.
    Apply(EventBatch),
    /// The engine restarted: forget all blocks.
    Restart,
    /// Messages before the next message were lost, or may have been.
    Gap {
        /// How many are known to be lost.
        lost: u64,
        /// `false` while a later replay may still show that nothing was lost.
        is_final: bool,
    },
    /// Nothing was lost in the last gap that wasn't final.
    NoGap,
    /// Request a replay from the engine.
    RequestReplay {
        /// Sequence number of the first message.
        from: u64,
    },
    /// A message was rejected.
    Refused(RefusalReason),
}

/// What happens to live messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// There is no subscription.
    Disconnected,
    /// Live messages are applied at once.
    Live,
    /// Live messages are buffered until a replay ends.
    Replaying {
        /// The replay begins with the last applied message, to check that the engine still has that message.
        verify: bool,
        /// Requests so far, this one included.
        attempts: u32,
        /// When the last message of the replay arrived.
        since: Millis,
        /// The last request failed, and the next request is due at this time.
        retry_at: Option<Millis>,
    },
}

/// The order of one event stream.
#[derive(Debug)]
pub(crate) struct Session {
    can_replay: bool,
    phase: Phase,
    /// Sequence number of the next message to apply.
    next: u64,
    recent: Recent,
    /// Engine time of the last applied message, in Unix seconds.
    last_ts: f64,
    /// Live messages that wait for a replay, by sequence number.
    buffer: BTreeMap<u64, EventBatch>,
    buffered_tokens: usize,
    /// Replay requests that haven't ended. Only the end of the last request counts.
    outstanding: u32,
    /// The current replay has sent a message.
    has_reply: bool,
    /// Since the last reconnect, nothing has shown that the engine didn't restart.
    unverified: bool,
    /// The messages since then, if there is no replay.
    unattributed: Unattributed,
    last_activity: Millis,
    process_start: Option<u64>,
    /// Start time of the process that ended with the last restart, and when that was noticed.
    ended_process: Option<(u64, Millis)>,
    steps: Vec<Step>,
}

impl Session {
    pub(crate) fn new(can_replay: bool, now: Millis) -> Self {
        Self::resume(can_replay, now, 0, Recent::default(), 0.0, None)
    }

    pub(crate) fn resume(
        can_replay: bool,
        now: Millis,
        next: u64,
        recent: Recent,
        last_ts: f64,
        process_start: Option<u64>,
    ) -> Self {
        Self {
            can_replay,
            phase: Phase::Disconnected,
            next,
            recent,
            last_ts,
            buffer: BTreeMap::new(),
            buffered_tokens: 0,
            outstanding: 0,
            has_reply: false,
            unverified: false,
            unattributed: Unattributed::default(),
            last_activity: now,
            process_start,
            ended_process: None,
            steps: Vec::new(),
        }
    }

    /// Swaps the next steps with an empty list.
    pub(crate) fn take_steps(&mut self, into: &mut Vec<Step>) {
        std::mem::swap(&mut self.steps, into);
    }

    pub(crate) fn is_replaying(&self) -> bool {
        matches!(self.phase, Phase::Replaying { .. })
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        self.phase == Phase::Disconnected
    }

    pub(crate) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// What a checkpoint stores: the next sequence number, the last messages, the engine time of the last message, and
    /// the start time of the engine's process.
    pub(crate) fn cursor(&self) -> (u64, &Recent, f64, Option<u64>) {
        (self.next, &self.recent, self.last_ts, self.process_start)
    }

    /// The subscription was established. Requests the last applied message again, to check that the engine didn't restart.
    pub(crate) fn connected(&mut self, now: Millis) {
        self.clear_buffer();
        self.outstanding = 0;
        self.last_activity = now;
        self.unverified = self.next > 0;
        self.unattributed = Unattributed::default();
        if self.can_replay {
            self.replay(now, self.unverified, 1);
        } else {
            self.phase = Phase::Live;
        }
    }

    pub(crate) fn disconnected(&mut self) {
        self.clear_buffer();
        self.outstanding = 0;
        // The process that sent the kept messages may have ended with the connection, so the next start time says
        // nothing about these messages.
        self.unattributed = Unattributed::default();
        self.phase = Phase::Disconnected;
    }

    /// Whether a live message can be applied at once. The caller must then do so. Any other message must be passed to
    /// [`Session::live`].
    pub(crate) fn accept_next(&mut self, now: Millis, batch: &EventBatch) -> bool {
        let is_next = self.phase == Phase::Live && batch.seq == self.next && !self.unverified && self.steps.is_empty();
        if is_next {
            self.last_activity = now;
            self.note(batch);
        }
        is_next
    }

    /// A live message arrived.
    pub(crate) fn live(&mut self, now: Millis, batch: EventBatch) {
        self.last_activity = now;
        match self.phase {
            Phase::Disconnected => {
                // A message proves that the subscription exists, even if the caller didn't report the subscription yet.
                self.connected(now);
                self.live(now, batch);
            }
            Phase::Replaying { .. } => self.buffer_message(batch),
            Phase::Live if batch.seq < self.next => self.repeated(now, batch),
            Phase::Live if self.can_replay && (batch.seq > self.next || self.unverified) => {
                self.buffer_message(batch);
                self.replay(now, self.unverified, 1);
            }
            Phase::Live => {
                self.skip_to(batch.seq);
                self.unverified = self.unverified && self.unattributed.keep(now, &batch);
                self.apply(batch);
            }
        }
    }

    /// A message arrived from the replay socket.
    pub(crate) fn replayed(&mut self, now: Millis, batch: EventBatch) {
        self.last_activity = now;
        self.has_reply = true;
        if let Phase::Replaying { since, .. } = &mut self.phase {
            *since = now;
        }
        if batch.seq < self.next {
            return self.repeated(now, batch);
        }
        if batch.seq == self.next {
            self.verified();
            self.apply(batch);
        } else if self.outstanding > 1 {
            // The message belongs to an older replay request. The newer request will bring the earlier messages.
            self.buffer_message(batch);
        } else {
            self.skip_to(batch.seq);
            self.unverified = false;
            self.apply(batch);
        }
        self.drain_buffer();
    }

    pub(crate) fn replay_ended(&mut self, now: Millis, end: ReplayEnd) {
        self.last_activity = now;
        self.outstanding = match end {
            ReplayEnd::Complete => self.outstanding.saturating_sub(1),
            ReplayEnd::Failed => 0,
        };
        if self.outstanding > 0 {
            return;
        }
        let complete = end == ReplayEnd::Complete;
        if complete && self.unverified && !self.has_reply && self.phase != Phase::Disconnected {
            // An engine can always replay its last message, so this engine has restarted.
            return self.restart(now);
        }
        let Phase::Replaying { verify, attempts, .. } = self.phase else {
            return;
        };
        if !complete && attempts < MAX_FAILURES {
            let retry_at = Some(now.after(RETRY_PAUSE_MS));
            self.phase = Phase::Replaying {
                verify,
                attempts,
                since: now,
                retry_at,
            };
            return;
        }
        if complete {
            self.drain_buffer();
        }
        if !self.buffer.is_empty() && complete && attempts < MAX_ATTEMPTS {
            self.replay(now, false, attempts + 1);
        } else {
            if !complete {
                // Messages may have been lost, or the engine may have restarted. Until a newer message is applied, a replay on
                // an idle stream can still clarify that.
                let is_final = !self.buffer.is_empty();
                if self.unverified || !is_final {
                    self.steps.push(Step::Gap { lost: 0, is_final });
                }
                self.unverified &= !is_final;
            }
            self.accept_gaps();
            self.phase = Phase::Live;
        }
    }

    /// Sets the start time of the engine's process, in any unit.
    pub(crate) fn process_started(&mut self, now: Millis, start: u64) {
        let is_stale = |(ended, at): (u64, Millis)| ended == start && now.since(at) < STALE_START_MS;
        if self.ended_process.is_some_and(is_stale) {
            return;
        }
        if self.process_start.is_some_and(|before| before != start) {
            let messages = self.unattributed.take(now);
            self.restart(now);
            for batch in messages {
                self.skip_to(batch.seq);
                self.apply(batch);
            }
        }
        self.process_start = Some(start);
    }

    pub(crate) fn tick(&mut self, now: Millis) {
        match self.phase {
            Phase::Disconnected => {}
            Phase::Live => {
                if self.can_replay && self.outstanding == 0 && now.since(self.last_activity) >= IDLE_POLL_MS {
                    self.last_activity = now;
                    self.request_replay(self.unverified);
                } else if self.outstanding > 0 && now.since(self.last_activity) >= REPLAY_TIMEOUT_MS {
                    self.outstanding = 0;
                }
            }
            Phase::Replaying {
                verify,
                attempts,
                retry_at: Some(at),
                ..
            } => {
                if now >= at {
                    self.replay(now, verify, attempts + 1);
                }
            }
            Phase::Replaying {
                since, retry_at: None, ..
            } => {
                if now.since(since) >= REPLAY_TIMEOUT_MS {
                    self.replay_ended(now, ReplayEnd::Failed);
                }
            }
        }
    }

    /// Buffers live messages until a replay ends.
    fn replay(&mut self, now: Millis, verify: bool, attempts: u32) {
        self.phase = Phase::Replaying {
            verify,
            attempts,
            since: now,
            retry_at: None,
        };
        self.request_replay(verify);
    }

    /// Requests all messages from the next message on, or, to verify the engine, from the last applied message on.
    fn request_replay(&mut self, verify: bool) {
        self.has_reply = false;
        self.outstanding += 1;
        let from = if verify { self.next.saturating_sub(1) } else { self.next };
        self.steps.push(Step::RequestReplay { from });
    }

    /// The engine still has an applied message, so it didn't restart.
    fn verified(&mut self) {
        if std::mem::take(&mut self.unverified) {
            self.unattributed = Unattributed::default();
            self.steps.push(Step::NoGap);
        }
        if let Phase::Replaying { verify, .. } = &mut self.phase {
            *verify = false;
        }
    }

    /// A message arrived whose sequence number was applied before: a duplicate, or the first message after a restart.
    fn repeated(&mut self, now: Millis, batch: EventBatch) {
        match self.recent.content(batch.seq) {
            Some(content) if content == batch.content => {
                let expected = self.unverified || self.is_replaying();
                self.verified();
                // Replays that verify the engine begin with a known message.
                if !expected {
                    self.steps.push(Step::Refused(RefusalReason::Duplicate));
                }
            }
            Some(_) => self.restart_with(now, batch),
            // The sequence number is too old to compare the content. If this message is newer than the last message,
            // the engine restarted.
            None if batch.ts > self.last_ts && self.next > 0 => self.restart_with(now, batch),
            None => self.steps.push(Step::Refused(RefusalReason::Duplicate)),
        }
    }

    /// The engine restarted, as this message shows.
    fn restart_with(&mut self, now: Millis, batch: EventBatch) {
        self.restart(now);
        match self.phase {
            Phase::Replaying { .. } => self.buffer_message(batch),
            Phase::Disconnected | Phase::Live => {
                self.skip_to(batch.seq);
                self.apply(batch);
            }
        }
    }

    /// The engine restarted. Requests all messages if there is a replay socket.
    fn restart(&mut self, now: Millis) {
        self.steps.push(Step::Restart);
        self.next = 0;
        self.recent = Recent::default();
        self.last_ts = 0.0;
        if let Some(ended) = self.process_start.take() {
            self.ended_process = Some((ended, now));
        }
        self.unverified = false;
        self.unattributed = Unattributed::default();
        if self.phase != Phase::Disconnected {
            if self.can_replay {
                self.replay(now, false, 1);
            } else {
                self.phase = Phase::Live;
            }
        }
    }

    /// Accepts that the messages before `seq` are lost.
    fn skip_to(&mut self, seq: u64) {
        if seq > self.next {
            self.steps.push(Step::Gap {
                lost: seq - self.next,
                is_final: true,
            });
            self.next = seq;
        }
    }

    fn apply(&mut self, batch: EventBatch) {
        self.note(&batch);
        self.steps.push(Step::Apply(batch));
    }

    /// Records a message as applied.
    fn note(&mut self, batch: &EventBatch) {
        self.next = batch.seq.saturating_add(1);
        self.recent.push(batch.seq, batch.content);
        self.last_ts = batch.ts;
    }

    /// Buffers a message until the replay has brought the earlier messages.
    fn buffer_message(&mut self, batch: EventBatch) {
        let tokens = batch.weight();
        if self.buffer.len() >= MAX_BUFFERED || self.buffered_tokens + tokens > MAX_BUFFERED_TOKENS {
            self.steps.push(Step::Refused(RefusalReason::BufferFull));
            return;
        }
        self.buffered_tokens += tokens;
        if let Some(before) = self.buffer.insert(batch.seq, batch) {
            self.buffered_tokens -= before.weight();
        }
    }

    /// Applies the buffered messages that come next.
    fn drain_buffer(&mut self) {
        while let Some(entry) = self.buffer.first_entry() {
            if *entry.key() > self.next {
                return;
            }
            let batch = entry.remove();
            self.buffered_tokens -= batch.weight();
            if batch.seq == self.next {
                self.apply(batch);
            }
        }
    }

    /// Applies all buffered messages, despite the gaps.
    fn accept_gaps(&mut self) {
        while let Some((&seq, _)) = self.buffer.first_key_value() {
            self.skip_to(seq);
            self.drain_buffer();
        }
    }

    fn clear_buffer(&mut self) {
        self.buffer = BTreeMap::new();
        self.buffered_tokens = 0;
    }
}
