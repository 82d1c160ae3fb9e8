//! Finds the stores in a directory: which files belong to which pool, and how routers compute their names.

use std::collections::BTreeMap;

use cairn_blocks::{BlockSize, FileHash, FileRule};

use super::names::join;
use super::owner::Owner;
use super::survey::{Record, Survey};

/// The end of the name of a store whose engines have a salt, because other weights came first in their folder.
pub const SALTED_STORE: &str = "~salted";

/// The files of one owner in one folder that have the same names for the same prompts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StorePlan {
    pub(super) folder: String,
    pub(super) owner: Owner,
    is_salted: bool,
    pub(super) rule: FileRule,
    /// vLLM's directories of settings, each with its number of cache groups. Empty for SGLang.
    pub(super) layouts: BTreeMap<String, u16>,
}

impl StorePlan {
    /// The store's name within the directory.
    pub(super) fn name(&self) -> String {
        let end = if self.is_salted { SALTED_STORE } else { "" };
        format!("{}#{}@{}{end}", self.folder, self.owner.pool, self.rule.tokens())
    }

    /// Whether a hit needs further files at its end: those of windows or states.
    pub(super) fn lists_ends(&self) -> bool {
        self.owner.has_states || self.layouts.values().any(|groups| *groups > 1)
    }
}

/// What a directory has.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Sorted by name, so that all agents have the same first one.
    pub(super) stores: Vec<StorePlan>,
    /// Models of files that belong to no pool.
    pub(super) unknown_models: Vec<String>,
    pub(super) problem: Option<String>,
}

impl Plan {
    /// `seed` is vLLM's `PYTHONHASHSEED`.
    pub(super) fn of(survey: &Survey, seed: Option<u32>) -> Self {
        let mut plan = Self {
            problem: survey.problem.clone(),
            ..Self::default()
        };
        let mut records = Vec::new();
        for (path, folder) in &survey.folders {
            // An owner with both records shared the plain names, and has a salt now.
            let has_salt = |owner| {
                folder
                    .records
                    .iter()
                    .any(|other| other.is_salted && other.owner.is_same(owner))
            };
            let current = folder
                .records
                .iter()
                .filter(|record| record.is_salted || !has_salt(&record.owner));
            records.extend(current.map(|record| (path, record)));
        }
        for (path, record) in records.iter().filter(|(_, record)| record.owner.has_page_hashes()) {
            let page = BlockSize::new(record.owner.block_size).ok();
            let rule = page.and_then(|page| FileRule::new(FileHash::Sglang, 1, page, None));
            plan.store(path, record, rule);
        }
        for (path, folder) in &survey.folders {
            for (name, settings) in &folder.settings {
                let mut of_model = records
                    .iter()
                    .filter(|(_, record)| record.owner.is_vllm_of(&settings.model_name));
                let here = of_model.clone().filter(|(at, _)| *at == path);
                let mut owners = Vec::from_iter(here.map(|(_, record)| (*record).clone()));
                if owners.is_empty() {
                    plan.unknown_models.push(join(path, &settings.model_name));
                    // No engine gets credit for a folder without a revision, but the store lets `cairn doctor` see it.
                    owners.extend(of_model.next().map(|(_, record)| unknown(record)));
                }
                for record in &owners {
                    let rule = record.owner.file_hash().and_then(|hash| settings.rule(hash, seed));
                    if let Some(store) = plan.store(path, record, rule) {
                        store.layouts.insert(name.clone(), settings.groups());
                    }
                }
            }
        }
        // A pool whose engines write elsewhere gets an empty store, which `cairn doctor` reports.
        for (path, record) in &records {
            if record.owner.file_hash().is_some()
                && !plan.stores.iter().any(|store| store.owner.pool == record.owner.pool)
            {
                let rule = FileRule::new(FileHash::VllmPickle, 1, BlockSize::DEFAULT, None);
                plan.store(path, &unknown(record), rule);
            }
        }
        plan.stores.sort_by_cached_key(StorePlan::name);
        plan
    }

    /// Finds or adds a store.
    fn store(
        &mut self,
        folder: &str,
        Record { owner, is_salted }: &Record,
        rule: Option<FileRule>,
    ) -> Option<&mut StorePlan> {
        let Some(rule) = rule else {
            self.problem = Some(format!(
                "routers can't compute the file names of the pool {}; use the hash sha256 or sha256_cbor, and blocks of at most {} tokens",
                owner.pool,
                BlockSize::MAX
            ));
            return None;
        };
        let is_same = |store: &StorePlan| store.folder == folder && store.owner == *owner && store.rule == rule;
        if !self.stores.iter().any(is_same) {
            self.stores.push(StorePlan {
                folder: folder.to_owned(),
                owner: owner.clone(),
                is_salted: *is_salted,
                rule,
                layouts: BTreeMap::new(),
            });
        }
        self.stores.iter_mut().find(|store| is_same(store))
    }
}

fn unknown(record: &Record) -> Record {
    Record {
        owner: record.owner.without_revision(),
        is_salted: false,
    }
}
