//! Finds the stores in a directory: which files belong to which pool, and how routers compute their names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use cairn_blocks::{BlockSize, FileHash, FileRule};
use serde::Deserialize;

use super::inventory::Inventory;
use super::names::{join, split_folder};
use super::owner::Owner;
use super::root::{Handle, is_gone};

const SETTINGS_BYTES_MAX: u64 = 1 << 20;

/// The files of one pool in one folder that have the same names for the same prompts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StorePlan {
    pub(super) folder: String,
    pub(super) owner: Owner,
    pub(super) rule: FileRule,
    /// vLLM's directories of settings, each with its number of cache groups. Empty for SGLang.
    pub(super) layouts: BTreeMap<String, u16>,
}

/// What a directory has.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) stores: Vec<StorePlan>,
    /// Models of files that belong to no pool.
    pub(super) unknown_models: Vec<String>,
    pub(super) problem: Option<String>,
}

/// vLLM's `config.json`.
#[derive(Deserialize)]
struct Settings {
    model_name: String,
    tokens_per_hash: u32,
    blocks_per_file: u32,
    kv_cache_groups: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    tokens_per_block: u32,
}

impl Settings {
    fn read(root: &Handle, directory: &str) -> io::Result<Self> {
        Ok(serde_json::from_slice(
            &root.read(&join(directory, "config.json"), SETTINGS_BYTES_MAX)?,
        )?)
    }

    /// The files of groups with larger blocks have some of the same names.
    fn rule(&self, hash: FileHash, seed: Option<u32>) -> Option<FileRule> {
        let block = self.kv_cache_groups.iter().map(|group| group.tokens_per_block).min()?;
        let hashes = block
            .checked_mul(self.blocks_per_file)?
            .checked_div(self.tokens_per_hash)?;
        FileRule::new(hash, hashes, BlockSize::new(self.tokens_per_hash).ok()?, seed)
    }
}

impl Plan {
    /// Reads the descriptions that the inventory has found, and forgets those that are gone. `seed` is vLLM's `PYTHONHASHSEED`.
    pub(super) fn read(root: &Handle, inventory: &mut Inventory<'_>, seed: Option<u32>) -> Self {
        let mut plan = Self::default();
        inventory
            .owners
            .retain(|path| !root.read(path, 0).is_err_and(|error| is_gone(&error)));
        inventory.settings.retain(|path| root.directory(path).is_ok());
        let owners = plan.read_all(&inventory.owners, |path| Owner::read(root, path));
        for (path, owner) in owners
            .iter()
            .filter(|(_, owner)| owner.file_hash() == Some(FileHash::Sglang))
        {
            let page = BlockSize::new(owner.block_size).ok();
            let rule = page.and_then(|page| FileRule::new(FileHash::Sglang, 1, page, None));
            plan.store(split_folder(path).0, owner, rule);
        }
        for (path, settings) in plan.read_all(&inventory.settings, |path| Settings::read(root, path)) {
            let (folder, name) = split_folder(path);
            let mut of_model = owners
                .iter()
                .filter(|(_, owner)| owner.is_vllm_of(&settings.model_name));
            let own = of_model.clone().find(|(at, _)| split_folder(at).0 == folder);
            if own.is_none() {
                plan.unknown_models.push(join(folder, &settings.model_name));
            }
            // No engine gets credit for a folder without a revision, but the store lets `cairn doctor` see it.
            let unknown = || Some(of_model.next()?.1.without_revision());
            let Some(owner) = &own.map(|(_, owner)| owner.clone()).or_else(unknown) else {
                continue;
            };
            let rule = owner.file_hash().and_then(|hash| settings.rule(hash, seed));
            if let Some(store) = plan.store(folder, owner, rule) {
                let groups = u16::try_from(settings.kv_cache_groups.len()).unwrap_or(u16::MAX);
                store.layouts.insert(name.to_owned(), groups);
            }
        }
        // A pool whose engines write elsewhere gets an empty store, which `cairn doctor` reports.
        for (path, owner) in &owners {
            if owner.file_hash().is_some() && !plan.stores.iter().any(|store| store.owner.pool == owner.pool) {
                let rule = FileRule::new(FileHash::VllmPickle, 1, BlockSize::DEFAULT, None);
                plan.store(split_folder(path).0, &owner.without_revision(), rule);
            }
        }
        plan
    }

    fn read_all<'a, T>(
        &mut self,
        paths: &'a BTreeSet<String>,
        read: impl Fn(&str) -> io::Result<T>,
    ) -> Vec<(&'a str, T)> {
        let mut all = Vec::new();
        for path in paths {
            match read(path) {
                Ok(value) => all.push((path.as_str(), value)),
                // The writer isn't done yet.
                Err(error) if is_gone(&error) || error.kind() == io::ErrorKind::UnexpectedEof => {}
                Err(error) => {
                    self.problem = Some(format!(
                        "can't read {path}: {error}; remove it, and restart its engines"
                    ))
                }
            }
        }
        all
    }

    /// Finds or adds a store.
    fn store(&mut self, folder: &str, owner: &Owner, rule: Option<FileRule>) -> Option<&mut StorePlan> {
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
                rule,
                layouts: BTreeMap::new(),
            });
        }
        self.stores.iter_mut().find(|store| is_same(store))
    }
}
