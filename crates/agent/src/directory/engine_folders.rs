//! Decides whether an engine needs a salt in one directory.
//!
//! No engine names its folder. But an engine creates its folder when it starts, and keeps it while it runs. So the agent notes all folders
//! that may be the engine's when it first sees the process. A folder that appears later belongs to another engine. A folder that vanishes
//! still counts, because vLLM creates it again. The engine goes without a salt only if it has the plain names in each of its folders.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

use cairn_index::Revision;
use serde::{Deserialize, Serialize};

use super::health::Health;
use super::owner::Owner;
use super::root::Handle;
use super::survey::{Folder, Record, Survey};

/// What is known about the folder of one engine's process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EngineFolders {
    /// The folders that the engine may write to, the likeliest first. Empty until one is found.
    paths: Vec<String>,
    /// The folders in which other weights have, or may get, the plain names.
    shared: BTreeSet<String>,
    /// Whether the engine may write to a folder that its names don't lead to.
    is_lost: bool,
}

/// A directory, as the claims see it.
pub(super) struct ClaimSite<'a> {
    pub(super) root: &'a Handle,
    pub(super) survey: &'a mut Survey,
    pub(super) health: &'a Health,
}

/// An engine that claims its folders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Claimant {
    pub(super) owner: Owner,
    /// The paths that the engine's folder may have, the most specific first.
    names: Vec<String>,
    /// Whether the engine says that it has a directory; `None` if it can't tell.
    pub(super) has_directory: Option<bool>,
    /// Whether the engine is a vLLM without a prefix cache, such as Whisper. It has a directory only if a folder has its settings.
    lacks_prefix_cache: bool,
}

impl EngineFolders {
    /// Whether the engine needs a salt for as long as it runs.
    pub(super) fn keeps_salt(&self) -> bool {
        self.is_lost || !self.shared.is_empty()
    }

    /// Whether a folder has been found.
    pub(super) fn is_found(&self) -> bool {
        !self.paths.is_empty()
    }

    /// Call when the engine's pool or revision has changed: its new names may lead to its folder.
    pub(super) fn rename(&mut self) {
        self.is_lost = false;
        if !self.is_found() {
            self.shared.clear();
        }
    }

    /// Adds the folders that may be the engine's now.
    pub(super) fn collect(&mut self, engine: &Claimant, survey: &Survey) {
        let named = engine.names.iter().find(|path| survey.folders.contains_key(*path));
        let found = named.cloned().or_else(|| engine.under_another_name(survey));
        if found.is_none() && (self.is_found() || engine.has_directory == Some(false)) {
            return;
        }
        // An engine without a folder of its name is taken to write to the root.
        let likeliest = found.clone().unwrap_or_default();
        let mut folders = vec![likeliest.clone()];
        let others = survey.folders.iter().filter(|(path, _)| **path != likeliest);
        folders.extend(
            others
                .filter(|(path, folder)| engine.may_use(path, folder))
                .map(|(path, _)| path.clone()),
        );
        if found.is_none() && engine.has_pages_only_in_root(survey) {
            self.is_lost = false;
        }
        self.is_lost |= engine.may_write_elsewhere(&folders, survey);
        let is_root_used = || {
            survey
                .folders
                .get("")
                .is_some_and(|root| root.is_used_by(&engine.owner))
        };
        if found.is_some() || is_root_used() {
            self.paths.retain(|path| !folders.contains(path));
            self.paths.splice(..0, folders);
        }
    }

    /// Writes the missing records. Returns whether the engine needs a salt. `is_new`: the engine has changed since its last claim.
    pub(super) fn claim(&mut self, engine: &Claimant, site: &mut ClaimSite<'_>, is_new: bool) -> io::Result<bool> {
        let folders = match self.is_found() {
            true => self.paths.clone(),
            false if engine.has_directory == Some(false) => Vec::new(),
            false if engine.lacks_prefix_cache && !self.is_lost => Vec::new(),
            false => vec![String::new()],
        };
        let mut is_unsettled = false;
        for (at, path) in folders.iter().enumerate() {
            if site.survey.folders.contains_key(path) {
                is_unsettled |= !self.claim_folder(&engine.owner, (path, at == 0), site, is_new)?;
            }
        }
        Ok(is_unsettled || self.keeps_salt())
    }

    /// Returns `false` if the folder's record is still being written, or can't be read.
    fn claim_folder(
        &mut self,
        owner: &Owner,
        (path, is_likeliest): (&str, bool),
        site: &mut ClaimSite<'_>,
        is_new: bool,
    ) -> io::Result<bool> {
        let standing = |site: &ClaimSite<'_>| Standing::of(owner, site.survey.folders.get(path));
        // A record in a less likely folder would take the plain names from vLLM's engines that surely write there. SGLang's names
        // have the served model, so such engines are rarely rivals.
        let may_own = !self.shared.contains(path) && (is_likeliest || owner.has_page_hashes());
        if may_own && standing(site) == Standing::Free {
            let record = serde_json::to_vec(owner)?;
            match site.root.place(path)?.create(&owner.record_name(false), &record) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                // An agent on another host may have written a record at the same time. Both then see both.
                Ok(()) | Err(_) => site.read_again()?,
            }
        }
        let lacks_record = match standing(site) {
            Standing::First => return Ok(true),
            Standing::Free if may_own => return Ok(false),
            Standing::Free => true,
            // Two revisions of a pool must not take turns at its record.
            Standing::Later { is_record_taken } => is_new || !is_record_taken,
            Standing::Salted => false,
        };
        self.shared.insert(path.to_owned());
        // The record fails `cairn doctor`, so it needs more than a doubt.
        if lacks_record && is_likeliest {
            let record = serde_json::to_vec(owner)?;
            site.root.place(path)?.replace(&owner.record_name(true), &record)?;
            site.read_again()?;
        }
        Ok(true)
    }
}

