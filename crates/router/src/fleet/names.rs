//! The one way from a name to its pools, for requests, settings, commands, metrics and waiting requests.
//!
//! In order of precedence, a name is a model that engines list, a pool, an adapter, an alias, a model without Ollama's
//! default tag, or a name that is known without an engine.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use http::StatusCode;

use crate::error::ApiError;
use crate::fleet::alias_patterns::is_pattern;
use crate::fleet::pool::Pool;
use crate::fleet::target::Target;
use crate::fleet::{Fleet, ModelRef};

/// The model name that SGLang's clients send for the only model. SGLang accepts any name.
const ANY_MODEL: &str = "default";
/// The tag that Ollama adds to a name without one.
const DEFAULT_TAG: &str = ":latest";
/// Number of colons at which a name may divide into `base:adapter`. Each costs a lookup of the name's start. Model names have
/// few colons: an ARN has five.
const COLONS_TRIED_MAX: usize = 16;
/// Maximum number of characters of an unknown model's name that the error message repeats.
const MODEL_NAME_SHOWN: usize = 128;

/// What a name refers to, with or without engines.
pub(crate) struct Meaning<'a> {
    /// The names of the pools; never empty.
    pub pools: Vec<&'a str>,
    /// The name that tells the model from the others of a pool with several.
    pub name: Option<&'a str>,
    pub adapter: Option<&'a str>,
}

impl<'a> From<Target<'a>> for Meaning<'a> {
    fn from(target: Target<'a>) -> Self {
        Self {
            pools: target.pools().map(|pool| pool.name.as_str()).collect(),
            name: target.name,
            adapter: target.adapter,
        }
    }
}

