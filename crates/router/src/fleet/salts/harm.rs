//! Which workers must not get a request, because they would ignore the salt that it needs.

use cairn_facts::{KvPath, SaltGuard};

use super::SaltNeed;
use crate::config::IgnoredSalt;
use crate::error::ApiError;
use crate::fleet::pool::{Doubt, Keeping, Pool, Worker};

/// What an operator can do about [`Worker::missing_facts`].
pub(crate) const MISSING_FACTS_REMEDY: &str =
    "let the router reach that route, also through any proxy in front of the engine, or run an agent for the engine";

/// What a worker could do wrong with a request if it dropped the salt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Harm {
    OtherWeights,
    OtherAdapter,
    EarlierAdapter,
    SharedPrompt,
    EarlierTenant,
}

impl SaltNeed {
    /// `None` if the worker obeys the salt, or needn't.
    fn harm(self, pool: &Pool, worker: &Worker) -> Option<Harm> {
        let (caches, engine) = (&worker.caches, &worker.engine);
        let has_earlier_adapter = |reloaded_ms| {
            let is_emptied = caches.keeping == Keeping::InProcess && engine.run.began_after(reloaded_ms);
            worker.dialect().salt.reload_keeps_blocks && !is_emptied
        };
        if caches.trusted().has(self.path?) {
            None
        } else if caches.meets_other_weights {
            Some(Harm::OtherWeights)
        } else if self.adapter.is_some() && caches.doubt == Some(Doubt::Connector) {
            Some(Harm::OtherAdapter)
        } else if (self.adapter.and_then(|adapter| adapter.reloaded_ms)).is_some_and(has_earlier_adapter) {
            Some(Harm::EarlierAdapter)
        } else if pool.settings.ignored_salt == IgnoredSalt::Accept {
            None
        } else if self.is_private {
            Some(Harm::SharedPrompt)
        } else if (self.tenant).is_some_and(|own| engine.last_tenants.has_other(cache_of(worker), own)) {
            Some(Harm::EarlierTenant)
        } else {
            None
        }
    }

