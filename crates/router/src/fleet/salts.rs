//! Requests at paths where engines [ignore `cache_salt`](SaltGaps): which keys hold there, which workers must not get such a request,
//! and which have got one.

use std::borrow::Cow;
use std::sync::LazyLock;
use std::time::Instant;

use cairn_facts::{OtherSalt, SaltGap, SaltGaps, SaltRules};

use crate::body::Endpoint;
use crate::config::IgnoredSalt;
use crate::error::ApiError;
use crate::fleet::directories::salted;
use crate::fleet::pool::{Pool, Worker};
use crate::fleet::unsalted::SaltLoss;

/// What a request needs of the engines' salts.
#[derive(Clone, Copy, Default)]
pub(crate) struct SaltNeed {
    /// `None` if all engines obey the salt at the request's path.
    gap: Option<SaltGap>,
    /// Whether the request's own salt should keep it apart from other clients.
    is_private: bool,
}

impl SaltNeed {
    /// `salt` is the tenant's or the client's, and may be empty.
    pub(crate) fn of(endpoint: Endpoint, path: &str, salt: &str) -> Self {
        static NAMED: LazyLock<[Option<SaltGap>; Endpoint::NAMED.len()]> =
            LazyLock::new(|| Endpoint::NAMED.map(|named| SaltGap::at(named.path())));
        if let Some(gap) = NAMED.get(endpoint as usize) {
            return Self {
                gap: *gap,
                is_private: !salt.is_empty(),
            };
        }
        let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        let path = decoded.trim_end_matches('/');
        Self {
            gap: SaltGap::at(path),
            // Whisper has no prefix cache, and other models share blocks only between equal recordings.
            is_private: !salt.is_empty() && !path.starts_with("/v1/audio/"),
        }
    }

    /// The salt in the block keys of a [variant](super::pool::variants_of) for a request with this `salt`.
    pub(crate) fn in_keys<'a>(self, variant: &Pool, salt: &'a str) -> Cow<'a, str> {
        match variant.salt {
            _ if self.gap_in(variant.salt_gaps).is_some() => Cow::Borrowed(""),
            Some(own) => Cow::Owned(salted(salt, own)),
            None => Cow::Borrowed(salt),
        }
    }

    /// Whether engines with these rules accept `cache_salt` in the request.
    pub(crate) fn is_accepted(self, endpoint: Endpoint, rules: &SaltRules) -> bool {
        let is_rejected = self.gap.is_some_and(|gap| rules.rejected_at.contains(&gap.path));
        !is_rejected && (endpoint != Endpoint::Other || rules.at_other_paths == OtherSalt::Accepted)
    }

    /// Whether a request for another router gets `cache_salt`. In a mixed pool, a request fails at one engine rather than lose its salt at
    /// another, unless a family is [known to reject it](OtherSalt::Rejected) at all the paths that routers don't read.
    pub(crate) fn is_sent_to_any(self, endpoint: Endpoint, pool: &Pool) -> bool {
        let mut at_other_paths = pool.dialects().map(|dialect| dialect.salt.at_other_paths);
        let is_rejected = endpoint == Endpoint::Other && at_other_paths.any(|salt| salt == OtherSalt::Rejected);
        !is_rejected && !pool.all_can(|dialect| !self.is_accepted(endpoint, &dialect.salt))
    }

    /// Whether a worker must not get the request: it could load the files of other weights, or the pool's settings forbid the sharing.
    pub(crate) fn bars(self, pool: &Pool, worker: &Worker) -> bool {
        let is_forbidden = self.is_private && pool.settings.ignored_salt == IgnoredSalt::Reject;
        self.gap_in(worker.salt_gaps).is_some() && (is_forbidden || worker.has_own_salt())
    }

    /// The workers of a pool that must not get the request.
    pub(crate) fn barred(self, pool: &Pool) -> impl Iterator<Item = &Worker> {
        // Most requests need no look at the workers.
        let workers = self.gap_in(pool.salt_gaps).map_or(&[][..], |_| &pool.workers);
        workers.iter().filter(move |worker| self.bars(pool, worker))
    }

    /// The error for a request that only a barred worker could serve.
    pub(crate) fn rejection(self, barred: &Worker) -> ApiError {
        let harm = match barred.has_own_salt() {
            true => {
                "they could load the KV files of another model and answer wrongly. Use another path, or have the operator upgrade \
                 the engines or give them a folder of their own"
            }
            false => {
                "other clients would share the cached prompt. Use another path, or have the operator upgrade the engines"
            }
        };
        let path = self.gap.map_or("", |gap| gap.path);
        let message = format!("this model's engines ignore `cache_salt` at {path}, so {harm}");
        ApiError::invalid("salt_ignored", message)
    }

    /// Records that a worker was barred.
    pub(crate) fn note_barred(self, worker: &Worker) {
        if let Some(gap) = self.gap.filter(|_| worker.has_own_salt()) {
            worker.engine.unsalted.note(gap.path, SaltLoss::Barred);
        }
    }

    /// Records that a worker has served the request.
    pub(crate) fn note_served(self, worker: &Worker) {
        if let Some(path) = self.gap_in(worker.salt_gaps).filter(|_| self.is_private) {
            worker.engine.unsalted.note(path, SaltLoss::Shared);
        }
    }

    /// Checks a request for another router, which may choose any worker of the pool.
    pub(crate) fn check_all(self, pool: &Pool) -> Result<(), ApiError> {
        self.barred(pool).for_each(|worker| self.note_barred(worker));
        let first = self.barred(pool).next();
        first.map_or(Ok(()), |worker| Err(self.rejection(worker)))
    }

    /// Records that another router has served the request.
    pub(crate) fn note_served_by_any(self, pool: &Pool) {
        if self.is_private && self.gap_in(pool.salt_gaps).is_some() {
            pool.workers.iter().for_each(|worker| self.note_served(worker));
        }
    }

    fn gap_in(self, gaps: SaltGaps) -> Option<&'static str> {
        self.gap.filter(|gap| gaps.has(*gap)).map(|gap| gap.path)
    }
}

/// The recent losses of a worker that could happen again with its present release and the pool's present settings.
pub(crate) fn losses(pool: &Pool, worker: &Worker, now: Instant) -> Vec<(&'static str, SaltLoss)> {
    let holds = |loss| match loss {
        SaltLoss::Shared => pool.settings.ignored_salt == IgnoredSalt::Report && !worker.has_own_salt(),
        SaltLoss::Barred => worker.has_own_salt(),
    };
    let mut recent = worker.engine.unsalted.recent(now);
    recent.retain(|(path, loss)| worker.salt_gaps.contains(path) && holds(*loss));
    recent
}
