//! Gives a fleet the names that no engine lists, and matches the `[[pool]]` sections with its pools.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_routing::Targets;

use crate::config::PoolConfig;
use crate::fleet::memory::Memory;
use crate::fleet::{Fleet, Section};
use crate::live::AliasMap;

impl Fleet {
    /// A pool's SLOs.
    pub(crate) fn targets_of(&self, pool: &str) -> Targets {
        let general = self.general_targets;
        self.settings.get(pool).map_or(general, |own| own.targets(general))
    }

    /// Records the served names in `memory`, and adds the names that were served earlier.
    pub(super) fn remember(&mut self, memory: &Memory) {
        let served = || {
            self.pools
                .iter()
                .filter(|pool| pool.is_known() && !pool.workers.is_empty())
        };
        let names = served().flat_map(|pool| {
            pool.models
                .iter()
                .chain([&pool.name])
                .map(|name| (&**name, &*pool.name))
        });
        let known = memory.names(crate::runtime::now_ms(), names);
        let listed = served().filter(|pool| self.is_running(&pool.name)).map(|pool| {
            let adapters = pool.workers.iter().flat_map(|worker| &worker.adapters);
            (&*pool.name, adapters.map(String::as_str).collect())
        });
        let listed = memory.listed_adapters(listed);
        let kept = memory
            .adapters()
            .into_iter()
            .filter(|adapter| !adapter.request.is_empty());
        (self.known, self.known_adapters) = (known, kept.map(|adapter| adapter.name).collect());
        for (pool, adapters) in listed {
            self.expect_adapters(&pool, &adapters);
        }
    }

    /// Applies the `[[pool]]` sections and the aliases. Call after [`Fleet::remember`].
    pub(super) fn configure(&mut self, configured: &[PoolConfig], aliases: &AliasMap) {
        // An `aliases_file` may have further sections.
        let is_new = |name: &&String| configured.iter().all(|section| section.name != **name);
        let added = BTreeSet::from_iter(aliases.values().filter(is_new));
        let added = Vec::from_iter(added.into_iter().map(|name| PoolConfig {
            name: name.clone(),
            ..PoolConfig::default()
        }));
        for section in configured.iter().filter(|section| !section.adapters.is_empty()) {
            self.expect_adapters(&self.matched(&section.name).pools[0], &section.adapters);
        }
        let sections = configured.iter().chain(&added);
        let mut sections = Vec::from_iter(sections.map(|own| (own, self.matched(&own.name))));
        // The section under the pool's own name goes first.
        sections.sort_by_key(|(own, section)| !section.pools.contains(&own.name));
        for (own, mut section) in sections {
            section.adapters.extend(own.adapters.iter().cloned());
            if section.is_adapter {
                section.ignored.extend(own.keys());
            }
            for pool in section.pools.iter().filter(|_| !section.is_adapter) {
                let settings = Arc::make_mut(self.settings.entry(pool.clone()).or_default());
                section.ignored.extend(settings.merge(own));
                self.known.entry(own.name.clone()).or_insert_with(|| pool.clone());
            }
            self.sections.push(section);
        }
        for pool in &mut self.pools {
            if let Some(settings) = self.settings.get(&pool.name) {
                Arc::make_mut(pool).set_settings(settings);
            }
        }
        for other in self.by_model.values_mut().flat_map(|to| &mut to.others) {
            if let Some(pool) = self.pools.iter().find(|pool| pool.name == other.name) {
                *other = Arc::clone(pool);
            }
        }
        // A name that engines serve keeps its meaning, also while they are down. A crash must not change the model.
        let is_served = |name: &str| {
            self.listed_model(name)
                .is_some_and(|target| target.pools().any(|pool| !pool.workers.is_empty()))
        };
        self.aliases = aliases
            .clone()
            .into_iter()
            .filter(|(alias, _)| !is_served(alias))
            .collect();
    }

    /// What a section's name refers to. A name that nothing has is a pool without engines.
    fn matched(&self, name: &str) -> Section {
        let is_pool = self.pool(name).is_some_and(|pool| !pool.workers.is_empty());
        let meaning = self.meaning(name).filter(|_| !is_pool);
        Section {
            name: name.to_owned(),
            was_served: is_pool || meaning.is_some(),
            is_adapter: meaning.as_ref().is_some_and(|meaning| meaning.adapter.is_some()),
            pools: Vec::from_iter(
                meaning
                    .map_or_else(|| vec![name], |meaning| meaning.pools)
                    .into_iter()
                    .map(str::to_owned),
            ),
            ignored: BTreeSet::new(),
            adapters: BTreeSet::new(),
        }
    }

    /// Lets the requests for adapters wait for a pool's first engine. Running engines list their adapters themselves.
    fn expect_adapters(&mut self, pool: &str, adapters: &[String]) {
        if self.is_running(pool) {
            return;
        }
        for name in adapters {
            if self.meaning(name).is_none() {
                self.known.insert(name.clone(), pool.to_owned());
                self.known_adapters.insert(name.clone());
            }
        }
    }
}