    /// The guard that could make a worker keep this request's salt.
    fn usable_guard(self, worker: &Worker) -> Option<&'static SaltGuard> {
        let (caches, path) = (&worker.caches, self.path?);
        let guard = caches.support.guard.filter(|guard| guard.paths.has(path));
        guard.filter(|_| caches.doubt.is_none() && !self.sheds_salt)
    }

    /// The guard without which a worker must not get the request.
    pub(crate) fn guard(self, pool: &Pool, worker: &Worker) -> Option<&'static SaltGuard> {
        self.usable_guard(worker).filter(|_| self.harm(pool, worker).is_some())
    }

    /// Whether a worker must not get the request.
    pub(crate) fn bars(self, pool: &Pool, worker: &Worker) -> bool {
        self.harm(pool, worker).is_some() && self.usable_guard(worker).is_none()
    }

    /// The workers of a pool that may ignore the salt.
    pub(crate) fn doubted(self, pool: &Pool) -> &[Worker] {
        // Most requests need no look at the workers.
        if self.is_met_by(pool) { &[] } else { &pool.workers }
    }

    /// The workers of a pool that must not get the request.
    pub(crate) fn barred(self, pool: &Pool) -> impl Iterator<Item = &Worker> {
        self.doubted(pool).iter().filter(move |worker| self.bars(pool, worker))
    }

    /// The error for a request that only a barred worker of `pool` could serve, or whose guard that worker has rejected.
    pub(crate) fn rejection(self, pool: &Pool, barred: &Worker) -> ApiError {
        let path = self.path.map_or("", KvPath::name);
        let (cause, remedy) = match barred.caches.doubt {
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
            None if barred.caches.support.guard.is_some() => (
                format!("the Rust front end of this model's engines drops `cache_salt` from this request to {path}"),
                "Send a chat without nulls, tools and members such as `return_token_ids`, or have the operator use the engines' \
                 Python front end",
            ),
            None => (
                format!("this model's engines aren't known to obey `cache_salt` at {path}"),
                "Use another path, or have the operator upgrade the engines",
            ),
        };
        let accept = ", or set ignored_salt = \"accept\" under the router's [[pool]] if clients may share a cache";
        let (effect, remedy, alternative) = match self.harm(pool, barred) {
            Some(Harm::OtherWeights) => (
                "they could load the KV blocks of other weights and answer wrongly",
                remedy,
                ", or give each revision a store or a folder of its own",
            ),
            Some(Harm::OtherAdapter) => (
                "they could load the KV blocks of another adapter and answer wrongly",
                remedy,
                "",
            ),
            Some(Harm::EarlierAdapter) => (
                "they could use the KV blocks of the adapter that had this name before, and answer wrongly",
                "Have the operator load the adapter under a new name",
                "",
            ),
            Some(Harm::EarlierTenant) => (
                "this tenant could learn which prompts their last tenant has sent",
                match barred.caches.known_store {
                    Some(_) => {
                        "Have the operator empty their store and their caches, and accept a shared cache for one request"
                    }
                    None => "Have the operator restart the engines while a router runs",
                },
                accept,
            ),
            Some(Harm::SharedPrompt) | None => ("other clients could learn of the cached prompt", remedy, accept),
        };
        ApiError::invalid("salt_ignored", format!("{cause}, so {effect}. {remedy}{alternative}"))
    }

    /// Records that a worker was barred.
    pub(crate) fn note_barred(self, worker: &Worker) {
        if let Some(path) = self.path
            && worker.caches.meets_other_weights
            && worker.caches.doubt != Some(Doubt::Unread)
        {
            worker.engine.unsalted.note(path);
        }
    }

    /// Lets a worker get the request, and records whose prompt it then caches without a salt.
    pub(crate) fn admit(self, pool: &Pool, worker: &Worker) -> Result<(), ApiError> {
        if self.bars(pool, worker) {
            return Err(self.rejection(pool, worker));
        }
        if let Some((tenant, path)) = self.tenant.zip(self.path)
            && !worker.caches.trusted().has(path)
            && self.guard(pool, worker).is_none()
        {
            // The operator's consent also covers the prompts of earlier tenants.
            let (records, now_ms) = (&worker.engine.last_tenants, crate::runtime::now_ms());
            match pool.settings.ignored_salt {
                IgnoredSalt::Accept => records.clear(cache_of(worker), now_ms),
                IgnoredSalt::Reject => records.note(cache_of(worker), tenant, now_ms),
            }
        }
        self.note_author(worker);
        Ok(())
    }

    fn note_author(self, worker: &Worker) {
        if let Some(author) = self.author {
            let engine = &worker.engine;
            engine
                .last_tenants
                .note_author(engine.tag, author, crate::runtime::now_ms());
        }
    }

    /// The same for another router, which may choose any worker of the pool.
    pub(crate) fn admit_all(self, pool: &Pool) -> Result<(), ApiError> {
        let is_present = |worker: &&Worker| !worker.caches.is_absent;
        let barred = || self.barred(pool).filter(is_present);
        barred().for_each(|worker| self.note_barred(worker));
        if let Some(worker) = barred().next() {
            return Err(self.rejection(pool, worker));
        }

        let affected = if self.author.is_some() {
            &pool.workers
        } else {
            self.doubted(pool)
        };
        affected
            .iter()
            .filter(is_present)
            .try_for_each(|worker| self.admit(pool, worker))
    }
}

/// The most lasting cache that gets a worker's unsalted blocks. No restart empties a store.
fn cache_of(worker: &Worker) -> u64 {
    worker.caches.known_store.unwrap_or(worker.engine.tag)
}

/// The error for a request that only an engine with [`Doubt::Unread`] could serve.
pub(crate) fn unread_engine(pool: &str) -> ApiError {
    let message = "an engine of this model hasn't reported its settings or weights, so the router doesn't know which `cache_salt` it needs \
                   and obeys; retry the request. If this lasts, have the operator run `cairn doctor`, which names the engine and the route \
                   that the router must reach";
    ApiError::unavailable("no_engine", message).of_pool(pool)
}
