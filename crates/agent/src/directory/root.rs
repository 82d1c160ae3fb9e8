//! All access to a tier's directory. Each path is resolved below the root's handle, through no link and no other mount.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{
    self, AtFlags, FileType, FlockOperation, Mode, OFlags, RawDir, ResolveFlags, Stat, StatxFlags, Timespec,
    Timestamps, UTIME_NOW, Uid,
};
use rustix::io::Errno;

use super::names::{self, DirectoryKind, split_name};
use super::trouble::permissions_link;

/// The file that marks a directory as a tier. The agent that sweeps holds a lock on it, and keeps changing its time.
const MARKER: &str = ".cairn-tier";
/// `statfs` types of NFS, Lustre, GPFS, CephFS, BeeGFS, WEKA, SMB 2, CIFS and FUSE.
const NETWORK_TYPES: [u32; 9] = [
    0x6969,
    0x0bd0_0bd0,
    0x4750_4653,
    0x00c3_6400,
    0x1983_0326,
    0x1803_1977,
    0xfe53_4d42,
    0xff53_4d42,
    0x6573_5546,
];

/// Whether `openat2` has failed as a system call. Linux before 5.6 lacks it, and systemd's `RestrictSUIDSGID` blocks it.
static LACKS_OPENAT2: AtomicBool = AtomicBool::new(false);

/// Why a directory can't be a tier.
#[derive(Debug, thiserror::Error)]
pub enum RootError {
    /// The directory has other content.
    #[error(
        "the directory isn't a tier: no engine has written {0:?}. Name an empty directory, because the agent deletes files there"
    )]
    Foreign(String),
    /// The path ends in a link or a file.
    #[error("the path is a link or a file; name the directory itself")]
    NoDirectory,
    /// The agent sees the file system as read-only.
    #[error("{}; {}", super::Trouble::ReadOnly.problem(), super::Trouble::ReadOnly.remedy())]
    ReadOnly,
    /// Another failure.
    #[error("can't use the directory: {}; the agent must be able to list, create and delete files there{}", .0, permissions_link(.0))]
    Io(io::Error),
}

impl From<io::Error> for RootError {
    fn from(error: io::Error) -> Self {
        match Errno::from_io_error(&error) {
            Some(Errno::ROFS) => Self::ReadOnly,
            _ => Self::Io(error),
        }
    }
}

/// A regular file or a directory in a listing.
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) kind: FileType,
}

/// An open directory.
pub(super) struct Handle(pub(super) OwnedFd);

impl Handle {
    /// Opens the directory at `path` below this one; an empty path is this one.
    pub(super) fn directory(&self, path: &str) -> io::Result<Self> {
        let path = if path.is_empty() { "." } else { path };
        self.open(path, OFlags::RDONLY | OFlags::DIRECTORY).map(Self)
    }

    /// Like [`Handle::directory`], but not for listings. That saves two round trips on a network file system.
    pub(super) fn place(&self, path: &str) -> io::Result<Self> {
        let path = if path.is_empty() { "." } else { path };
        self.open(path, OFlags::PATH | OFlags::DIRECTORY).map(Self)
    }

    pub(super) fn list(&self) -> io::Result<Vec<Entry>> {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut listing = RawDir::new(&self.0, &mut buffer);
        let mut entries = Vec::new();
        while let Some(entry) = listing.next() {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy();
            let kind = match entry.file_type() {
                _ if name == "." || name == ".." => continue,
                FileType::Unknown => self.stat(&name).map_or(FileType::Unknown, |stat| kind_of(&stat)),
                known => known,
            };
            let name = name.into_owned();
            entries.push(Entry { name, kind });
        }
        Ok(entries)
    }

    /// The state of an entry of this directory, or of the directory itself if `name` is empty.
    pub(super) fn stat(&self, name: &str) -> io::Result<Stat> {
        Ok(fs::statat(
            &self.0,
            name,
            AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH,
        )?)
    }

