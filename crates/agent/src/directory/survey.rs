//! Reads what describes a directory's files: its folders, the records of their owners, and vLLM's settings. Lists no directory of an engine.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Instant;

use cairn_blocks::{BlockSize, FileHash, FileRule};
use rustix::fs::FileType;
use serde::Deserialize;

use super::health::Health;
use super::names::{self, DirectoryKind, FileKind, SALTED_PREFIX, join, split_name};
use super::owner::Owner;
use super::root::{Entry, Handle, is_gone};

const SETTINGS: &str = "config.json";
const SETTINGS_BYTES_MAX: u64 = 1 << 20;
/// Most directories that are listed, the upper ones first. Another program may have put a large tree into the directory.
const DIRECTORIES_MAX: usize = 4_096;
/// A survey holds for this multiple of its time. SGLang's `file` has all pages in the folder, so a survey can take seconds.
const HOLDS_FOR: u32 = 50;

/// The folders by path.
pub(super) struct Survey {
    pub(super) folders: BTreeMap<String, Folder>,
    /// A description that can't be read.
    pub(super) problem: Option<String>,
    pub(super) begun: Instant,
    holds_until: Instant,
}

/// What a folder has.
#[derive(Default)]
pub(super) struct Folder {
    pub(super) records: Vec<Record>,
    /// By the name of their directory.
    pub(super) settings: BTreeMap<String, Settings>,
    /// Names of vLLM's directories with the files of a rank.
    ranks: Vec<String>,
    has_sglang: bool,
}

/// The record of an owner.
#[derive(Clone)]
pub(super) struct Record {
    pub(super) owner: Owner,
    pub(super) is_salted: bool,
}

/// vLLM's `config.json`.
#[derive(Deserialize)]
pub(super) struct Settings {
    pub(super) model_name: String,
    tokens_per_hash: u32,
    blocks_per_file: u32,
    kv_cache_groups: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    tokens_per_block: u32,
}

impl Settings {
    /// The files of groups with larger blocks have some of the same names.
    pub(super) fn rule(&self, hash: FileHash, seed: Option<u32>) -> Option<FileRule> {
        let block = self.kv_cache_groups.iter().map(|group| group.tokens_per_block).min()?;
        let hashes = block
            .checked_mul(self.blocks_per_file)?
            .checked_div(self.tokens_per_hash)?;
        FileRule::new(hash, hashes, BlockSize::new(self.tokens_per_hash).ok()?, seed)
    }

    pub(super) fn groups(&self) -> u16 {
        u16::try_from(self.kv_cache_groups.len()).unwrap_or(u16::MAX)
    }
}

impl Folder {
    /// Whether engines with this owner's model have started here.
    pub(super) fn is_used_by(&self, owner: &Owner) -> bool {
        match owner.has_page_hashes() {
            true => self.has_sglang,
            false => self
                .settings
                .values()
                .any(|settings| owner.is_vllm_of(&settings.model_name)),
        }
    }

    /// Like [`Folder::is_used_by`], but also if vLLM's settings are missing. A running engine doesn't write them again after a deletion.
    pub(super) fn may_be_used_by(&self, owner: &Owner) -> bool {
        self.is_used_by(owner) || (!owner.has_page_hashes() && self.ranks().count() < self.ranks.len())
    }

    /// Whether engines of this owner have claimed the folder.
    pub(super) fn has_record_of(&self, owner: &Owner) -> bool {
        self.records.iter().any(|record| record.owner.is_same(owner))
    }

    /// The names of vLLM's directories of files, each with its number of cache groups.
    pub(super) fn ranks(&self) -> impl Iterator<Item = (&str, u16)> {
        let groups = |name: &str| Some(self.settings.get(names::rank(name)?.0)?.groups());
        self.ranks
            .iter()
            .filter_map(move |name| Some((name.as_str(), groups(name)?)))
    }
}

impl Survey {
    pub(super) fn read(root: &Handle, health: &Health) -> io::Result<Self> {
        let begun = Instant::now();
        let mut survey = Self {
            folders: BTreeMap::new(),
            problem: None,
            begun,
            holds_until: begun,
        };
        let mut unlisted = VecDeque::from([String::new()]);
        while survey.folders.len() < DIRECTORIES_MAX
            && let Some(path) = unlisted.pop_front()
        {
            health.progress();
            match root.directory(&path).and_then(|directory| directory.list()) {
                Ok(entries) => unlisted.extend(survey.add(root, path, entries)),
                Err(error) if path.is_empty() => return Err(error),
                // The sweeper's scans report a directory that can't be listed.
                Err(_) => {}
            }
        }
        survey.holds_until = Instant::now() + begun.elapsed() * HOLDS_FOR;
        Ok(survey)
    }

    pub(super) fn is_due(&self) -> bool {
        Instant::now() >= self.holds_until
    }

    /// Adds a folder, and returns its subdirectories that may be folders too.
    fn add(&mut self, root: &Handle, path: String, entries: Vec<Entry>) -> Vec<String> {
        let mut folder = Folder::default();
        let mut below = Vec::new();
        for Entry { name, kind } in entries {
            if folder.has_sglang && name.strip_suffix(".bin").is_some() && kind != FileType::Directory {
                continue;
            }
            let entry = join(&path, &name);
            if kind == FileType::Directory {
                match names::directory(&entry) {
                    Some(DirectoryKind::Folder | DirectoryKind::Settings) => below.push(entry),
                    Some(_) if names::is_namespace(&name) => folder.has_sglang = true,
                    Some(_) => folder.ranks.push(name),
                    None => {}
                }
            } else if name == SETTINGS && names::directory(&path) == Some(DirectoryKind::Settings) {
                let read = root
                    .read(&entry, SETTINGS_BYTES_MAX)
                    .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
                let (parent, name) = split_name(&path);
                if let Some((settings, parent)) = self.keep(&entry, read).zip(self.folders.get_mut(parent)) {
                    parent.settings.insert(name.to_owned(), settings);
                }
            } else if names::file(&entry) == Some(FileKind::Owner) {
                let is_salted = name.starts_with(SALTED_PREFIX);
                let owner = self.keep(&entry, Owner::read(root, &entry));
                folder.records.extend(owner.map(|owner| Record { owner, is_salted }));
            } else if !folder.has_sglang {
                folder.has_sglang = matches!(names::file(&entry), Some(FileKind::Chunk(_)));
            }
        }
        folder
            .records
            .sort_by(|a, b| (&a.owner.pool, a.is_salted).cmp(&(&b.owner.pool, b.is_salted)));
        self.folders.insert(path, folder);
        below
    }

    fn keep<T>(&mut self, path: &str, read: io::Result<T>) -> Option<T> {
        // The writer may not be done yet.
        let is_fault = |error: &&io::Error| !is_gone(error) && error.kind() != io::ErrorKind::UnexpectedEof;
        if let Some(error) = read.as_ref().err().filter(is_fault) {
            self.problem = Some(format!(
                "can't read {path}: {error}; remove it, and restart its engines"
            ));
        }
        read.ok()
    }
}
