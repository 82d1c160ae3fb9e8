//! Sends batches to the index: numbered without gaps, limited in number, and repeated until acknowledged.

use std::collections::VecDeque;

use cairn_index::{Batch, BatchOutcome, DegradedReason, HolderDigest, HolderId, Incarnation, Op, Seq, SyncState};
use smallvec::SmallVec;

use crate::mirror::{Changes, Slot};
use crate::{AuditOutcome, HolderAudit, Millis, Registration};

/// Most batches without an acknowledgement. At 20 ms per round trip, full batches carry 3 M keys/s.
const MAX_WINDOW: usize = 16;
/// Batches whose digests are kept for audits: the window, and batches that are acknowledged while an audit's reply
/// travels.
const MAX_AUDITABLE: usize = 4 * MAX_WINDOW;
/// Shortest time between two full repairs after audits.
const REPAIR_INTERVAL_MS: u64 = 10_000;

/// What must follow an acknowledgement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NextStep {
    Continue,
    /// The index doesn't accept this incarnation any longer: register a new incarnation.
    Reregister,
    /// Another incarnation is current: stop.
    Stop(Incarnation),
}

/// The blocks whose changes an outbox reports.
pub(crate) trait ReportedBlocks {
    /// Whether all blocks must be reported again.
    fn is_full_report_due(&self) -> bool;
    /// Reports all blocks to a new registration with these holders. `clear` says whether the index may have older blocks.
    fn start_reports(&mut self, holders: &[HolderId], clear: bool);
    /// Reports all blocks again, because the index has other keys than expected.
    fn repair(&mut self);
    /// What the index holds, by holder, after applying everything that was reported.
    fn known(&self) -> &[HolderDigest];
    /// Whether the index may lack a change that isn't in a batch yet.
    fn has_changes(&self) -> bool;
    /// Upper bound of the changes that aren't in a batch yet.
    fn backlog(&self) -> u64;
    /// The ops of the next batch.
    fn next_batch(&mut self) -> Changes;
    /// Reports a chain down to `tail` again, because the index lacks a part of the chain.
    fn repeat_chain(&mut self, tail: Slot);
}

/// A batch in the window.
#[derive(Debug)]
struct Sent {
    batch: Batch,
    /// For each op, the block that a store ends with.
    tails: SmallVec<Option<Slot>, 4>,
}

/// The batches of one incarnation.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    registration: Option<Registration>,
    /// Batches without an acknowledgement, oldest first.
    window: VecDeque<Sent>,
    /// Position in the window of the next batch to send.
    unsent: usize,
    /// Number of the last batch that was built.
    last_seq: Seq,
    /// What the index must hold after each of the latest batches that left no change unreported. A busy source is always
    /// some batches ahead of an audit.
    auditable: VecDeque<(Seq, SmallVec<HolderDigest, 2>)>,
    /// The sync state that the agent last reported.
    sync_state: Option<SyncState>,
    /// When all blocks were last reported again after an audit.
    repaired_at: Option<Millis>,
    stats: OutboxStats,
}

/// Counters of an outbox.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OutboxStats {
    /// Stores that the index couldn't apply because the anchor is unknown.
    pub(crate) unknown_anchors: u64,
    /// Audits that found a difference between the index and what was reported.
    pub(crate) mismatches: u64,
    /// Times that all blocks were reported again within an incarnation.
    pub(crate) full_repairs: u64,
    /// Batches that were sent again.
    pub(crate) resent: u64,
    /// Times that a batch had to wait because the window was full.
    pub(crate) window_full: u64,
}

impl Outbox {
    /// The outbox of a registration from a checkpoint.
    pub(crate) fn restore(registration: Registration) -> Self {
        Self {
            last_seq: registration.seq,
            registration: Some(registration),
            ..Self::default()
        }
    }

    pub(crate) fn registration(&self) -> Option<&Registration> {
        self.registration.as_ref()
    }

