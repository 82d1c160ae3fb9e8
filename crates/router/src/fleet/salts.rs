//! What a request needs of `cache_salt`: which salt it has in block keys and at engines, and which workers must not get it.

use std::borrow::Cow;

use cairn_facts::{KvPath, OtherSalt, SaltRules};
use http::Method;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::api::Endpoint;
use crate::config::IgnoredSalt;
use crate::error::ApiError;
use crate::fleet::pool::{Doubt, Pool, Worker};
use crate::fleet::target::Target;

/// What an operator can do about [`Worker::missing_facts`].
pub(crate) const MISSING_FACTS_REMEDY: &str =
    "let the router reach that route, also through any proxy in front of the engine, or run an agent for the engine";

/// What a request needs of the engines' salts.
#[derive(Clone, Copy, Default)]
pub(crate) struct SaltNeed {
    /// `None` if the request caches no KV.
    path: Option<KvPath>,
    /// Whether the request's own salt must keep it apart from other clients.
    is_private: bool,
    /// Stands for the request's adapter and its version. LMCache's keys have neither.
    adapter: Option<u64>,
}

/// What a worker could do wrong with a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Harm {
    OtherWeights,
    OtherAdapter,
    SharedPrompt,
}

impl SaltNeed {
    /// The need of a request for the base model that may share a cache. `path` is the client's.
    pub(crate) fn at(endpoint: Endpoint, method: &Method, path: &str) -> Self {
        let path = match endpoint.api().paths {
            [only] => Cow::Borrowed(*only),
            _ => percent_encoding::percent_decode_str(path).decode_utf8_lossy(),
        };
        let is_cancel = path.starts_with("/v1/responses/") && path.ends_with("/cancel");
        let has_no_prompt = is_cancel || [Method::GET, Method::HEAD, Method::DELETE].contains(method);
        Self {
            path: if has_no_prompt { None } else { KvPath::at(&path) },
            ..Self::default()
        }
    }

    pub(crate) fn private(self, is_private: bool) -> Self {
        Self { is_private, ..self }
    }

    /// The same for an adapter of `pool`.
    pub(crate) fn with_adapter(self, pool: &Pool, adapter: Option<&str>) -> Self {
        let adapter = adapter.map(|name| {
            let path = pool.adapter_versions.get(name).map_or("", |version| &version.path);
            xxh3_64(format!("{name}\0{path}").as_bytes())
        });
        Self { adapter, ..self }
    }

    pub(crate) fn caches_kv(self) -> bool {
        self.path.is_some()
    }

    /// Whether all workers of a pool can serve the request, whatever it needs.
    pub(crate) fn is_met_by(self, pool: &Pool) -> bool {
        self.path.is_none_or(|path| pool.trusted_paths.has(path))
    }

