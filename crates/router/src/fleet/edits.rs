//! The router's edits of requests, and which edits an engine rejects.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::api::Endpoint;

/// Time after which a rejected edit is tested again, if a request has needed the edit meanwhile.
const REFUSED_FOR: Duration = Duration::from_secs(10);
/// Time for which invalid requests cause no further test of an accepted edit.
const ACCEPTED_FOR: Duration = Duration::from_secs(30);
/// Time for which a rank counts as accepted if the engine's error message mentions ranks. Engines take longer than this
/// to remove a rank.
const DOUBTED_RANK_ACCEPTED_FOR: Duration = Duration::from_secs(1);

/// Something that the router adds to a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Edit {
    /// The header that selects this data-parallel rank.
    Rank(u32),
    /// `stream_options.include_usage`.
    Usage,
    /// The `priority` of this class.
    Priority(i32),
    /// A tenant's `cache_salt`. The salt separates tenants, and so is left out only if the pool's settings let them share a cache.
    Salt,
    /// `return_token_ids`, for a stream that may be continued.
    TokenIds,
    /// The `request_id` that becomes the id of a stored response.
    ResponseId,
    /// `kv_transfer_params`.
    Transfer,
}

/// An edit, and the API for which a result holds. Each API of an engine has its own fields, but all have the same ranks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct EditAt {
    pub edit: Edit,
    /// `None` for all APIs.
    pub endpoint: Option<Endpoint>,
}

impl Edit {
    /// The member of the body; `None` for a header.
    pub(crate) fn member(self) -> Option<&'static str> {
        match self {
            Self::Rank(_) => None,
            Self::Usage => Some("stream_options"),
            Self::Priority(_) => Some("priority"),
            Self::Salt => Some("cache_salt"),
            Self::TokenIds => Some("return_token_ids"),
            Self::ResponseId => Some("request_id"),
            Self::Transfer => Some("kv_transfer_params"),
        }
    }

    /// The edit in a request to this endpoint.
    pub(crate) fn at(self, endpoint: Endpoint) -> EditAt {
        let is_rank = matches!(self, Self::Rank(_));
        EditAt {
            edit: self,
            endpoint: (!is_rank).then_some(endpoint),
        }
    }
}

impl EditAt {
    /// The header of a rank.
    pub(crate) fn rank(rank: u32) -> Self {
        Self {
            edit: Edit::Rank(rank),
            endpoint: None,
        }
    }

    /// The same edit at all APIs.
    pub(crate) fn everywhere(self) -> Self {
        Self { endpoint: None, ..self }
    }

    /// Whether a refusal of `other` ends this edit too. If only some classes lost their priority, their order could change.
    fn ends_with(self, other: Self) -> bool {
        let are_priorities = matches!((self.edit, other.edit), (Edit::Priority(_), Edit::Priority(_)));
        let is_at_api = other.endpoint.is_none() || self.endpoint == other.endpoint;
        is_at_api && (self.edit == other.edit || are_priorities)
    }
}

/// The last test of an edit.
struct Tested {
    at: Instant,
    /// The API of the probe.
    endpoint: Option<Endpoint>,
    /// The engine's error message, if the edit was rejected.
    refusal: Option<String>,
    /// Whether a request has wanted the edit since the last health check.
    is_wanted: bool,
}

/// The test results for the current run of one engine. No result is permanent: an engine can gain and lose ranks, and a
/// restart can go unnoticed.
#[derive(Default)]
pub(crate) struct Edits {
    tested: Mutex<BTreeMap<EditAt, Tested>>,
    /// Spares requests the lock.
    has_refusals: AtomicBool,
    /// The engine's own number for the first rank.
    first_rank: AtomicU32,
    /// When requests last began to be edited in another way.
    changed: Mutex<Option<Instant>>,
    /// Held during tests.
    pub testing: tokio::sync::Mutex<()>,
}

impl Edits {
    /// Whether the engine isn't known to refuse an edit.
    pub(crate) fn allows(&self, edit: EditAt) -> bool {
        let forbids = |(other, tested): (&EditAt, &Tested)| tested.refusal.is_some() && edit.ends_with(*other);
        !self.has_refusals.load(Ordering::Acquire) || !self.tested.lock().iter().any(forbids)
    }

    /// The number that selects a rank; `None` if none does.
    pub(crate) fn number_of(&self, rank: u32) -> Option<u32> {
        self.allows(EditAt::rank(rank)).then_some(self.own_number(rank))
    }

    /// The engine's number for a rank.
    pub(crate) fn own_number(&self, rank: u32) -> u32 {
        rank.saturating_add(self.first_rank.load(Ordering::Acquire))
    }

    /// Whether an edit needs a test after the engine has rejected a request with that edit. `names_rank`: the message
    /// mentions ranks.
    pub(crate) fn needs_test(&self, now: Instant, edit: EditAt, names_rank: bool) -> bool {
        let is_doubted = names_rank && matches!(edit.edit, Edit::Rank(_));
        let holds_for = if is_doubted {
            DOUBTED_RANK_ACCEPTED_FOR
        } else {
            ACCEPTED_FOR
        };
        let is_old = |tested: &Tested| tested.refusal.is_none() && now.duration_since(tested.at) >= holds_for;
        let tested = self.tested.lock();
        let last = tested.get(&edit.everywhere()).or_else(|| tested.get(&edit));
        last.is_none_or(is_old)
    }

