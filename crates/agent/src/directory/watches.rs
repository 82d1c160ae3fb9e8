//! Learns of this host's changes in a directory tree from inotify.

use std::collections::{BTreeSet, HashMap};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

use super::names;
use super::root::Handle;

/// The kernel's limit of watches, which all programs of a user share. The agent takes at most half.
const LIMIT_FILE: &str = "/proc/sys/fs/inotify/max_user_watches";
/// Watches at most: about 130 MB of the kernel's memory.
const WATCHES_MAX: usize = 1 << 17;
/// Events that are read at once, so that a fast writer can't keep the agent from deleting.
const EVENTS_MAX: usize = 4_096;

/// A change, with the path below the root.
pub(super) enum Change {
    NewDirectory(String),
    Written(String),
    Deleted(String),
    /// Only a scan can tell what has changed.
    Unknown,
}

struct Watched {
    path: String,
    is_leaf: bool,
}

pub(super) struct Watches {
    /// `None` if the kernel has none left for this user.
    inotify: Option<OwnedFd>,
    /// By watch descriptor.
    watched: HashMap<i32, Watched>,
    /// Descriptors grow. No leaf has a lower one than this.
    oldest_leaf: i32,
    limit: usize,
    /// The directories that have leaves without a watch.
    pub(super) partly_watched: BTreeSet<String>,
    pub(super) newly_partly_watched: Vec<String>,
    /// Whether another directory than a leaf has no watch.
    pub(super) misses_folders: bool,
    /// Whether the kernel has denied inotify or a watch.
    pub(super) is_denied: bool,
}

impl Watches {
    pub(super) fn new() -> Self {
        let of_user = std::fs::read_to_string(LIMIT_FILE).ok();
        let of_user = of_user.and_then(|text| text.trim().parse::<usize>().ok());
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        Self {
            partly_watched: BTreeSet::new(),
            newly_partly_watched: Vec::new(),
            misses_folders: inotify.is_none(),
            is_denied: inotify.is_none(),
            inotify,
            watched: HashMap::new(),
            oldest_leaf: 0,
            limit: of_user.map_or(WATCHES_MAX, |watches| WATCHES_MAX.min(watches / 2)),
        }
    }

    /// Whether a further watch would replace that of a leaf.
    pub(super) fn is_full(&self) -> bool {
        self.watched.len() >= self.limit
    }

    /// Notes that a directory has no watch.
    pub(super) fn miss(&mut self, path: &str, is_leaf: bool) {
        let (parent, _) = names::split_name(path);
        if !is_leaf {
            self.misses_folders = true;
        } else if !self.partly_watched.contains(parent) {
            self.partly_watched.insert(parent.to_owned());
            self.newly_partly_watched.push(parent.to_owned());
        }
    }

    /// Watches an open directory. At the limit, the oldest leaf loses its watch: most leaves get only one file.
    pub(super) fn add(&mut self, directory: &Handle, path: &str, is_leaf: bool) {
        let Some(inotify) = &self.inotify else { return };
        let arrivals = WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::CLOSE_WRITE;
        let flags = arrivals | WatchFlags::DELETE | WatchFlags::MOVED_FROM;
        // inotify takes no handle.
        let handle = format!("/proc/self/fd/{}", directory.0.as_raw_fd());
        let watch = match inotify::add_watch(inotify, handle, flags) {
            Ok(watch) => watch,
            Err(error) => {
                self.is_denied |= error == Errno::NOSPC;
                return self.miss(path, is_leaf);
            }
        };
        self.watched.insert(
            watch,
            Watched {
                path: path.to_owned(),
                is_leaf,
            },
        );
        while self.watched.len() > self.limit && self.oldest_leaf < watch {
            if self.watched.get(&self.oldest_leaf).is_some_and(|old| old.is_leaf) {
                self.remove(self.oldest_leaf);
            }
            self.oldest_leaf += 1;
        }
        if self.watched.len() > self.limit {
            self.remove(watch);
        }
    }

    fn remove(&mut self, watch: i32) {
        if let Some(inotify) = &self.inotify {
            // The call fails only if the directory is gone.
            let _ = inotify::remove_watch(inotify, watch);
        }
        if let Some(old) = self.watched.remove(&watch) {
            self.miss(&old.path, old.is_leaf);
        }
    }

    /// The changes since the last call.
    pub(super) fn changes(&mut self) -> Vec<Change> {
        let Some(inotify) = &self.inotify else {
            return Vec::new();
        };
        let mut buffer = [MaybeUninit::uninit(); 32 << 10];
        let mut reader = inotify::Reader::new(inotify, &mut buffer);
        let mut changes = Vec::new();
        while (changes.len() < EVENTS_MAX || !reader.is_buffer_empty())
            && let Ok(event) = reader.next()
        {
            let flags = event.events();
            if flags.contains(ReadFlags::IGNORED) {
                self.watched.remove(&event.wd());
                continue;
            }
            if flags.contains(ReadFlags::QUEUE_OVERFLOW) || flags.contains(ReadFlags::ISDIR | ReadFlags::MOVED_FROM) {
                changes.push(Change::Unknown);
                continue;
            }
            let change = match flags.contains(ReadFlags::ISDIR) {
                true if flags.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO) => Change::NewDirectory,
                false if flags.intersects(ReadFlags::CLOSE_WRITE | ReadFlags::MOVED_TO) => Change::Written,
                false if flags.intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM) => Change::Deleted,
                true | false => continue,
            };
            // Each file causes more events under its temporary name.
            let name = event.file_name().map(|name| name.to_string_lossy());
            let name = name.filter(|name| flags.contains(ReadFlags::ISDIR) || !names::may_be_temporary(name));
            let Some((directory, name)) = self.watched.get(&event.wd()).zip(name) else {
                continue;
            };
            changes.push(change(names::join(&directory.path, &name)));
        }
        changes
    }
}
