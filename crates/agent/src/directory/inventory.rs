//! Knows the files in a directory.
//!
//! inotify shows this host's changes in as many directories as it can watch. Elsewhere, `probes` asks for the files of announced prompts.
//! `skims` and scans find the rest.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{FileType, Stat};
use xxhash_rust::xxh3::xxh3_64;

use super::health::Health;
use super::names::{self, ChunkFile, DirectoryKind, FileKind};
use super::root::{Entry, Handle, is_gone, kind_of};
use super::trouble::permissions_link;
use super::watches::{Change, Watches};

/// A temporary file or an empty leaf of this age has no writer any more.
const ABANDONED_AFTER_S: i64 = 600;
/// Longest part of the first scan between two sweeps, and of a later one.
const FIRST_SCAN_SLICE: Duration = Duration::from_millis(200);
const SCAN_SLICE: Duration = Duration::from_millis(10);
/// The pause after a scan as a multiple of its time, and the shortest pause: if inotify and skims find all files, if they don't, and if the
/// last scan has found more than a hundredth of the files.
const PAUSE_WATCHED: (u32, Duration) = (200, Duration::from_secs(30));
const PAUSE_WITH_GAPS: (u32, Duration) = (20, Duration::from_secs(1));
const PAUSE_AFTER_FINDS: (u32, Duration) = (3, Duration::from_secs(1));
/// Most files that are known: about 8 GB of memory. Further files are deleted at once.
const FILES_MAX: u64 = 8 << 20;
/// Concurrent calls to a network file system, each of which mostly waits.
const THREADS_ON_NETWORK: usize = 8;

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
    /// The size of a new file that only a scan or a skim has found; else 0.
    pub(super) late_bytes: u64,
}

/// Where a file is expected.
pub(super) enum Place {
    /// In this leaf of vLLM.
    Leaf(String),
    /// At this path.
    File(String),
}

/// The key of a chunk. Folders have chunks of the same hash.
pub(super) fn key(folder: &str, hash: u64) -> u64 {
    hash ^ xxh3_64(folder.as_bytes())
}

pub(super) fn chunk_file(path: &str) -> Option<ChunkFile<'_>> {
    match names::file(path)? {
        FileKind::Chunk(file) => Some(file),
        FileKind::Temporary | FileKind::Draft | FileKind::Owner => None,
    }
}

pub(super) struct Inventory<'a> {
    root: &'a Handle,
    health: &'a Health,
    /// The directory of the last file that was read since the last refresh. SGLang has all its files in one.
    opened: Option<(String, Handle)>,
    watches: Watches,
    is_on_network: bool,
    chunks: HashMap<u64, Vec<File>>,
    pub(super) files: u64,
    pub(super) total_bytes: u64,
    updates: Vec<Update>,
    /// Number of the current or last scan, from 1.
    scan: u32,
    /// Directories that the current scan has yet to list.
    unlisted: Vec<String>,
    scan_time: Duration,
    /// The changes that the current scan has found.
    finds: u64,
    /// Whether a scan or a skim runs that finds what inotify can't.
    is_late: bool,
    /// When the next scan begins, unless an event asks for one.
    next_scan: Instant,
    must_scan: bool,
    /// The last failure to read or delete.
    pub(super) error: Option<String>,
}

impl<'a> Inventory<'a> {
    pub(super) fn new(root: &'a Handle, health: &'a Health, is_on_network: bool) -> Self {
        Self {
            root,
            health,
            opened: None,
            watches: Watches::new(),
            is_on_network,
            chunks: HashMap::new(),
            files: 0,
            total_bytes: 0,
            updates: Vec::new(),
            scan: 0,
            unlisted: Vec::new(),
            scan_time: Duration::ZERO,
            finds: 0,
            is_late: false,
            next_scan: Instant::now(),
            must_scan: true,
            error: None,
        }
    }

    /// Number of complete scans.
    pub(super) fn scans(&self) -> u32 {
        self.scan - u32::from(!self.unlisted.is_empty())
    }

    /// Whether files can appear without an event.
    pub(super) fn has_gaps(&self) -> bool {
        self.needs_scans() || !self.watches.partly_watched.is_empty()
    }

    /// Whether only scans find some unannounced files.
    fn needs_scans(&self) -> bool {
        self.is_on_network || self.watches.misses_folders
    }

    /// The directories that skims must check, except for those of earlier calls.
    pub(super) fn take_partly_watched(&mut self) -> Vec<String> {
        let paths = std::mem::take(&mut self.watches.newly_partly_watched);
        if self.is_on_network { Vec::new() } else { paths }
    }

    /// Whether the kernel has denied inotify to a directory that it would help.
    pub(super) fn lacks_inotify(&self) -> bool {
        self.watches.is_denied && !self.is_on_network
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
        self.continue_scan(if self.scans() == 0 {
            FIRST_SCAN_SLICE
        } else {
            SCAN_SLICE
        });
    }

