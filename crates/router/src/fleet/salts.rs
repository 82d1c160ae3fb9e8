//! What a request needs of `cache_salt`, and which salt it has in block keys and at engines. [`harm`] says which workers must not get it.

pub(crate) mod harm;

use std::borrow::Cow;

use cairn_facts::{KvPath, OtherSalt, SaltRules};
use http::Method;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use crate::api::Endpoint;
use crate::fleet::last_tenants::{Author, TenantUse};
use crate::fleet::pool::{Keeping, Pool, Worker};
use crate::fleet::target::Target;

/// What a request needs of the engines' salts.
#[derive(Clone, Copy, Default)]
pub(crate) struct SaltNeed {
    /// `None` if the request caches no KV.
    path: Option<KvPath>,
    /// Whether the request's own salt must keep it apart from other clients.
    pub is_private: bool,
    /// Whether the body has a member for which [some front ends drop the salt](cairn_facts::SaltGuard).
    pub sheds_salt: bool,
    /// `None` without tenants, or if all workers obey the salt.
    pub tenant: Option<TenantUse>,
    /// The tenant of a request that may store a response.
    pub author: Option<Author>,
    adapter: Option<AdapterNeed>,
}

/// What a request's adapter adds to the bytes of its blocks.
#[derive(Clone, Copy)]
struct AdapterNeed {
    /// Stands for the name, the path and the load. LMCache's keys have none of these, and vLLM's lack the load.
    id: u64,
    /// Whether a router has loaded it. It then needs a salt even in an engine's own cache.
    is_kept: bool,
    /// When a router loaded it in place of an earlier adapter, in ms since the Unix epoch.
    reloaded_ms: Option<u64>,
    /// Whether engines have it from several paths.
    has_versions: bool,
}

/// The other worker of a disaggregated request.
#[derive(Clone, Copy)]
pub(crate) struct Partner<'a> {
    pub worker: &'a Worker,
    /// Whether a gateway's sidecar sends one body to both.
    pub has_same_body: bool,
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

    /// The same for an adapter of `target`.
    pub(crate) fn with_adapter(self, target: &Target<'_>, adapter: Option<&str>) -> Self {
        let Some(name) = adapter else { return self };
        let versions = || target.pools().filter_map(|pool| pool.adapter_versions.get(name));
        let path = versions().next().map_or("", |version| &version.path);
        let mut need = AdapterNeed {
            id: xxh3_64(format!("{name}\0{path}").as_bytes()),
            is_kept: false,
            reloaded_ms: None,
            has_versions: false,
        };
        for version in versions() {
            need.has_versions |= version.has_others || version.path != path;
            if version.path != path {
                need.id = xxh3_64_with_seed(version.path.as_bytes(), need.id);
            }
            if let Some(load) = version.load {
                need.id = xxh3_64_with_seed(&load.at_ms.to_le_bytes(), need.id);
                need.is_kept = true;
                need.reloaded_ms = need.reloaded_ms.max(load.is_reload.then_some(load.at_ms));
            }
        }
        Self {
            adapter: Some(need),
            ..self
        }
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
        // The index lists such engines' blocks without what routers add.
        if self.path.is_none() || (variant.hides_salts && !variant.has_named_chunks()) {
            return Cow::Borrowed(salt);
        }
        self.mixed(salt, variant.salt).map_or(Cow::Borrowed(salt), Cow::Owned)
    }

    /// What replaces `salt` at a worker; `None` if it stays.
    pub(crate) fn for_worker(self, worker: &Worker, partner: Option<Partner<'_>>, salt: &str) -> Option<String> {
        let path = self.path?;
        let own = &worker.caches;
        let other = partner.map(|partner| &partner.worker.caches);
        let has_same_body = partner.is_some_and(|partner| partner.has_same_body);
        if !own.support.paths.has(path) && !other.is_some_and(|other| has_same_body && other.support.paths.has(path)) {
            return None;
        }

        // Both roles get the salt of the one that stores blocks. If both do, but in other layouts, they must not share one.
        let of_bytes = match other.filter(|other| other.keeping == Keeping::Outside) {
            None => own.salt,
            Some(other) if own.keeping != Keeping::Outside => other.salt,
            Some(_) if !has_same_body => own.salt,
            Some(other) => match own.salt.zip(other.salt) {
                Some((own, other)) if own != other => Some(rand::random()),
                Some(_) | None => own.salt.or(other.salt),
            },
        };
        let mixed = self.mixed(salt, of_bytes)?;
        Some(with_runs(
            mixed,
            [worker].into_iter().chain(partner.map(|partner| partner.worker)),
        ))
    }

    /// The same for another router, which may choose any worker of the target's pools. If the workers need different salts, no two
    /// requests may share blocks.
    pub(crate) fn for_any(self, target: &Target<'_>, salt: &str) -> Option<String> {
        let path = self.path?;
        if !target.pools().any(|pool| pool.salted_paths.has(path)) {
            return None;
        }
        // A pool whose store has a known layout gives the salt, so that the salt changes with that layout.
        let layout_of = |worker: &Worker| worker.spec.description.caching.layout;
        let with_salts = target.pools().filter(|pool| pool.has_own_salts());
        let Some(first) = with_salts.min_by_key(|pool| pool.workers.iter().find_map(layout_of).is_none()) else {
            return self.mixed(salt, None);
        };

        let workers = || target.pools().flat_map(|pool| &pool.workers);
        let one = first.workers.first()?;
        let other_pools = target.pools().filter(|pool| pool.name != first.name);
        let mut others = other_pools.flat_map(|pool| &pool.workers);
        let layout = first.workers.iter().find_map(layout_of);
        let is_alike = |worker: &Worker| {
            worker.revision_id() == one.revision_id() && layout_of(worker).is_none_or(|own| Some(own) == layout)
        };
        let has_run_salts = target.pools().any(|pool| pool.has_run_salts);
        let has_one_salt = others.all(is_alike)
            && !self.adapter.is_some_and(|adapter| adapter.has_versions)
            && (!has_run_salts || workers().all(|worker| worker.engine == one.engine));
        let common = first.salt.filter(|_| has_one_salt).unwrap_or_else(rand::random);
        Some(with_runs(self.mixed(salt, Some(common))?, [one]))
    }

    /// `None` if nothing has to be mixed in. Engines limit the length and the characters of a salt.
    fn mixed(self, salt: &str, of_worker: Option<u64>) -> Option<String> {
        if of_worker.is_none() && !self.adapter.is_some_and(|adapter| adapter.is_kept) {
            return None;
        }
        let seed = of_worker.unwrap_or(0) ^ self.adapter.map_or(0, |adapter| adapter.id);
        Some(format!("{:032x}", xxh3_128_with_seed(salt.as_bytes(), seed)))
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
}

/// Adds the runs of those `workers` that need it to a salt. Their order doesn't matter.
fn with_runs<'a>(salt: String, workers: impl IntoIterator<Item = &'a Worker>) -> String {
    let per_run = workers.into_iter().filter(|worker| worker.caches.per_run.is_some());
    let runs = per_run.map(|worker| xxh3_64_with_seed(&worker.engine.run.number().to_le_bytes(), worker.engine.tag));
    match runs.reduce(u64::wrapping_add) {
        Some(runs) => cairn_blocks::with_run(&salt, runs),
        None => salt,
    }
}