    pub(crate) fn holders(&self) -> &[HolderId] {
        self.registration.as_ref().map_or(&[], |r| &r.holders)
    }

    /// Number of the last batch that was built.
    pub(crate) fn last_seq(&self) -> Seq {
        self.last_seq
    }

    /// Batches without an acknowledgement.
    pub(crate) fn in_flight(&self) -> usize {
        self.window.len()
    }

    pub(crate) fn stats(&self) -> OutboxStats {
        self.stats
    }

    /// Ends the incarnation. Nothing is sent until the next registration.
    pub(crate) fn reset(&mut self) {
        *self = Self {
            repaired_at: self.repaired_at,
            stats: self.stats,
            ..Self::default()
        };
    }

    /// The index accepted a registration. Sends again what the index lacks: the rest of the window, or all blocks if the
    /// index doesn't continue where this outbox stopped.
    pub(crate) fn registered(&mut self, registration: Registration, mirror: &mut impl ReportedBlocks) {
        // A restored or rebuilt index can give the same incarnation other ids.
        let is_same = self.registration.as_ref().is_some_and(|r| {
            (r.source, r.incarnation, &r.holders)
                == (registration.source, registration.incarnation, &registration.holders)
        });
        let in_window = registration.seq.0 + 1 >= self.first_seq() && registration.seq <= self.last_seq;
        self.sync_state = None;
        self.unsent = 0;
        if registration.resumed && is_same && in_window {
            // The old connection may still deliver the window, so its numbers can't go to a full report.
            self.drop_up_to(registration.seq);
            if mirror.is_full_report_due() {
                self.auditable.clear();
                mirror.start_reports(&registration.holders, true);
                self.stats.full_repairs += 1;
            }
        } else {
            self.window.clear();
            self.auditable.clear();
            mirror.start_reports(&registration.holders, registration.resumed);
            if registration.resumed {
                self.last_seq = registration.seq;
                self.stats.full_repairs += 1;
            } else {
                self.last_seq = Seq(0);
                // The index sets this state for every new incarnation.
                self.sync_state = Some(SyncState::Degraded(DegradedReason::Replaying));
            }
        }
        self.registration = Some(registration);
    }

    /// Compares what the index holds after batch `seq` with what was reported, and reports all blocks again on a
    /// mismatch.
    pub(crate) fn audit(
        &mut self,
        now: Millis,
        seq: Seq,
        holders: &[HolderAudit],
        mirror: &mut impl ReportedBlocks,
    ) -> AuditOutcome {
        let is_current = self.registration.is_some() && seq == self.last_seq;
        let known = if is_current && self.window.is_empty() && !mirror.has_changes() {
            mirror.known()
        } else if seq.0 < self.first_seq()
            && let Some((_, known)) = self.auditable.iter().find(|(after, _)| *after == seq)
        {
            known
        } else {
            return AuditOutcome::InFlight;
        };
        let is_equal = holders.iter().all(|audit| {
            let position = self.holders().iter().position(|holder| *holder == audit.holder);
            let digest = position.and_then(|position| known.get(position));
            digest.is_some_and(|d| d.blocks == audit.blocks && d.digest == audit.digest)
        });
        if is_equal {
            return AuditOutcome::Equal;
        }
        self.stats.mismatches += 1;
        if self.repaired_at.is_none_or(|at| now.since(at) >= REPAIR_INTERVAL_MS) {
            self.repaired_at = Some(now);
            self.stats.full_repairs += 1;
            self.auditable.clear();
            mirror.repair();
        }
        AuditOutcome::Mismatch
    }

    /// The next batch to send.
    pub(crate) fn next_batch(&mut self, mirror: &mut impl ReportedBlocks, sync_state: SyncState) -> Option<&Batch> {
        if self.unsent == self.window.len() {
            let sent = self.build(mirror, sync_state)?;
            self.window.push_back(sent);
        }
        self.unsent += 1;
        self.window.get(self.unsent - 1).map(|s| &s.batch)
    }

