//! The changes of the SLOs since the router started.

use std::collections::VecDeque;

use crate::pages::fleet::Entry;

/// Number of changes kept.
const CHANGES_MAX: usize = 200;

/// The SLOs that this router has had.
#[derive(Default)]
pub(crate) struct SloChanges {
    last: Option<Vec<String>>,
    /// The newest first.
    pub changes: VecDeque<Entry>,
}

impl SloChanges {
    pub(crate) fn observe(&mut self, at_ms: u64, slos: Vec<String>) {
        if self.last.as_ref().is_some_and(|last| *last != slos) {
            self.changes.truncate(CHANGES_MAX - 1);
            self.changes.push_front(Entry {
                at_ms,
                kind: "slos_changed".into(),
                pool: String::new(),
                detail: if slos.is_empty() {
                    "no SLOs".into()
                } else {
                    slos.join("; ")
                },
            });
        }
        self.last = Some(slos);
    }
}
