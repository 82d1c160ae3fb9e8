//! Requests at paths where engines [ignore `cache_salt`](SaltGaps): which keys hold there, which workers must not get such a request,
//! and which have got one.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairn_facts::SaltGaps;
use cairn_index::EngineType;
use parking_lot::Mutex;

use crate::body::Endpoint;
use crate::config::IgnoredSalt;
use crate::error::ApiError;
use crate::fleet::directories::salted;
use crate::fleet::pool::{Pool, Worker};

/// A request is reported for this time, so that a client that comes now and then keeps one finding open.
const REPORTED_FOR: Duration = Duration::from_secs(3_600);

/// What a request needs of the engines' salts.
#[derive(Clone, Copy, Default)]
pub(crate) struct SaltNeed {
    /// The path on the engine; `None` if all engines obey the salt there.
    path: Option<&'static str>,
    /// Whether the request's own salt should keep it apart from other clients.
    is_private: bool,
}

impl SaltNeed {
    /// `salt` is the tenant's or the client's, and may be empty.
    pub(crate) fn of(endpoint: Endpoint, path: &str, salt: &str) -> Self {
        let uri = endpoint.uri();
        let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        let path = uri.as_ref().map_or(decoded.trim_end_matches('/'), |uri| uri.path());
        Self {
            path: SaltGaps::ALL.find(path),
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

    /// Whether a worker must not get the request: it could load the files of other weights, or the pool's settings forbid the sharing.
    pub(crate) fn bars(self, pool: &Pool, worker: &Worker) -> bool {
        let is_forbidden = self.is_private && pool.settings.ignored_salt == IgnoredSalt::Reject;
        self.gap_in(worker.salt_gaps).is_some() && (is_forbidden || has_own_salt(worker))
    }

    /// The workers of a pool that must not get the request.
    pub(crate) fn barred(self, pool: &Pool) -> impl Iterator<Item = &Worker> {
        // Most requests need no look at the workers.
        let workers = self.gap_in(pool.salt_gaps).map_or(&[][..], |_| &pool.workers);
        workers.iter().filter(move |worker| self.bars(pool, worker))
    }

    /// The error for a request that only a barred worker could serve.
    pub(crate) fn rejection(self, barred: &Worker) -> ApiError {
        let harm = match has_own_salt(barred) {
            true => {
                "they could load the KV files of another model and answer wrongly. Use another path, or have the operator upgrade \
                 the engines or give them a folder of their own"
            }
            false => {
                "other clients would share the cached prompt. Use another path, or have the operator upgrade the engines"
            }
        };
        let path = self.path.unwrap_or_default();
        let message = format!("this model's engines ignore `cache_salt` at {path}, so {harm}");
        ApiError::invalid("salt_ignored", message)
    }

    /// Records that a worker was barred.
    pub(crate) fn note_barred(self, worker: &Worker) {
        if let Some(path) = self.path.filter(|_| has_own_salt(worker)) {
            worker.engine.unsalted.note(path, SaltLoss::Barred);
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
        self.path.filter(|path| gaps.contains(path))
    }
}

/// What an ignored salt has caused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SaltLoss {
    /// The engine has served a request that had a salt.
    Shared,
    /// The engine was left out, because it needs a salt of its own.
    Barred,
}

/// When an engine's gaps last had each effect. The table of gaps limits the paths.
#[derive(Default)]
pub(crate) struct Unsalted(Mutex<BTreeMap<(&'static str, SaltLoss), Instant>>);

impl Unsalted {
    fn note(&self, path: &'static str, loss: SaltLoss) {
        self.0.lock().insert((path, loss), Instant::now());
    }
}

/// The recent losses of a worker that could happen again with its present release and the pool's present settings.
pub(crate) fn losses(pool: &Pool, worker: &Worker, now: Instant) -> Vec<(&'static str, SaltLoss)> {
    let holds = |loss| match loss {
        SaltLoss::Shared => pool.settings.ignored_salt == IgnoredSalt::Report && !has_own_salt(worker),
        SaltLoss::Barred => has_own_salt(worker),
    };
    let noted = worker.engine.unsalted.0.lock();
    let recent = noted.iter().filter(|(_, at)| now.duration_since(**at) < REPORTED_FOR);
    recent
        .map(|(key, _)| *key)
        .filter(|(path, loss)| worker.salt_gaps.contains(path) && holds(*loss))
        .collect()
}

/// Sets the gaps of a pool's workers. An engine that hasn't answered yet is taken to be like the others, unless a mistake could give a
/// wrong answer.
pub(super) fn find_gaps(workers: &mut [Worker]) {
    let reported = Vec::from_iter(workers.iter().map(reported_gaps));
    let usual = EngineType::ALL.map(|engine_type| {
        let all = workers.iter().zip(&reported);
        all.filter(|(worker, _)| worker.spec.engine_type() == engine_type)
            .find_map(|(_, gaps)| *gaps)
    });
    for (worker, reported) in workers.iter_mut().zip(reported) {
        let engine_type = worker.spec.engine_type();
        let known = reported.or(usual[engine_type as usize].filter(|_| !has_own_salt(worker)));
        worker.salt_gaps = known.unwrap_or_else(|| SaltGaps::of(engine_type, None));
    }
}

/// Equal for workers whose block keys have the same salt in each request that is routed by cache.
pub(super) fn key_rule(worker: &Worker) -> (Option<u64>, [bool; 5]) {
    let by_cache = [
        Endpoint::Chat,
        Endpoint::Completions,
        Endpoint::Responses,
        Endpoint::Messages,
        Endpoint::Generate,
    ];
    let is_gap = |endpoint: Endpoint| endpoint.uri().is_some_and(|uri| worker.salt_gaps.contains(uri.path()));
    (cairn_facts::salt(&worker.spec), by_cache.map(is_gap))
}

/// See [`Pool::salt`].
pub(super) fn common_salt(workers: &[Worker]) -> Option<u64> {
    let salt_of = |worker: &Worker| cairn_facts::salt(&worker.spec);
    let (first, salt) = workers.iter().find_map(|worker| Some((worker, salt_of(worker)?)))?;
    let suits = |worker: &Worker| salt_of(worker).map_or(worker.revision == first.revision, |own| own == salt);
    workers.iter().all(suits).then_some(salt)
}

/// `None` if neither the engine nor its agent has named the release.
fn reported_gaps(worker: &Worker) -> Option<SaltGaps> {
    let engine_type = worker.spec.engine_type();
    let settings = worker.engine.settings();
    let settings = settings.as_deref();
    // An engine with a salt of its own may load files also without a prefix cache.
    let lacks_cache = settings.is_some_and(|settings| settings.cache.prefix_caching == Some(false));
    // Cairn knows nothing of a generic server's cache.
    if worker.is_generic() || (lacks_cache && !has_own_salt(worker)) {
        return Some(SaltGaps::default());
    }
    let registered = || {
        let engine = worker.revision.as_ref()?.text.split(", ").next()?;
        engine.strip_prefix(engine_type.as_str())?.strip_prefix(' ')
    };
    let version = settings
        .and_then(|settings| settings.version.as_deref())
        .or_else(registered);
    (settings.is_some() || version.is_some()).then(|| SaltGaps::of(engine_type, version))
}

fn has_own_salt(worker: &Worker) -> bool {
    cairn_facts::salt(&worker.spec).is_some()
}