    /// The salt in the block keys of a [variant](super::pool::variants_of) for a request with this `salt`.
    pub(crate) fn in_keys<'a>(self, variant: &Pool, salt: &'a str) -> Cow<'a, str> {
        if self.path.is_some_and(|path| !variant.salted_paths.has(path)) {
            return Cow::Borrowed("");
        }
        self.for_all(variant, salt).map_or(Cow::Borrowed(salt), Cow::Owned)
    }

    /// What replaces `salt` at a worker that has a salt of its own.
    pub(crate) fn for_worker(self, worker: &Worker, salt: &str) -> Option<String> {
        let own = worker.salting.own?;
        worker.salting.paths.has(self.path?).then(|| self.mixed(salt, own))
    }

    /// The same at any worker of a pool.
    pub(crate) fn for_all(self, pool: &Pool, salt: &str) -> Option<String> {
        let own = pool.salt?;
        pool.salted_paths.has(self.path?).then(|| self.mixed(salt, own))
    }

    /// The same for another router, which may choose any worker of the target's pools. If the workers need different salts, no two
    /// requests may share blocks.
    pub(crate) fn for_any(self, target: &Target<'_>, salt: &str) -> Option<String> {
        let first = target.pools().find(|pool| pool.has_own_salts())?;
        let revision = first.workers.first().map(Worker::revision_id);
        let other_pools = target.pools().filter(|pool| pool.name != first.name);
        let mut others = other_pools.flat_map(|pool| &pool.workers);
        let common = match first.salt {
            Some(salt) if others.all(|worker| Some(worker.revision_id()) == revision) => salt,
            Some(_) | None => rand::random(),
        };
        let path = self.path?;
        let is_obeyed = target.pools().any(|pool| pool.salted_paths.has(path));
        is_obeyed.then(|| self.mixed(salt, common))
    }

    /// Engines limit the length and the characters of a salt.
    fn mixed(self, salt: &str, of_worker: u64) -> String {
        let seed = of_worker ^ self.adapter.unwrap_or(0);
        format!("{:032x}", xxh3_128_with_seed(salt.as_bytes(), seed))
    }

    /// Whether engines with these rules accept `cache_salt` in the request.
    pub(crate) fn is_accepted(self, endpoint: Endpoint, rules: &SaltRules) -> bool {
        let is_rejected = self.path.is_some_and(|path| rules.rejected_at.contains(&path.name()));
        !is_rejected && (endpoint != Endpoint::Other || rules.at_other_paths == OtherSalt::Accepted)
    }

    /// Whether a request for another router gets `cache_salt`. In a mixed pool, a request fails at one engine rather than lose its salt at
    /// another, unless a family is [known to reject it](OtherSalt::Rejected) at all the paths that routers don't read.
    pub(crate) fn is_sent_to_any(self, endpoint: Endpoint, pool: &Pool) -> bool {
        let mut at_other_paths = pool.dialects().map(|dialect| dialect.salt.at_other_paths);
        let is_rejected = endpoint == Endpoint::Other && at_other_paths.any(|salt| salt == OtherSalt::Rejected);
        !is_rejected && !pool.all_can(|dialect| !self.is_accepted(endpoint, &dialect.salt))
    }

    fn harm(self, pool: &Pool, worker: &Worker) -> Option<Harm> {
        let salting = &worker.salting;
        if salting.trusted().has(self.path?) {
            None
        } else if salting.meets_other_weights {
            Some(Harm::OtherWeights)
        } else if self.adapter.is_some() && salting.doubt == Some(Doubt::Connector) {
            Some(Harm::OtherAdapter)
        } else if self.is_private && pool.settings.ignored_salt == IgnoredSalt::Reject {
            Some(Harm::SharedPrompt)
        } else {
            None
        }
    }

    /// Whether a worker must not get the request.
    pub(crate) fn bars(self, pool: &Pool, worker: &Worker) -> bool {
        self.harm(pool, worker).is_some()
    }

    /// The workers of a pool that must not get the request.
    pub(crate) fn barred(self, pool: &Pool) -> impl Iterator<Item = &Worker> {
        // Most requests need no look at the workers.
        let workers = if self.is_met_by(pool) { &[][..] } else { &pool.workers };
        workers.iter().filter(move |worker| self.bars(pool, worker))
    }

    /// The error for a request that only a barred worker of `pool` could serve.
    pub(crate) fn rejection(self, pool: &Pool, barred: &Worker) -> ApiError {
        let (cause, remedy) = match barred.salting.doubt {
            Some(Doubt::Unread) => return unread_engine(&pool.name),
            Some(Doubt::UnknownServer) => (
                "this model's servers aren't known to obey `cache_salt`".to_owned(),
                "Have the operator give each tenant servers of its own",
            ),
            Some(Doubt::Connector) => (
                "this model's engines have a cache that ignores `cache_salt`, such as LMCache in their process"
                    .to_owned(),
                "Have the operator replace that cache",
            ),
            None => (
                format!(
                    "this model's engines aren't known to obey `cache_salt` at {}",
                    self.path.map_or("", KvPath::name)
                ),
                "Use another path, or have the operator upgrade the engines",
            ),
        };
        let (effect, alternative) = match self.harm(pool, barred) {
            Some(Harm::OtherWeights) => (
                "they could load the KV blocks of other weights and answer wrongly",
                ", or give each revision a store or a folder of its own",
            ),
            Some(Harm::OtherAdapter) => (
                "they could load the KV blocks of another adapter and answer wrongly",
                "",
            ),
            Some(Harm::SharedPrompt) | None => (
                "other clients could learn of the cached prompt",
                ", or set ignored_salt = \"accept\" under the router's [[pool]] if clients may share a cache",
            ),
        };
        ApiError::invalid("salt_ignored", format!("{cause}, so {effect}. {remedy}{alternative}"))
    }

    /// Records that a worker was barred.
    pub(crate) fn note_barred(self, worker: &Worker) {
        if let Some(path) = self.path
            && worker.salting.meets_other_weights
            && worker.salting.doubt != Some(Doubt::Unread)
        {
            worker.engine.unsalted.note(path);
        }
    }

    /// Checks a request for another router, which may choose any worker of the pool.
    pub(crate) fn check_all(self, pool: &Pool) -> Result<(), ApiError> {
        self.barred(pool).for_each(|worker| self.note_barred(worker));
        match self.barred(pool).next() {
            Some(worker) => Err(self.rejection(pool, worker)),
            None => Ok(()),
        }
    }
}

/// The error for a request that only an engine with [`Doubt::Unread`] could serve.
pub(crate) fn unread_engine(pool: &str) -> ApiError {
    let message = "an engine of this model hasn't reported its settings or weights, so the router doesn't know which `cache_salt` it needs \
                   and obeys; retry the request. If this lasts, have the operator run `cairn doctor`, which names the engine and the route \
                   that the router must reach";
    ApiError::unavailable("no_engine", message).of_pool(pool)
}