impl Fleet {
    /// Resolves a name that engines serve, or its alias.
    pub(crate) fn model(&self, name: &str) -> Option<Target<'_>> {
        let name = self.unaliased(name);
        self.listed_model(name).or_else(|| {
            let tagged = self.listed_model(&format!("{name}{DEFAULT_TAG}"))?;
            let mut workers = tagged.pools().flat_map(|pool| &pool.workers);
            workers
                .all(|worker| worker.dialect().names.may_be_several)
                .then_some(tagged)
        })
    }

    /// Resolves a name exactly as engines list it. `base:adapter` is SGLang's name of an adapter.
    pub(super) fn listed_model(&self, name: &str) -> Option<Target<'_>> {
        if let Some((name, found)) = self.by_model.get_key_value(name) {
            let pool = &self.pools[found.pool];
            return Some(Target {
                pool,
                others: &found.others,
                name: Some(name),
                adapter: found.adapter.as_deref(),
                unsuitable: &found.unsuitable,
                is_pool_name: found.adapter.is_none() && !pool.models.iter().any(|model| model == name),
            });
        }
        // Model names may also contain colons.
        let colons = Vec::from_iter(name.match_indices(':').take(COLONS_TRIED_MAX));
        colons.into_iter().rev().find_map(|(at, _)| {
            let base = self
                .by_model
                .get(self.unaliased(&name[..at]))
                .filter(|base| base.adapter.is_none())?;
            let pool = &self.pools[base.pool];
            Some(Target {
                adapter: Some(pool.adapter(&name[at + 1..])?),
                ..Target::base(pool)
            })
        })
    }

    /// Resolves any name, also while its pool has no engine.
    pub(crate) fn meaning(&self, name: &str) -> Option<Meaning<'_>> {
        let name = self.unaliased(name);
        let known = |name: &str| {
            let (name, pool) = self.known.get_key_value(name)?;
            Some(Meaning {
                pools: vec![pool.as_str()],
                name: Some(name.as_str()),
                adapter: self.known_adapters.get(name).map(String::as_str),
            })
        };
        self.model(name).map(Meaning::from).or_else(|| known(name)).or_else(|| {
            let (base, adapter) = name.rsplit_once(':')?;
            let base = known(self.unaliased(base))?;
            known(adapter).filter(|found| found.adapter.is_some() && found.pools == base.pools)
        })
    }

    /// The pool that an operator means. A pool's own name goes first here.
    pub(crate) fn pool_called(&self, name: &str) -> Option<&Arc<Pool>> {
        let own = self.pool(name);
        let with_engines = own.filter(|pool| !pool.workers.is_empty());
        with_engines.or_else(|| Some(self.model(name)?.pool)).or(own)
    }

    /// The name that an alias stands for. Any other name stands for itself.
    pub(crate) fn unaliased<'a>(&'a self, name: &'a str) -> &'a str {
        self.aliases.get(name).map_or(name, String::as_str)
    }

    /// The names that engines serve, and their aliases except patterns.
    pub(crate) fn names(&self) -> BTreeSet<&str> {
        let aliases = self
            .aliases
            .keys()
            .filter(|alias| !is_pattern(alias) && self.model(alias).is_some());
        self.by_model.keys().chain(aliases).map(String::as_str).collect()
    }

    /// The names by which operators can refer to each pool, by the pool's own name.
    pub(crate) fn names_by_pool(&self) -> HashMap<&str, Vec<&str>> {
        let mut names = HashMap::<&str, Vec<&str>>::new();
        for name in self.names() {
            if let Some(pool) = self.pool_called(name) {
                names.entry(&pool.name).or_default().push(name);
            }
        }
        names
    }

    /// Whether a pool has an engine that runs.
    pub(crate) fn is_running(&self, pool: &str) -> bool {
        self.pool(pool)
            .is_some_and(|pool| pool.workers.iter().any(|worker| !worker.engine.is_down()))
    }

    /// Whether a tenant with these `models` may use what a request `wants`. A model includes its adapters.
    pub(crate) fn permits(&self, models: &[String], wants: &Meaning<'_>) -> bool {
        wants.pools.iter().all(|pool| {
            let grant = |name: &String| match self.is_running(pool) {
                // A remembered name only lets a request wait. The pool may serve another model by now.
                true => self.model(name).map(Meaning::from),
                false => self.meaning(name),
            };
            let mut grants = models
                .iter()
                .filter_map(grant)
                .filter(|grant| grant.pools.contains(pool));
            match self.pool(pool).filter(|pool| pool.has_several_models) {
                Some(whole) if whole.has_chosen_name() && models.contains(&whole.name) => true,
                Some(_) => grants.any(|grant| grant.name.is_some() && grant.name == wants.name),
                None => grants.any(|grant| grant.adapter.is_none() || grant.adapter == wants.adapter),
            }
        })
    }

    /// The pool and adapter that a request's `model` refers to.
    pub(crate) fn target_of(&self, model: Option<&str>) -> Result<Target<'_>, ApiError> {
        if self.is_training && self.pools.is_empty() {
            let error = ApiError::unavailable("no_engine", "no engine is registered; use POST /workers, or --engine");
            // Requests wait for the engines of a job that has had some.
            return Err(self
                .known
                .values()
                .take(1)
                .fold(error, |error, pool| error.of_pool(pool)));
        }
        let Some(name) = model else {
            return self.only_pool().map(Target::base).ok_or_else(|| {
                ApiError::invalid(
                    "model_missing",
                    "the request has no `model`; send one of the names that GET /v1/models lists",
                )
                .at("model")
            });
        };
        let only_pool = || {
            let pool = self
                .only_pool()
                .filter(|pool| pool.dialects().any(|dialect| dialect.names.any_is_base));
            pool.filter(|_| self.unaliased(name) == ANY_MODEL).map(Target::pool)
        };
        self.model(name).or_else(only_pool).ok_or_else(|| self.not_served(name))
    }

    /// The error for a name that no engine serves.
    fn not_served(&self, name: &str) -> ApiError {
        // A running server with several models says itself which ones exist.
        let has_dropped =
            |pool: &str| self.pool(pool).is_some_and(|own| own.has_several_models) && self.is_running(pool);
        if let Some(meaning) = self.meaning(name).filter(|meaning| !has_dropped(meaning.pools[0])) {
            let message = "no engine serves this model at the moment; retry the request";
            return ApiError::unavailable("no_engine", message).of_pool(meaning.pools[0]);
        }
        if self.has_unknown() || self.pools.is_empty() {
            return ApiError::unavailable(
                "starting",
                "the router doesn't know yet which models the engines serve; retry the request",
            );
        }
        let shown: String = name
            .chars()
            .filter(|c| !c.is_control())
            .take(MODEL_NAME_SHOWN)
            .collect();
        ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "model_not_found",
            format!("no engine serves the model `{shown}`; send a name that GET /v1/models lists"),
        )
        .at("model")
    }

    /// Maps each model name to all pools whose engines list the name. Model names take precedence over pool names, and
    /// pool names over adapter names.
    pub(super) fn index_models(&mut self) {
        let mut pools: Vec<(usize, &Arc<Pool>)> = self.pools.iter().enumerate().collect();
        pools.sort_by_key(|(_, pool)| pool.workers.is_empty());
        let first = |pool, adapter, unsuitable| ModelRef {
            pool,
            adapter,
            others: Vec::new(),
            unsuitable,
        };
        for &(position, pool) in &pools {
            for name in &pool.models {
                match self.by_model.get_mut(name) {
                    Some(_) if pool.workers.is_empty() => {}
                    Some(known) => {
                        known.others.push(Arc::clone(pool));
                        known.unsuitable.extend(pool.without_name(name));
                    }
                    None => drop(
                        self.by_model
                            .insert(name.clone(), first(position, None, pool.without_name(name))),
                    ),
                }
            }
        }
        let is_name_of_model = |pool: &Pool| pool.is_known() && pool.has_chosen_name() && !pool.has_several_models;
        for &(position, pool) in pools.iter().filter(|(_, pool)| is_name_of_model(pool)) {
            let own = self.by_model.entry(pool.name.clone());
            own.or_insert_with(|| first(position, None, Vec::new()));
        }
        for &(position, pool) in &pools {
            let adapters: BTreeSet<&String> = pool.workers.iter().flat_map(|worker| &worker.adapters).collect();
            for adapter in adapters {
                let to = self.by_model.entry(adapter.clone());
                let to = to.or_insert_with(|| first(position, Some(adapter.clone()), Vec::new()));
                // An adapter of another model is another adapter.
                let has_same_base = self.pools[to.pool].models.iter().any(|name| pool.models.contains(name));
                if to.pool != position && to.adapter.is_some() && has_same_base {
                    to.others.push(Arc::clone(pool));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs valgrind"]
    fn names_are_resolved_in_linear_time_needs_valgrind() {
        let mut fleet = Fleet::default();
        // An empty map hashes no key.
        let other = ModelRef {
            pool: 0,
            adapter: None,
            others: Vec::new(),
            unsuitable: Vec::new(),
        };
        fleet.by_model.insert("other".to_owned(), other);
        cairn_testkit::instructions::counting(|counter| {
            for piece in [":", "a:"] {
                let name = |size| piece.repeat(size);
                counter.assert_tenfold(piece, 500, name, |name| fleet.meaning(name).is_some());
            }
        });
    }
}
