//! Remembers the [`EngineFolders`] of each engine's process in one directory, also across restarts of the agent.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::claims::{EngineProcess, FolderClaim};
use super::engine_folders::{ClaimSite, EngineFolders};

const VERSION: u32 = 1;
/// Engines that are remembered: more than an agent has at a time. The one whose last claim is oldest is forgotten first.
const ENGINES_MAX: usize = 4_096;

/// The folders of the engines in one directory, with their file in the agent's data directory.
pub(super) struct KnownFolders {
    file: PathBuf,
    saved: SavedFolders,
    is_dirty: bool,
}

#[derive(Serialize, Deserialize)]
struct SavedFolders {
    version: u32,
    /// The latest claim is the last.
    engines: Vec<RememberedEngine>,
}

#[derive(Default, Serialize, Deserialize)]
struct RememberedEngine {
    url: String,
    /// The bits of the process's start time, if the engine reports one.
    start: Option<u64>,
    /// The salt of the engine's owner, which stands for its pool and revision.
    owner: u64,
    has_directory: Option<bool>,
    folders: EngineFolders,
    /// The last claim that this run of the agent has settled.
    #[serde(skip)]
    settled: Option<FolderClaim>,
}

impl KnownFolders {
    /// Reads what earlier runs knew about the `directory`. Without that, the records in the folders decide alone.
    pub(super) fn open(data_dir: &Path, directory: &Path) -> Self {
        let name = xxh3_64(directory.as_os_str().as_encoded_bytes());
        let file = data_dir.join(format!("folders-{name:016x}.json"));
        let engines = read(&file).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(file = %file.display(), %error, "can't read the engines' folders; searching for them again");
            }
            Vec::new()
        });
        Self {
            file,
            saved: SavedFolders {
                version: VERSION,
                engines,
            },
            is_dirty: false,
        }
    }

    /// Whether the engine has changed since its last settled claim. It may have just created its folder.
    pub(super) fn is_new(&self, claim: &FolderClaim) -> bool {
        let mut engines = self.saved.engines.iter();
        !engines.any(|engine| engine.settled.as_ref() == Some(claim))
    }

    /// Returns whether the engine needs a salt.
    pub(super) fn settle(&mut self, claim: &FolderClaim, site: &mut ClaimSite<'_>) -> io::Result<bool> {
        let is_new = self.is_new(claim);
        let engines = &mut self.saved.engines;
        let known = engines.iter().position(|engine| engine.url == claim.url);
        let known = known.map(|at| engines.remove(at));
        let mut engine = known.filter(|engine| !engine.has_ended(claim)).unwrap_or_default();
        let before = engine.folders.clone();
        engine.follow(claim, site, is_new);
        let needs_salt = engine.folders.claim(&claim.engine, site, is_new);
        if needs_salt.is_ok() {
            engine.settled = Some(claim.clone());
        }
        self.is_dirty |= is_new || engine.folders != before;
        if engines.len() >= ENGINES_MAX {
            engines.remove(0);
        }
        engines.push(engine);
        needs_salt
    }

    /// Whether the engine of a claim that has failed needs a salt in any case.
    pub(super) fn keeps_salt(&self, claim: &FolderClaim) -> bool {
        let mut engines = self.saved.engines.iter();
        engines.any(|engine| engine.url == claim.url && engine.folders.keeps_salt())
    }

    /// Writes the file, if anything has changed.
    pub(super) fn save(&mut self) -> io::Result<()> {
        if self.is_dirty {
            cairn_net::own_file::replace_durably(&self.file, &[&serde_json::to_vec(&self.saved)?])?;
            self.is_dirty = false;
        }
        Ok(())
    }
}

impl RememberedEngine {
    /// Whether the claim comes from a later process at the same address.
    fn has_ended(&self, claim: &FolderClaim) -> bool {
        match (claim.process, self.settled.as_ref().map(|settled| settled.process)) {
            (EngineProcess::Started(start), _) => self.start.is_some_and(|own| own != start),
            (EngineProcess::ReachableSince(since), Some(EngineProcess::ReachableSince(own))) => own != since,
            (EngineProcess::ReachableSince(_), Some(EngineProcess::Started(_)) | None) => false,
        }
    }

    /// Looks for further folders, unless the engine is surely the one whose folders are known.
    fn follow(&mut self, claim: &FolderClaim, site: &ClaimSite<'_>, is_new: bool) {
        let start = match claim.process {
            EngineProcess::Started(start) => Some(start),
            EngineProcess::ReachableSince(_) => None,
        };
        let owner = claim.engine.owner.salt();
        let is_renamed = (self.owner, self.has_directory) != (owner, claim.engine.has_directory);
        let may_have_restarted = is_new && (start.is_none() || self.start.is_none());
        if is_renamed {
            self.folders.rename();
        }
        if is_renamed || may_have_restarted || !self.folders.is_found() {
            self.folders.collect(&claim.engine, site.survey);
        }
        self.url.clone_from(&claim.url);
        self.start = start.or(self.start);
        self.owner = owner;
        self.has_directory = claim.engine.has_directory;
    }
}

fn read(file: &Path) -> io::Result<Vec<RememberedEngine>> {
    let saved: SavedFolders = serde_json::from_slice(&std::fs::read(file)?)?;
    if saved.version != VERSION {
        return Err(io::Error::other(format!("its version {} is unknown", saved.version)));
    }
    Ok(saved.engines)
}
