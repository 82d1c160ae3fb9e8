//! What the router adds to requests, and which of that an engine refuses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

/// Something that the router adds to a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Edit {
    /// The header that selects this data-parallel rank.
    Rank(u32),
    /// `stream_options.include_usage`.
    Usage,
    /// `priority`.
    Priority,
    /// A tenant's `cache_salt`. It separates tenants, so it is never left out.
    Salt,
}

/// What is known of the current run of one engine.
#[derive(Default)]
pub(crate) struct Edits {
    /// For each edit that was tested, the engine's message if it refuses it.
    tested: Mutex<BTreeMap<Edit, Option<String>>>,
    /// Spares requests the lock.
    has_refusals: AtomicBool,
    /// The number by which the engine knows its first rank.
    first_rank: AtomicU32,
    /// When requests last began to be edited in another way.
    changed: Mutex<Option<Instant>>,
    /// Held during tests.
    pub testing: tokio::sync::Mutex<()>,
}

impl Edits {
    /// Whether the engine isn't known to refuse an edit.
    pub(crate) fn allows(&self, edit: Edit) -> bool {
        !self.has_refusals.load(Ordering::Acquire) || !matches!(self.tested.lock().get(&edit), Some(Some(_)))
    }

    /// The number that selects a rank; `None` if none does.
    pub(crate) fn number_of(&self, rank: u32) -> Option<u32> {
        let number = rank.saturating_add(self.first_rank.load(Ordering::Acquire));
        self.allows(Edit::Rank(rank)).then_some(number)
    }

    pub(crate) fn is_tested(&self, edit: Edit) -> bool {
        self.tested.lock().contains_key(&edit)
    }

    /// Records a test. `refusal` is the engine's message.
    pub(crate) fn record(&self, edit: Edit, refusal: Option<String>) {
        let is_refused = refusal.is_some();
        self.tested.lock().insert(edit, refusal);
        self.has_refusals.fetch_or(is_refused, Ordering::AcqRel);
        if is_refused && edit != Edit::Salt {
            *self.changed.lock() = Some(Instant::now());
        }
    }

    /// The engine numbers its ranks from `first`.
    pub(crate) fn set_first_rank(&self, first: u32) {
        self.first_rank.store(first, Ordering::Release);
        *self.changed.lock() = Some(Instant::now());
    }

    /// Whether a request from that time would be edited in another way now.
    pub(crate) fn has_changed_since(&self, time: Instant) -> bool {
        self.changed.lock().is_some_and(|changed| changed >= time)
    }

    /// The refused edits with the engine's messages.
    pub(crate) fn refusals(&self) -> Vec<(Edit, String)> {
        let tested = self.tested.lock();
        let refused = tested
            .iter()
            .filter_map(|(edit, message)| Some((*edit, message.clone()?)));
        refused.collect()
    }

    /// The engine may have restarted with other settings.
    pub(crate) fn forget(&self) {
        self.tested.lock().clear();
        self.has_refusals.store(false, Ordering::Release);
        self.first_rank.store(0, Ordering::Release);
    }
}