    /// Deletes an entry of this directory, if it exists.
    pub(super) fn delete(&self, name: &str) -> io::Result<()> {
        match fs::unlinkat(&self.0, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes this directory, which is at `path`, if it is empty. `..` is never a link.
    pub(super) fn prune(&self, path: &str) -> io::Result<()> {
        match fs::unlinkat(&self.0, ["../", split_name(path).1].concat(), AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads at most `bytes_max` of a file.
    pub(super) fn read(&self, path: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::from(self.open(path, OFlags::RDONLY)?)
            .take(bytes_max)
            .read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Adds a file to this directory, unless it has an entry of that name.
    pub(super) fn create(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let file = self.open(name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        File::from(file)
            .write_all(bytes)
            .or_else(|error| self.delete(name).and(Err(error)))
    }

    /// Replaces an entry of this directory atomically.
    pub(super) fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let draft = format!("{name}.new");
        self.delete(&draft)?;
        self.create(&draft, bytes)?;
        Ok(fs::renameat(&self.0, draft, &self.0, name)?)
    }

    fn open(&self, path: &str, flags: OFlags) -> io::Result<OwnedFd> {
        let mode = Mode::from_raw_mode(if flags.contains(OFlags::CREATE) { 0o666 } else { 0 });
        // Without `NONBLOCK`, a named pipe in place of a file would stop the agent. `PATH` allows no such flag.
        let mut flags = flags | OFlags::CLOEXEC;
        flags.set(OFlags::NONBLOCK, !flags.contains(OFlags::PATH));
        if !LACKS_OPENAT2.load(Ordering::Relaxed) {
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
            match fs::openat2(&self.0, path, flags, mode, resolve) {
                Err(Errno::NOSYS) => LACKS_OPENAT2.store(true, Ordering::Relaxed),
                // Older container runtimes return this for system calls that they don't know.
                Err(Errno::PERM) => {}
                opened => return Ok(opened?),
            }
        }
        Ok(self.open_stepwise(path, flags, mode)?)
    }

    /// Keeps the rules of `openat2` with one `openat` for each part of the path.
    fn open_stepwise(&self, path: &str, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
        let mount = mount_of(&self.0)?;
        let step = |from: &OwnedFd, name: &str, flags: OFlags, mode| {
            let opened = match name {
                ".." => return Err(Errno::XDEV),
                _ => fs::openat(from, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, mode)?,
            };
            if mount_of(&opened)? == mount {
                Ok(opened)
            } else {
                Err(Errno::XDEV)
            }
        };
        let (parents, name) = split_name(path);
        let mut parent = None;
        for name in parents.split('/').filter(|name| !name.is_empty()) {
            let from = parent.as_ref().unwrap_or(&self.0);
            parent = Some(step(from, name, OFlags::PATH | OFlags::DIRECTORY, Mode::empty())?);
        }
        step(parent.as_ref().unwrap_or(&self.0), name, flags, mode)
    }

    fn of_root(path: &Path) -> Result<Self, RootError> {
        // A slash at the end would make the kernel follow a link.
        let path: PathBuf = path.components().collect();
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match fs::open(&path, flags, Mode::empty()) {
            Err(Errno::LOOP | Errno::NOTDIR) => Err(RootError::NoDirectory),
            opened => Ok(Self(opened.map_err(io::Error::from)?)),
        }
    }

    /// Checks that the root has the marker, or only what engines write.
    fn check_content(&self) -> Result<(), RootError> {
        if self.stat(MARKER).is_ok() {
            return Ok(());
        }
        let mut unlisted = vec![String::new()];
        while let Some(folder) = unlisted.pop() {
            for Entry { name, kind } in self.directory(&folder)?.list()? {
                let path = names::join(&folder, &name);
                match (kind, names::directory(&path)) {
                    (FileType::Directory, Some(DirectoryKind::Folder)) => unlisted.push(path),
                    (FileType::Directory, Some(_)) => {}
                    (FileType::Directory, None) if path == "lost+found" => {}
                    // Another agent has just accepted the directory.
                    (FileType::RegularFile, _) if path == MARKER => return Ok(()),
                    (FileType::RegularFile, _) if names::file(&path).is_some() => {}
                    _ => return Err(RootError::Foreign(path)),
                }
            }
        }
        Ok(())
    }
}

/// A directory that is marked as a tier.
pub(super) struct Root {
    pub(super) handle: Handle,
    path: PathBuf,
    marker: OwnedFd,
}

impl Root {
    /// Checks an existing directory, and changes nothing.
    pub(super) fn check(path: &Path) -> Result<(), RootError> {
        Handle::of_root(path)?.check_content()
    }

    /// Opens a tier. Creates and marks the directory if necessary, and gives it to `user`.
    pub(super) fn open(path: &Path, user: Option<u32>) -> Result<Self, RootError> {
        if path.symlink_metadata().is_err() {
            std::fs::create_dir_all(path)?;
        }
        let handle = Handle::of_root(path)?;
        handle.check_content()?;
        if let Some(user) = user
            && handle.stat("")?.st_uid != user
        {
            let failed =
                |error| io::Error::other(format!("giving it to user {user} needs the capability CHOWN ({error})"));
            fs::fchown(&handle.0, Some(Uid::from_raw(user)), None).map_err(failed)?;
        }
        Ok(Self {
            marker: handle.open(MARKER, OFlags::RDWR | OFlags::CREATE)?,
            path: path.to_owned(),
            handle,
        })
    }

    /// Takes the lock of the sweeping agent. Returns `false` if another agent has it. Without working locks, the index's lease alone decides.
    pub(super) fn try_lock(&self) -> bool {
        fs::flock(&self.marker, FlockOperation::NonBlockingLockExclusive) != Err(Errno::WOULDBLOCK)
    }

    /// Shows the other agents that this one sweeps.
    pub(super) fn beat(&self) -> io::Result<()> {
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_NOW,
        };
        let times = Timestamps {
            last_access: now,
            last_modification: now,
        };
        Ok(fs::futimens(&self.marker, &times)?)
    }

    /// A number that changes with each [`Root::beat`] of any agent.
    pub(super) fn last_beat(&self) -> Option<i64> {
        fs::fstat(&self.marker).ok().map(|stat| stat.st_mtime)
    }

    /// Whether the path still leads to this directory and its marker.
    pub(super) fn is_current(&self) -> bool {
        let id = |stat: Stat| (stat.st_dev, stat.st_ino);
        let present = fs::lstat(self.path.join(MARKER)).map(id);
        present.is_ok() && present == fs::fstat(&self.marker).map(id)
    }

    /// Whether other hosts may write to the file system.
    pub(super) fn is_on_network(&self) -> io::Result<bool> {
        Ok(NETWORK_TYPES.contains(&(fs::fstatfs(&self.handle.0)?.f_type as u32)))
    }
}

/// Identifies the mount of a file. Before Linux 5.8, only its file system is known.
fn mount_of(file: &OwnedFd) -> Result<u64, Errno> {
    match fs::statx(
        file,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        StatxFlags::MNT_ID,
    ) {
        Ok(stat) if stat.stx_mask & StatxFlags::MNT_ID.bits() != 0 => Ok(stat.stx_mnt_id),
        Ok(_) | Err(_) => Ok(fs::fstat(file)?.st_dev),
    }
}

pub(super) fn kind_of(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// Whether a path has ceased to exist, or now leads through a link or another mount.
pub(super) fn is_gone(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stepwise_open_follows_no_link_and_stays_below() {
        let top = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(top.path().join("tier/a/b")).unwrap();
        std::fs::write(top.path().join("tier/a/b/file"), "").unwrap();
        std::os::unix::fs::symlink("a", top.path().join("tier/link")).unwrap();
        let root = Handle::of_root(&top.path().join("tier")).unwrap();
        let open = |path, flags| root.open_stepwise(path, flags, Mode::empty()).map_err(io::Error::from);
        assert!(open("a/b/file", OFlags::RDONLY).is_ok() && open(".", OFlags::DIRECTORY).is_ok());
        for path in ["link", "link/b", "..", "a/../../tier"] {
            for flags in [OFlags::RDONLY, OFlags::PATH | OFlags::DIRECTORY] {
                assert!(is_gone(&open(path, flags).unwrap_err()), "{path}");
            }
        }
        let system = Handle::of_root(Path::new("/")).unwrap();
        assert_eq!(
            system.open_stepwise("proc/1", OFlags::PATH, Mode::empty()).err(),
            Some(Errno::XDEV)
        );
    }
}