    /// Takes the new files at these places.
    pub(super) fn look_at(&mut self, places: &[Place]) {
        let found = self.on_threads(places, |places| {
            Vec::from_iter(places.iter().flat_map(|place| self.new_files(place)))
        });
        for (path, stat) in found.into_iter().flatten() {
            if let Some(file) = chunk_file(&path) {
                self.measure(stat, key(file.folder, file.hash), &path);
            }
        }
    }

    /// The same for files that nobody has announced.
    pub(super) fn look_late_at(&mut self, places: &[Place]) {
        self.is_late = true;
        self.look_at(places);
        self.is_late = false;
    }

    fn new_files(&self, place: &Place) -> Vec<(String, io::Result<Stat>)> {
        self.health.progress();
        let is_new = |path: &str| {
            let known = |file: ChunkFile<'_>| self.chunks.get(&key(file.folder, file.hash));
            chunk_file(path).is_some_and(|file| known(file).into_iter().flatten().all(|known| *known.path != *path))
        };
        match place {
            Place::File(path) if is_new(path) => {
                let (parent, name) = names::split_name(path);
                vec![(
                    path.clone(),
                    self.root.place(parent).and_then(|parent| parent.stat(name)),
                )]
            }
            Place::File(_) => Vec::new(),
            Place::Leaf(path) => {
                // A scan reports other failures than a missing leaf.
                let Ok(leaf) = self.root.directory(path) else {
                    return Vec::new();
                };
                let entries = leaf.list().unwrap_or_default().into_iter();
                let files = entries.map(|entry| (names::join(path, &entry.name), entry.name));
                files
                    .filter(|(path, _)| is_new(path))
                    .map(|(path, name)| (path, leaf.stat(&name)))
                    .collect()
            }
        }
    }

