//! Knows the files in a directory, from inotify and from scans. Scans find what other hosts write, and what no event announced.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{FileType, Stat};
use xxhash_rust::xxh3::xxh3_64;

use super::names::{self, ChunkFile, DirectoryKind, FileKind};
use super::root::{Entry, Handle, is_gone, kind_of};
use super::watches::{Change, Watches};

/// A temporary file or an empty leaf of this age has no writer any more.
const ABANDONED_AFTER_S: i64 = 600;
/// Longest part of a scan between two sweeps.
const SCAN_SLICE: Duration = Duration::from_millis(10);
/// The pause after a scan as a multiple of its time, and the shortest pause: if inotify sees all changes, if some directories have no
/// watch, and on a network file system, where a scan mostly waits.
const PAUSE_WATCHED: (u32, Duration) = (200, Duration::from_secs(30));
const PAUSE_WITH_GAPS: (u32, Duration) = (20, Duration::from_secs(1));
const PAUSE_ON_NETWORK: (u32, Duration) = (3, Duration::from_secs(1));
/// Most files that are known: about 2 GB of memory. Further files are deleted at once.
const FILES_MAX: u64 = 8 << 20;
/// Most directories of settings and records of owners that are read.
const DESCRIPTIONS_MAX: usize = 256;

struct File {
    path: Box<str>,
    bytes: u64,
    /// Number of the last scan during which the file was seen.
    scan: u32,
}

/// A file that has appeared, changed its size or disappeared.
pub(super) struct Update {
    pub(super) path: Box<str>,
    /// When the file was written, in seconds and nanoseconds; `None` if it is gone.
    pub(super) written: Option<(i64, i64)>,
}

/// The key of a chunk. Folders have chunks of the same hash.
pub(super) fn key(folder: &str, hash: u64) -> u64 {
    hash ^ xxh3_64(folder.as_bytes())
}

pub(super) fn chunk_file(path: &str) -> Option<ChunkFile<'_>> {
    match names::file(path)? {
        FileKind::Chunk(file) => Some(file),
        FileKind::Temporary | FileKind::Owner => None,
    }
}

pub(super) struct Inventory<'a> {
    root: &'a Handle,
    /// The directory of the last file that was read or deleted since the last refresh. SGLang has all its files in one.
    opened: Option<(String, Handle)>,
    watches: Watches,
    is_on_network: bool,
    chunks: HashMap<u64, Vec<File>>,
    pub(super) files: u64,
    /// Paths of vLLM's directories with a `config.json`.
    pub(super) settings: BTreeSet<String>,
    /// Paths of the records of owners.
    pub(super) owners: BTreeSet<String>,
    updates: Vec<Update>,
    /// Number of the current or last scan.
    scan: u32,
    /// Directories that the current scan has yet to list.
    unlisted: Vec<String>,
    scan_time: Duration,
    /// When the next scan begins, unless an event asks for one.
    next_scan: Instant,
    must_scan: bool,
    /// The last failure to read or delete.
    pub(super) error: Option<String>,
}

impl<'a> Inventory<'a> {
    /// Lists all files. They are the first updates.
    pub(super) fn new(root: &'a Handle, is_on_network: bool) -> io::Result<Self> {
        let mut inventory = Self {
            root,
            opened: None,
            watches: Watches::new()?,
            is_on_network,
            chunks: HashMap::new(),
            files: 0,
            settings: BTreeSet::new(),
            owners: BTreeSet::new(),
            updates: Vec::new(),
            scan: 0,
            unlisted: Vec::new(),
            scan_time: Duration::ZERO,
            next_scan: Instant::now(),
            must_scan: true,
            error: None,
        };
        inventory.continue_scan(Duration::MAX);
        Ok(inventory)
    }