impl ClaimSite<'_> {
    fn read_again(&mut self) -> io::Result<()> {
        *self.survey = Survey::read(self.root, self.health)?;
        Ok(())
    }
}

impl Claimant {
    /// `revision` is the user's name of the engine's revision.
    pub(super) fn new(
        owner: Owner,
        revision: &str,
        has_directory: Option<bool>,
        has_prefix_cache: Option<bool>,
    ) -> Self {
        Self {
            names: folder_names(&owner, revision),
            lacks_prefix_cache: !owner.has_page_hashes() && has_prefix_cache == Some(false),
            owner,
            has_directory,
        }
    }

    /// Whether the engine may write to a folder: one of its names leads there, or engines like it have claimed the folder before.
    fn may_use(&self, path: &str, folder: &Folder) -> bool {
        let is_named = self.names.iter().any(|name| name == path);
        // SGLang's `file` leaves no trace before its first page.
        (is_named && self.owner.has_page_hashes())
            || ((is_named || folder.has_record_of(&self.owner)) && folder.may_be_used_by(&self.owner))
    }

    /// Whether SGLang has written to the root, and to no other folder. Only its first page shows that.
    fn has_pages_only_in_root(&self, survey: &Survey) -> bool {
        let mut folders = survey.folders.iter();
        self.owner.has_page_hashes() && folders.all(|(path, folder)| folder.is_used_by(&self.owner) == path.is_empty())
    }

    /// The only folder of the engine's revision and model whose path begins with no pool's name, such as a short form of the model's.
    fn under_another_name(&self, survey: &Survey) -> Option<String> {
        let mut found = survey.folders.iter().filter(|(path, folder)| {
            let is_of_revision = self
                .names
                .iter()
                .any(|end| path.strip_suffix(end).is_some_and(|start| start.ends_with('/')));
            let is_named = |record: &Record| {
                let revision = Revision::parse(&record.owner.revision);
                folder_names(&record.owner, &revision.name).contains(path)
            };
            is_of_revision && folder.is_used_by(&self.owner) && !folder.records.iter().any(is_named)
        });
        let (path, _) = found.next()?;
        (self.has_directory != Some(false) && found.next().is_none()).then(|| path.clone())
    }

    /// Whether the engine may use another folder than `folders`, which may belong to other weights. The likeliest folder is the first.
    fn may_write_elsewhere(&self, folders: &[String], survey: &Survey) -> bool {
        let is_used = |folder: &Folder| folder.is_used_by(&self.owner);
        let mut others = survey.folders.iter().filter(|(path, _)| !folders.contains(path));
        let likeliest = folders.first().and_then(|path| survey.folders.get(path));
        if !likeliest.is_some_and(is_used) {
            return match self.owner.has_page_hashes() {
                true => folders.first().is_some_and(String::is_empty),
                false => others.any(|(_, folder)| is_used(folder)),
            };
        }
        // A record in an unused root is that of an engine whose folder wasn't found. A folder without records may be that one.
        let root = survey.folders.get("");
        root.is_some_and(|root| root.has_record_of(&self.owner) && !is_used(root))
            && others.any(|(_, folder)| is_used(folder) && folder.records.is_empty())
    }
}

/// `POOL/REVISION`, then `MODEL/REVISION`, then `REVISION`. In Kubernetes, `+` joins several labels into the revision's name, and the
/// engine's flags may have only the first ones, or any one.
fn folder_names(owner: &Owner, revision: &str) -> Vec<String> {
    let shorter = revision.rmatch_indices('+').map(|(at, _)| &revision[..at]);
    let names = std::iter::once(revision)
        .chain(shorter)
        .chain(revision.split('+').skip(1));
    let mut folders = Vec::new();
    for name in names {
        for model in [&owner.pool]
            .into_iter()
            .chain(&owner.models)
            .map(String::as_str)
            .chain([""])
        {
            let parts = model.split('/').chain(name.split('/'));
            let path = Vec::from_iter(parts.filter(|part| !matches!(*part, "" | "."))).join("/");
            if !path.is_empty() && !folders.contains(&path) {
                folders.push(path);
            }
        }
    }
    folders
}

/// What a folder's records say about an owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    /// Nobody has the plain names.
    Free,
    /// Only this owner has them.
    First,
    /// Another owner has them, or has used them too.
    Later { is_record_taken: bool },
    /// The owner is recorded with its salt.
    Salted,
}

impl Standing {
    fn of(owner: &Owner, folder: Option<&Folder>) -> Self {
        let records = |is_salted: bool| {
            let all = folder.into_iter().flat_map(|folder| &folder.records);
            all.filter(move |record| record.is_salted == is_salted)
                .map(|record| &record.owner)
        };
        let is_rival = |other: &Owner| !other.is_same(owner) && (other.pool == owner.pool || other.has_names_of(owner));
        if records(true).any(|other| other.is_same(owner)) {
            Self::Salted
        } else if records(false).any(is_rival) {
            let is_record_taken = records(true).any(|other| other.pool == owner.pool);
            Self::Later { is_record_taken }
        } else if records(false).any(|other| other.is_same(owner)) {
            Self::First
        } else {
            Self::Free
        }
    }
}