    /// Divides the items among threads if the file system is remote.
    fn on_threads<T: Sync, R: Send>(&self, items: &[T], work: impl Fn(&[T]) -> R + Sync) -> Vec<R> {
        if !self.is_on_network || items.len() <= 2 {
            return vec![work(items)];
        }
        let work = &work;
        std::thread::scope(|scope| {
            let start = |part| {
                std::thread::Builder::new()
                    .spawn_scoped(scope, move || work(part))
                    .map_err(|_| part)
            };
            let parts = Vec::from_iter(items.chunks(items.len().div_ceil(THREADS_ON_NETWORK)).map(start));
            let results = parts.into_iter().map(|started| match started {
                Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                // The process may have no more threads.
                Err(part) => work(part),
            });
            results.collect()
        })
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

    /// Deletes the files of these chunks, and returns their paths. The next scan finds a file again that couldn't be deleted.
    pub(super) fn delete(&mut self, keys: &[u64]) -> Vec<Box<str>> {
        let files = Vec::from_iter(keys.iter().filter_map(|key| self.chunks.remove(key)).flatten());
        self.total_bytes -= files.iter().map(|file| file.bytes).sum::<u64>();
        let paths = Vec::from_iter(files.into_iter().map(|file| file.path));
        self.files -= paths.len() as u64;
        self.delete_files(&paths);
        paths
    }

    fn delete_files(&mut self, paths: &[Box<str>]) {
        let delete = |paths: &[Box<str>]| {
            self.health.progress();
            let (parent, _) = names::split_name(&paths[0]);
            let directory = self.root.place(parent)?;
            for path in paths {
                self.health.progress();
                directory.delete(names::split_name(path).1)?;
            }
            match names::directory(parent) {
                Some(DirectoryKind::Leaf) => directory.prune(parent),
                Some(_) | None => Ok(()),
            }
        };
        let results = self.on_threads(paths, |paths| {
            let by_parent = paths.chunk_by(|one, next| names::split_name(one).0 == names::split_name(next).0);
            Vec::from_iter(by_parent.map(delete))
        });
        for result in results.into_iter().flatten() {
            self.note("delete", result);
        }
    }

    fn open(&mut self, path: &str) -> io::Result<&Handle> {
        let opened = match self.opened.take() {
            Some(opened) if opened.0 == path => opened,
            Some(_) | None => (path.to_owned(), self.root.place(path)?),
        };
        Ok(&self.opened.insert(opened).1)
    }

    fn note<T>(&mut self, action: &str, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result
            && !is_gone(error)
        {
            self.error = Some(format!(
                "can't {action} the engines' files: {error}; give the agent's user write access to them{}",
                permissions_link(error)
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
            self.scan += 1;
            self.finds = 0;
            self.scan_time = Duration::ZERO;
            self.unlisted.push(String::new());
        }
        let before = self.updates.len();
        self.is_late = self.scan > 1 && self.has_gaps();
        while begun.elapsed() < slice
            && let Some(path) = self.unlisted.pop()
        {
            let below = self.list(&path, false);
            self.unlisted.extend(below);
        }
        self.scan_time += begun.elapsed();
        if std::mem::take(&mut self.is_late) {
            self.finds += (self.updates.len() - before) as u64;
        }
        if self.unlisted.is_empty() {
            self.end_scan();
        }
    }

    fn end_scan(&mut self) {
        let unseen = self.chunks.values().flatten().filter(|file| file.scan != self.scan);
        for path in unseen.map(|file| file.path.clone()).collect::<Vec<_>>() {
            self.forget(&path);
        }
        let (factor, least) = if !self.needs_scans() {
            PAUSE_WATCHED
        } else if self.finds * 100 > self.files {
            PAUSE_AFTER_FINDS
        } else {
            PAUSE_WITH_GAPS
        };
        self.next_scan = Instant::now() + least.max(self.scan_time * factor);
    }

    /// Watches and lists a directory. Returns its subdirectories.
    fn list(&mut self, path: &str, is_new: bool) -> Vec<String> {
        self.health.progress();
        let is_leaf = match names::directory(path) {
            None if !path.is_empty() => return Vec::new(),
            kind => kind == Some(DirectoryKind::Leaf),
        };
        let Some(directory) = self.note("list", self.root.directory(path)) else {
            return Vec::new();
        };
        if is_new || !is_leaf || !self.watches.is_full() {
            self.watches.add(&directory, path, is_leaf);
        } else {
            self.watches.miss(path, is_leaf);
        }
        let entries = self.note("list", directory.list()).unwrap_or_default();
        if is_leaf && !is_new && entries.is_empty() && directory.stat("").is_ok_and(|stat| is_abandoned(&stat)) {
            self.note("delete", directory.prune(path));
        }
        let mut below = Vec::new();
        let mut drafts = Vec::new();
        let mut has_chunks = false;
        for Entry { name, kind } in entries {
            let path = names::join(path, &name);
            let is_left = || directory.stat(&name).is_ok_and(|stat| is_abandoned(&stat));
            match (kind, names::file(&path)) {
                (FileType::Directory, _) => below.push(path),
                (FileType::RegularFile, Some(FileKind::Chunk(file))) => {
                    has_chunks = true;
                    self.listed(&directory, &name, key(file.folder, file.hash), &path);
                }
                (FileType::RegularFile, Some(FileKind::Temporary)) if is_left() => self.delete_files(&[path.into()]),
                (FileType::RegularFile, Some(FileKind::Draft)) if is_left() => drafts.push(path.into()),
                _ => {}
            }
        }
        if has_chunks && !drafts.is_empty() {
            self.delete_files(&drafts);
        }
        below
    }

    fn listed(&mut self, directory: &Handle, name: &str, key: u64, path: &str) {
        let mut known = self.chunks.get_mut(&key).into_iter().flatten();
        match known.find(|known| *known.path == *path) {
            Some(known) => known.scan = self.scan,
            None => self.measure(directory.stat(name), key, path),
        }
    }

    fn written(&mut self, path: &str) {
        let Some(file) = chunk_file(path) else { return };
        let (parent, name) = names::split_name(path);
        let stat = self.open(parent).and_then(|parent| parent.stat(name));
        self.measure(stat, key(file.folder, file.hash), path);
    }

    fn measure(&mut self, stat: io::Result<Stat>, key: u64, path: &str) {
        self.health.progress();
        let Some(stat) = self
            .note("read", stat)
            .filter(|stat| kind_of(stat) == FileType::RegularFile)
        else {
            return self.forget(path);
        };
        if self.files >= FILES_MAX {
            self.forget(path);
            self.delete_files(&[path.into()]);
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
            Some(known) => self.total_bytes -= std::mem::replace(&mut known.bytes, bytes),
            None => {
                files.push(File {
                    path: path.into(),
                    bytes,
                    scan: self.scan,
                });
                self.files += 1;
            }
        }
        self.total_bytes += bytes;
        self.updates.push(Update {
            path: path.into(),
            written: Some((stat.st_mtime, stat.st_mtime_nsec as i64)),
            late_bytes: if self.is_late { bytes } else { 0 },
        });
    }

    fn forget(&mut self, path: &str) {
        let Some(file) = chunk_file(path) else { return };
        let key = key(file.folder, file.hash);
        let Some(files) = self.chunks.get_mut(&key) else { return };
        let Some(at) = files.iter().position(|known| *known.path == *path) else {
            return;
        };
        let File { path, bytes, .. } = files.swap_remove(at);
        self.total_bytes -= bytes;
        if files.is_empty() {
            self.chunks.remove(&key);
        }
        self.files -= 1;
        self.updates.push(Update {
            path,
            written: None,
            late_bytes: 0,
        });
    }
}

fn is_abandoned(stat: &Stat) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_secs().cast_signed().saturating_sub(stat.st_mtime) > ABANDONED_AFTER_S
}
