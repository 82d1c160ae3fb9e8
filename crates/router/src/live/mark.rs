//! Remembers across restarts that a router has had tenants, so that deleting the last one doesn't open it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::config::Config;

/// The mark's name in `data_dir`, and the end of its name next to the configuration file.
const NAME: &str = "had-tenants";
const TEXT: &str = "A router of Cairn has had tenants. Without any, it serves nobody until it has `open = true`.\n";

/// The mark of a router that has had tenants.
///
/// A router may have no `data_dir` or a temporary one, and its configuration may be read-only. So the mark goes to both
/// places, and one is enough.
pub(crate) struct Mark {
    paths: Vec<PathBuf>,
    is_open: bool,
    /// Beyond loopback, a router without credentials doesn't start, so it can do without the mark.
    needs_mark: bool,
    /// Unset while a configuration is only checked.
    may_write: AtomicBool,
}

impl Mark {
    pub(crate) fn new(config: &Config) -> Self {
        let mut marks = Vec::new();
        if !config.data_dir.is_empty() {
            marks.push(Path::new(&config.data_dir).join(NAME));
        }
        if !config.source_file.is_empty() {
            marks.push(format!("{}.{NAME}", config.source_file).into());
        }
        // A trainer's router can't have tenants.
        if config.training.enabled {
            marks.clear();
        }
        Self {
            needs_mark: config.is_local() && !marks.is_empty(),
            paths: marks,
            is_open: config.open,
            may_write: AtomicBool::new(false),
        }
    }

    /// Whether the router serves nobody while it has no tenants.
    pub(crate) fn keeps_closed(&self) -> bool {
        !self.is_open && self.is_marked()
    }

    /// Lets [`Self::record`] write from now on. An open router without tenants forgets that it had some.
    pub(crate) fn begin(&self, has_tenants: bool) {
        self.may_write.store(true, Ordering::Relaxed);
        if self.is_open && !has_tenants {
            for mark in self.paths.iter().filter(|mark| is_own(mark)) {
                // A mark that stays only keeps a later start closed.
                let _ = std::fs::remove_file(mark);
            }
        }
    }

    /// Records that the router has tenants.
    ///
    /// # Errors
    /// No place takes the mark, and a restart without tenants would open the router.
    pub(crate) fn record(&self) -> Result<(), String> {
        if !self.may_write.load(Ordering::Relaxed) {
            return Ok(());
        }

        self.try_each(write)
    }

    /// Whether [`Self::record`] could succeed. Writes nothing.
    ///
    /// # Errors
    /// As [`Self::record`].
    pub(crate) fn check(&self) -> Result<(), String> {
        self.try_each(|mark| {
            let directory = mark.parent().filter(|directory| directory != &Path::new(""));
            match access(directory.unwrap_or(Path::new(".")), Access::WRITE_OK) {
                // A router makes its `data_dir` when it starts.
                Ok(()) | Err(Errno::NOENT) => Ok(()),
                Err(error) => Err(error.into()),
            }
        })
    }

    fn try_each(&self, write: impl Fn(&Path) -> std::io::Result<()>) -> Result<(), String> {
        let missing = self.paths.iter().filter(|mark| !mark.exists());
        let failure = |mark: &PathBuf| write(mark).err().map(|error| format!("{}: {error}", mark.display()));
        let failures = Vec::from_iter(missing.filter_map(failure));
        if failures.len() < self.paths.len() || !self.needs_mark {
            return Ok(());
        }
        Err(format!(
            "the router can't record that it has tenants ({}), so it would serve everybody once they are deleted; set \
             data_dir to a directory that it may write to",
            failures.join("; ")
        ))
    }

    fn is_marked(&self) -> bool {
        self.paths.iter().any(|mark| mark.exists())
    }
}

fn is_own(mark: &Path) -> bool {
    std::fs::read(mark).is_ok_and(|text| text == TEXT.as_bytes())
}

/// Routers that share a configuration file may write the same mark at once.
fn write(mark: &Path) -> std::io::Result<()> {
    use std::io::Write as _;
    let mut file = match std::fs::File::create_new(mark) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    };
    file.write_all(TEXT.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(data_dir: &Path, source_file: &Path, listen: &str) -> Mark {
        Mark::new(&Config {
            data_dir: data_dir.display().to_string(),
            source_file: source_file.display().to_string(),
            listen: listen.into(),
            ..Config::default()
        })
    }

    #[test]
    fn one_writable_place_is_enough() {
        let dir = tempfile::tempdir().unwrap();
        let mark = mark(dir.path(), &dir.path().join("missing/router.toml"), "127.0.0.1:1");
        mark.record().unwrap();
        assert!(!mark.keeps_closed(), "a check of the configuration writes nothing");

        mark.begin(true);
        mark.record().unwrap();
        assert!(mark.keeps_closed());
    }

    #[test]
    fn check_finds_that_no_place_is_writable() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        let nowhere = file.join("below/router.toml");
        assert!(mark(Path::new(""), &nowhere, "127.0.0.1:1").check().is_err());

        let mark = mark(dir.path(), &nowhere, "127.0.0.1:1");
        mark.check().unwrap();
        assert!(!mark.keeps_closed());
    }

    #[test]
    fn local_router_without_a_writable_place_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        for (listen, may_start) in [("127.0.0.1:1", false), ("0.0.0.0:1", true)] {
            let mark = mark(Path::new(""), &dir.path().join("missing/router.toml"), listen);
            mark.begin(true);
            assert_eq!(mark.record().is_ok(), may_start, "{listen}");
        }
    }
}