    /// Builds a batch of what changed since the last batch.
    fn build(&mut self, mirror: &mut impl ReportedBlocks, sync_state: SyncState) -> Option<Sent> {
        let registration = self.registration.as_ref()?;
        if self.window.len() >= MAX_WINDOW {
            self.stats.window_full += 1;
            return None;
        }
        let is_new_state = self.sync_state != Some(sync_state);
        if !is_new_state && !mirror.has_changes() {
            return None;
        }
        let mut changes = mirror.next_batch();
        // The source is exact only once the index has all changes.
        if is_new_state && (sync_state != SyncState::Exact || mirror.backlog() == 0) {
            changes.ops.push(Op::SyncState(sync_state));
            self.sync_state = Some(sync_state);
        }
        if changes.ops.is_empty() {
            return None;
        }
        self.last_seq.0 += 1;
        if !mirror.has_changes() {
            if self.auditable.len() == MAX_AUDITABLE {
                self.auditable.pop_front();
            }
            self.auditable
                .push_back((self.last_seq, SmallVec::from(mirror.known())));
        }
        let batch = Batch {
            source: registration.source,
            incarnation: registration.incarnation,
            seq: self.last_seq,
            ops: changes.ops,
        };
        Some(Sent {
            batch,
            tails: changes.tails,
        })
    }

    /// The index replied to a batch.
    pub(crate) fn acked(
        &mut self,
        incarnation: Incarnation,
        seq: Seq,
        outcome: &BatchOutcome,
        mirror: &mut impl ReportedBlocks,
    ) -> NextStep {
        if self.registration.as_ref().is_none_or(|r| r.incarnation != incarnation) {
            return NextStep::Continue;
        }
        match outcome {
            BatchOutcome::Applied { unknown_anchors } => {
                self.repeat_chains(seq, unknown_anchors, mirror);
                self.drop_up_to(seq);
            }
            BatchOutcome::Duplicate => self.drop_up_to(seq),
            BatchOutcome::OutOfOrder { expected } => {
                if expected.0 < self.first_seq() || expected.0 > self.last_seq.0 + 1 {
                    return NextStep::Reregister;
                }
                self.drop_up_to(Seq(expected.0 - 1));
                self.resend();
            }
            BatchOutcome::Fenced { current } => {
                self.reset();
                return NextStep::Stop(*current);
            }
            BatchOutcome::UnknownSource => return NextStep::Reregister,
        }
        NextStep::Continue
    }

    /// Reports chains again of which the index lacks the upper part. `positions` index the chains' ops in the batch.
    fn repeat_chains(&mut self, seq: Seq, positions: &[u32], mirror: &mut impl ReportedBlocks) {
        let Some(sent) = self.window.iter().find(|s| s.batch.seq == seq) else {
            return;
        };
        for position in positions {
            self.stats.unknown_anchors += 1;
            // The index lacks these blocks until the chain is sent again.
            self.auditable.clear();
            if let Some(Some(tail)) = sent.tails.get(*position as usize) {
                mirror.repeat_chain(*tail);
            }
        }
    }

    /// Number of the oldest batch in the window, or of the next batch if the window is empty.
    fn first_seq(&self) -> u64 {
        self.window.front().map_or(self.last_seq.0 + 1, |s| s.batch.seq.0)
    }

    fn drop_up_to(&mut self, seq: Seq) {
        while self.window.front().is_some_and(|s| s.batch.seq <= seq) {
            self.window.pop_front();
            self.unsent = self.unsent.saturating_sub(1);
        }
    }

    /// Sends the whole window again: the index didn't receive the batches, or the connection broke.
    pub(crate) fn resend(&mut self) {
        self.stats.resent += self.unsent as u64;
        self.unsent = 0;
    }
}
