//! The order of an instance's event batches, and the resulting ops.

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{DegradedReason, HolderId, Op, SyncState};

/// Most ops in one batch for the index. Each takes about 40 bytes.
const OPS_MAX: usize = 1024;

/// What happened to a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ChangeKind {
    /// The chunk was stored.
    Add,
    /// The chunk was removed.
    Remove,
    /// A request has used the chunk.
    Confirm,
}

/// A change of one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Change {
    pub(super) key: BlockKey,
    pub(super) kind: ChangeKind,
}

/// What to do with an event batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    /// Apply the batch.
    Next,
    /// Apply the batch, although earlier batches are missing. LMCache can't resend batches.
    AfterGap,
    /// The instance has restarted: the L1 is empty. Apply the batch.
    Restarted,
    /// The batch was applied before.
    Duplicate,
    /// The batch is from an earlier run.
    Stale,
}

/// The last event batch of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Position {
    /// The instance's incarnation; 0 if unknown.
    pub(super) run: u64,
    /// Number of the batch; `None` if unknown.
    pub(super) seq: Option<u64>,
}

impl Position {
    /// Moves to the place before the first batch that this node sees, so that the next batch shows a gap if the first
    /// fails. Returns whether the place was unknown.
    pub(super) fn begin(&mut self, run: u64, seq: u64) -> bool {
        let is_unknown = self.seq.is_none() && run >= self.run;
        if is_unknown {
            let seq = Some(seq.saturating_sub(1));
            *self = Self { run, seq };
        }
        is_unknown
    }

    /// Decides what to do with a batch, and advances the position.
    pub(super) fn admit(&mut self, run: u64, seq: u64) -> Admission {
        let admission = match (run.cmp(&self.run), self.seq) {
            (std::cmp::Ordering::Less, _) => return Admission::Stale,
            (std::cmp::Ordering::Greater, _) if self.run != 0 => Admission::Restarted,
            (_, Some(last)) if run == self.run && seq <= last => return Admission::Duplicate,
            (_, Some(last)) if run == self.run && seq > last + 1 => Admission::AfterGap,
            (_, _) => Admission::Next,
        };
        *self = Self { run, seq: Some(seq) };
        admission
    }
}

/// The ops for changes in one holder, in groups for one batch each. `is_held` says whether the index has a chunk there.
///
/// After a gap, an L1 starts again without chunks, since removals may have been missed: chunks in use return with the
/// next read. An L2 keeps the chunks, because an L2 has many and removes few.
pub(super) fn ops(
    holder: HolderId,
    root: BlockKey,
    changes: &[Change],
    state: Option<SyncState>,
    clear: bool,
    is_held: impl Fn(BlockKey) -> bool,
) -> Vec<Vec<Op>> {
    let mut ops = Vec::with_capacity(changes.len() + 2);
    if clear {
        ops.push(Op::Clear { holder });
    }
    for change in changes {
        match change.kind {
            ChangeKind::Confirm if !clear && is_held(change.key) => {}
            ChangeKind::Add | ChangeKind::Confirm => ops.push(Op::Store {
                holder,
                anchor: root,
                anchor_depth: Depth(0),
                skip: 0,
                keys: vec![change.key],
            }),
            ChangeKind::Remove => {
                let remove = Op::Remove {
                    holder,
                    key: change.key,
                    depth: Depth(1),
                    count: 1,
                };
                // Each part of a chunk is removed separately.
                if ops.last() != Some(&remove) {
                    ops.push(remove);
                }
            }
        }
    }
    ops.extend(state.map(Op::SyncState));
    let mut groups = Vec::new();
    while !ops.is_empty() {
        let rest = ops.split_off(ops.len().min(OPS_MAX));
        groups.push(std::mem::replace(&mut ops, rest));
    }
    groups
}

/// The state of a source whose events have a gap.
pub(super) const AFTER_GAP: SyncState = SyncState::Degraded(DegradedReason::Gap);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_applied_once_and_gaps_are_noticed() {
        let mut position = Position::default();
        for (run, seq, expect) in [
            (5, 8, Admission::Next),
            (5, 9, Admission::Next),
            (5, 9, Admission::Duplicate),
            (5, 11, Admission::AfterGap),
            (5, 10, Admission::Duplicate),
            (5, 12, Admission::Next),
            (4, 13, Admission::Stale),
            (6, 1, Admission::Restarted),
            (5, 13, Admission::Stale),
            (6, 2, Admission::Next),
        ] {
            assert_eq!(position.admit(run, seq), expect, "{run}/{seq}");
        }
    }

    #[test]
    fn position_without_a_number_begins_with_any_but_knows_the_run() {
        let mut position = Position { run: 5, seq: None };
        assert!(!position.begin(4, 3));
        assert_eq!(position.admit(4, 3), Admission::Stale);
        assert!(position.begin(5, 70) && !position.begin(5, 70));
        let before = position;
        assert_eq!(position.admit(5, 70), Admission::Next);
        assert_eq!(position.admit(5, 70), Admission::Duplicate);
        // The first batch failed and isn't sent again.
        position = before;
        assert_eq!(position.admit(5, 71), Admission::AfterGap);
    }

    #[test]
    fn reads_add_only_unknown_chunks() {
        let (holder, root) = (HolderId(3), BlockKey(1));
        let change = |key, kind| Change {
            key: BlockKey(key),
            kind,
        };
        let store = |key| Op::Store {
            holder,
            anchor: root,
            anchor_depth: Depth(0),
            skip: 0,
            keys: vec![BlockKey(key)],
        };
        let remove = |key| Op::Remove {
            holder,
            key: BlockKey(key),
            depth: Depth(1),
            count: 1,
        };
        let changes = [
            change(10, ChangeKind::Add),
            change(11, ChangeKind::Confirm),
            change(12, ChangeKind::Confirm),
            change(13, ChangeKind::Remove),
            change(13, ChangeKind::Remove),
        ];
        let is_held = |key| key == BlockKey(12);
        let plain = ops(holder, root, &changes, None, false, is_held);
        assert_eq!(plain, [vec![store(10), store(11), remove(13)]]);
        let after_gap = ops(holder, root, &changes[2..3], Some(AFTER_GAP), true, is_held);
        assert_eq!(
            after_gap,
            [vec![Op::Clear { holder }, store(12), Op::SyncState(AFTER_GAP)]]
        );
        assert!(ops(holder, root, &[], None, false, is_held).is_empty());
        let many: Vec<Change> = (0..3000).map(|key| change(key, ChangeKind::Add)).collect();
        let sizes: Vec<usize> = ops(holder, root, &many, None, false, is_held)
            .iter()
            .map(Vec::len)
            .collect();
        assert_eq!(sizes, [1024, 1024, 952]);
    }
}