    /// Reads the events, and continues the scan.
    pub(super) fn refresh(&mut self) {
        self.opened = None;
        for change in self.watches.changes() {
            match change {
                Change::NewDirectory(path) => {
                    let mut unlisted = vec![path];
                    while let Some(path) = unlisted.pop() {
                        unlisted.extend(self.list(&path, true));
                    }
                }
                Change::Written(path) => self.written(&path),
                Change::Deleted(path) => self.forget(&path),
                Change::Unknown => self.must_scan = true,
            }
        }
        self.continue_scan(SCAN_SLICE);
    }

    /// The changes since the last call.
    pub(super) fn take_updates(&mut self) -> Vec<Update> {
        std::mem::take(&mut self.updates)
    }

    /// The size of all files of a chunk.
    pub(super) fn bytes(&self, key: u64) -> u64 {
        self.chunks.get(&key).into_iter().flatten().map(|file| file.bytes).sum()
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &str> {
        self.chunks.values().flatten().map(|file| &*file.path)
    }

    /// Deletes the files of a chunk, and returns their paths. The next scan finds a file again that couldn't be deleted.
    pub(super) fn delete(&mut self, key: u64) -> Vec<Box<str>> {
        let files = self.chunks.remove(&key).unwrap_or_default();
        self.files -= files.len() as u64;
        files.iter().for_each(|file| self.delete_file(&file.path));
        files.into_iter().map(|file| file.path).collect()
    }

    fn delete_file(&mut self, path: &str) {
        let (parent, name) = names::split_name(path);
        let deleted = self.open(parent).and_then(|directory| {
            directory.delete(name)?;
            match names::directory(parent) {
                Some(DirectoryKind::Leaf) => directory.prune(parent),
                Some(_) | None => Ok(()),
            }
        });
        self.note("delete", deleted);
    }

    fn open(&mut self, path: &str) -> io::Result<&Handle> {
        let opened = match self.opened.take() {
            Some(opened) if opened.0 == path => opened,
            Some(_) | None => (path.to_owned(), self.root.directory(path)?),
        };
        Ok(&self.opened.insert(opened).1)
    }

    fn note<T>(&mut self, action: &str, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result
            && !is_gone(error)
        {
            self.error = Some(format!(
                "can't {action} the engines' files: {error}; give the agent's user write access to them"
            ));
        }
        result.ok()
    }

    fn continue_scan(&mut self, slice: Duration) {
        let begun = Instant::now();
        if self.unlisted.is_empty() {
            if !self.must_scan && begun < self.next_scan {
                return;
            }
            self.must_scan = false;
            self.scan = self.scan.wrapping_add(1);
            self.scan_time = Duration::ZERO;
            self.unlisted.push(String::new());
        }
        while begun.elapsed() < slice
            && let Some(path) = self.unlisted.pop()
        {
            let below = self.list(&path, false);
            self.unlisted.extend(below);
        }
        self.scan_time += begun.elapsed();
        if self.unlisted.is_empty() {
            self.end_scan();
        }
    }

    fn end_scan(&mut self) {
        let unseen = self.chunks.values().flatten().filter(|file| file.scan != self.scan);
        for path in unseen.map(|file| file.path.clone()).collect::<Vec<_>>() {
            self.forget(&path);
        }
        let (factor, least) = if self.is_on_network {
            PAUSE_ON_NETWORK
        } else if self.watches.has_gaps {
            PAUSE_WITH_GAPS
        } else {
            PAUSE_WATCHED
        };
        self.next_scan = Instant::now() + least.max(self.scan_time * factor);
    }

    /// Watches and lists a directory, if engines write to it. Returns its subdirectories.
    fn list(&mut self, path: &str, is_new: bool) -> Vec<String> {
        let is_leaf = match names::directory(path) {
            Some(DirectoryKind::Settings) => {
                remember(&mut self.settings, path);
                return Vec::new();
            }
            None if !path.is_empty() => return Vec::new(),
            kind => kind == Some(DirectoryKind::Leaf),
        };
        let Some(directory) = self.note("list", self.root.directory(path)) else {
            return Vec::new();
        };
        if is_new || !is_leaf || !self.watches.is_full() {
            self.watches.add(&directory, path, is_leaf);
        } else {
            self.watches.has_gaps = true;
        }
        let entries = self.note("list", directory.list()).unwrap_or_default();
        if is_leaf && !is_new && entries.is_empty() && directory.stat("").is_ok_and(|stat| is_abandoned(&stat)) {
            self.note("delete", directory.prune(path));
        }
        let mut below = Vec::new();
        for Entry { name, kind } in entries {
            let path = names::join(path, &name);
            if kind == FileType::Directory {
                below.push(path);
            } else if kind == FileType::RegularFile {
                self.listed(&directory, &name, &path);
            }
        }
        below
    }

    fn listed(&mut self, directory: &Handle, name: &str, path: &str) {
        match names::file(path) {
            Some(FileKind::Chunk(file)) => {
                let key = key(file.folder, file.hash);
                let mut known = self.chunks.get_mut(&key).into_iter().flatten();
                match known.find(|known| *known.path == *path) {
                    Some(known) => known.scan = self.scan,
                    None => self.measure(directory.stat(name), key, path),
                }
            }
            Some(FileKind::Temporary) if directory.stat(name).is_ok_and(|stat| is_abandoned(&stat)) => {
                self.delete_file(path)
            }
            Some(FileKind::Owner) => remember(&mut self.owners, path),
            Some(FileKind::Temporary) | None => {}
        }
    }

    fn written(&mut self, path: &str) {
        match names::file(path) {
            Some(FileKind::Chunk(file)) => {
                let (parent, name) = names::split_name(path);
                let stat = self.open(parent).and_then(|parent| parent.stat(name));
                self.measure(stat, key(file.folder, file.hash), path);
            }
            Some(FileKind::Owner) => remember(&mut self.owners, path),
            Some(FileKind::Temporary) | None => {}
        }
    }

    fn measure(&mut self, stat: io::Result<Stat>, key: u64, path: &str) {
        let Some(stat) = self
            .note("read", stat)
            .filter(|stat| kind_of(stat) == FileType::RegularFile)
        else {
            return self.forget(path);
        };
        if self.files >= FILES_MAX {
            self.forget(path);
            self.delete_file(path);
            self.error = Some(format!(
                "the directory has more than {FILES_MAX} files; let the engines write larger chunks"
            ));
            return;
        }
        let bytes = stat
            .st_size
            .max(stat.st_blocks.saturating_mul(512))
            .max(1)
            .unsigned_abs();
        let files = self.chunks.entry(key).or_insert_with(|| Vec::with_capacity(1));
        match files.iter_mut().find(|known| *known.path == *path) {
            Some(known) if known.bytes == bytes => return,
            Some(known) => known.bytes = bytes,
            None => {
                files.push(File {
                    path: path.into(),
                    bytes,
                    scan: self.scan,
                });
                self.files += 1;
            }
        }
        self.updates.push(Update {
            path: path.into(),
            written: Some((stat.st_mtime, stat.st_mtime_nsec as i64)),
        });
    }

    fn forget(&mut self, path: &str) {
        let Some(file) = chunk_file(path) else { return };
        let key = key(file.folder, file.hash);
        let Some(files) = self.chunks.get_mut(&key) else { return };
        let Some(at) = files.iter().position(|known| *known.path == *path) else {
            return;
        };
        let path = files.swap_remove(at).path;
        if files.is_empty() {
            self.chunks.remove(&key);
        }
        self.files -= 1;
        self.updates.push(Update { path, written: None });
    }
}

fn remember(paths: &mut BTreeSet<String>, path: &str) {
    if paths.len() < DESCRIPTIONS_MAX {
        paths.insert(path.to_owned());
    }
}

fn is_abandoned(stat: &Stat) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_secs().cast_signed().saturating_sub(stat.st_mtime) > ABANDONED_AFTER_S
}