    /// Notes the edits that a request would get if the engine refused none.
    pub(crate) fn want(&self, edits: impl FnOnce() -> Vec<EditAt>) {
        if self.has_refusals.load(Ordering::Acquire) {
            let edits = edits();
            for (known, tested) in self.tested.lock().iter_mut() {
                tested.is_wanted |= edits.iter().any(|edit| edit.ends_with(*known));
            }
        }
    }

    /// Like [`Self::allows`], for a request that needs the edit before it is sent.
    pub(crate) fn grants(&self, edit: EditAt) -> bool {
        self.want(|| vec![edit]);
        self.allows(edit)
    }

    /// The rejected edits to test again now, each with the API of its probe. Only recent requests cause a test: a trainer may have
    /// released the memory of an idle engine, which then must not generate.
    pub(crate) fn take_due(&self, now: Instant) -> Vec<(EditAt, Option<Endpoint>)> {
        let mut due = Vec::new();
        for (edit, tested) in self.tested.lock().iter_mut() {
            let is_wanted = std::mem::take(&mut tested.is_wanted);
            if is_wanted && tested.refusal.is_some() && now.duration_since(tested.at) >= REFUSED_FOR {
                tested.at = now;
                due.push((*edit, tested.endpoint));
            }
        }
        due
    }

    /// Re-enables a rejected edit. Another rejection causes a new test.
    pub(crate) fn lift(&self, edit: EditAt) {
        let mut tested = self.tested.lock();
        tested.remove(&edit);
        let has_refusals = tested.values().any(|tested| tested.refusal.is_some());
        self.has_refusals.store(has_refusals, Ordering::Release);
    }

    /// Records a test. `refusal` is the engine's message.
    pub(crate) fn record(&self, edit: EditAt, endpoint: Option<Endpoint>, refusal: Option<String>) {
        let is_refused = refusal.is_some();
        let tested = Tested {
            at: Instant::now(),
            endpoint,
            refusal,
            is_wanted: false,
        };
        self.tested.lock().insert(edit, tested);
        self.has_refusals.fetch_or(is_refused, Ordering::AcqRel);
        if is_refused {
            *self.changed.lock() = Some(Instant::now());
        }
    }

    /// Records that the engine numbers ranks from `first`.
    pub(crate) fn set_first_rank(&self, first: u32) {
        self.first_rank.store(first, Ordering::Release);
        *self.changed.lock() = Some(Instant::now());
    }

    /// Whether a request from that time would be edited in another way now.
    pub(crate) fn has_changed_since(&self, time: Instant) -> bool {
        self.changed.lock().is_some_and(|changed| changed >= time)
    }

    /// The refused edits with the engine's messages.
    pub(crate) fn refusals(&self) -> Vec<(EditAt, String)> {
        let tested = self.tested.lock();
        let refused = tested
            .iter()
            .filter_map(|(edit, tested)| Some((*edit, tested.refusal.clone()?)));
        refused.collect()
    }

    /// The engine may have restarted with other settings.
    pub(crate) fn forget(&self) {
        self.tested.lock().clear();
        self.has_refusals.store(false, Ordering::Release);
        self.first_rank.store(0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_is_tested_again_only_while_requests_want_the_edit() {
        let (edits, rank) = (Edits::default(), EditAt::rank(2));
        let began = Instant::now();
        edits.record(rank, None, Some("out of range".into()));
        edits.record(Edit::Usage.at(Endpoint::Chat), None, None);
        let (later, want) = (Instant::now() + REFUSED_FOR, || {
            edits.want(|| vec![rank, Edit::Usage.at(Endpoint::Chat)])
        });
        want();
        assert_eq!(edits.take_due(began), [], "the test is recent");
        assert_eq!(edits.take_due(later), [], "the engine is idle");
        want();
        assert_eq!(edits.take_due(later), [(rank, None)]);
        want();
        assert_eq!((edits.take_due(later).len(), edits.number_of(2)), (0, None));
        edits.lift(rank);
        assert_eq!(edits.number_of(2), Some(2));
        assert!(edits.needs_test(began, rank, false));
    }

    #[test]
    fn accepted_edit_is_tested_again_after_a_while() {
        let (edits, rank) = (Edits::default(), EditAt::rank(2));
        let began = Instant::now();
        edits.record(rank, None, None);
        edits.record(Edit::Usage.at(Endpoint::Chat), None, None);
        let needs =
            |at, names_rank| [rank, Edit::Usage.at(Endpoint::Chat)].map(|edit| edits.needs_test(at, edit, names_rank));
        let soon = Instant::now() + DOUBTED_RANK_ACCEPTED_FOR;
        assert_eq!(needs(began, true), [false, false]);
        assert_eq!(needs(soon, false), [false, false]);
        assert_eq!(needs(soon, true), [true, false]);
        assert_eq!(needs(soon + ACCEPTED_FOR, false), [true, true]);
    }

    #[test]
    fn refused_class_ends_all_priorities_of_its_api_only() {
        let edits = Edits::default();
        edits.record(Edit::Priority(1).at(Endpoint::Chat), None, None);
        edits.record(Edit::Priority(10).at(Endpoint::Chat), None, Some("too large".into()));
        assert!(!edits.allows(Edit::Priority(1).at(Endpoint::Chat)));
        assert!(edits.allows(Edit::Priority(10).at(Endpoint::Completions)));
        assert!(edits.allows(Edit::Usage.at(Endpoint::Chat)));
    }
}
