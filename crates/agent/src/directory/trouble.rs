//! What can be wrong with a directory, and how `cairn doctor` learns of it without reaching the agent.
//!
//! The agent registers an empty store for each trouble, with the trouble's code at the end of its name.

use std::{fmt, io};

/// Stands between a directory's path and the code.
const SEPARATOR: &str = "#trouble=";

/// The end of an error's text: where the manual explains the permissions, if they are the cause.
pub(super) fn permissions_link(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => ": docs/tiering.md#permissions",
        _ => "",
    }
}

/// A problem of one agent with one directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Trouble {
    /// A call to the file system doesn't return.
    Hung,
    /// The agent sees the file system as read-only.
    ReadOnly,
    /// The agent can't open, read or write something; its status has the error.
    Failure,
    /// The file system has space for only this percentage of the size.
    Space(u32),
    /// A scan has found the directory this many percent above its size.
    Excess(u32),
    /// The kernel denies inotify.
    NoInotify,
    /// The agent with the lease doesn't sweep this directory.
    TwoSweepers,
    /// The engines load much less than routers credit.
    Contradicted,
    /// The engines load much more than routers credit.
    Uncredited,
    /// The engines of one revision write several layouts.
    Layouts,
}

impl Trouble {
    /// The directory and the trouble that a store's name has; `None` for other stores.
    #[must_use]
    pub fn of_store(name: &str) -> Option<(&str, Self)> {
        let (directory, code) = name.rsplit_once(SEPARATOR)?;
        let number = code
            .split_once(':')
            .and_then(|(_, number)| number.parse().ok())
            .unwrap_or(0);
        let all = [
            Self::Hung,
            Self::ReadOnly,
            Self::Failure,
            Self::Space(number),
            Self::Excess(number),
            Self::NoInotify,
            Self::TwoSweepers,
            Self::Contradicted,
            Self::Uncredited,
            Self::Layouts,
        ];
        let trouble = all.into_iter().find(|trouble| trouble.to_string() == code)?;
        Some((directory, trouble))
    }

    pub(super) fn store_name(self, directory: &str) -> String {
        format!("{directory}{SEPARATOR}{self}")
    }

    /// The code without its number.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Hung => "hung",
            Self::ReadOnly => "read_only",
            Self::Failure => "failure",
            Self::Space(_) => "space",
            Self::Excess(_) => "excess",
            Self::NoInotify => "no_inotify",
            Self::TwoSweepers => "two_sweepers",
            Self::Contradicted => "contradicted",
            Self::Uncredited => "uncredited",
            Self::Layouts => "layouts",
        }
    }

    /// Whether the directory may grow without a limit.
    #[must_use]
    pub fn is_error(self) -> bool {
        matches!(self, Self::Hung | Self::ReadOnly | Self::Failure)
    }

    /// What is wrong, for operators.
    #[must_use]
    pub fn problem(self) -> String {
        match self {
            Self::Hung => "the directory's file system doesn't respond, so the agent neither sweeps nor reports it".into(),
            Self::ReadOnly => "the directory is read-only for the agent".into(),
            Self::Failure => "the agent can't use the directory, or a part of it".into(),
            Self::Space(percent) => format!("the directory's file system has space for only {percent} % of its size, so the agent deletes files earlier"),
            Self::Excess(percent) => format!("the directory was {percent} % above its size, with files that only a scan found"),
            Self::NoInotify => "the kernel denies inotify, so the agent finds the directory's unannounced files late".into(),
            Self::TwoSweepers => "another agent reports the directory but doesn't seem to sweep it, so this one sweeps without knowing which files are in use".into(),
            Self::Contradicted => "the engines loaded less than half of what routers credited in the directory, so its credit is suspended".into(),
            Self::Uncredited => "the engines loaded more than twice what routers credited in the directory, so routers overestimate the cost of those prompts".into(),
            Self::Layouts => "engines of one revision write several layouts to the directory, and can't load each other's files, which routers credit".into(),
        }
    }

    /// What to change.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Hung => "check the mount and its server; the agent continues when they respond",
            Self::ReadOnly => {
                "mount it writable. Under systemd, add `ReadWritePaths=DIR` to [Service] with `systemctl edit cairn-agent`, and restart the agent"
            }
            Self::Failure => {
                "the agent's log and --agent HOST:PORT show the error. If a permission is denied, follow docs/tiering.md#permissions"
            }
            Self::Space(_) => "choose a smaller size, or free space or inodes there",
            Self::Excess(_) => "send all requests through routers, or leave that much spare space",
            Self::NoInotify => {
                "raise the sysctls fs.inotify.max_user_instances and max_user_watches, and restart the agent"
            }
            Self::TwoSweepers => {
                "check the other agent's mount. If the hosts don't share the directory, set `reach = \"host\"` under [[directory]]"
            }
            Self::Contradicted => {
                "start all engines of the revision with the same flags for the directory: docs/tiering.md#credit"
            }
            Self::Uncredited => {
                "check that the engines write to this directory, and that `hash_seed` under [[directory]] is their PYTHONHASHSEED: docs/tiering.md#credit"
            }
            Self::Layouts => {
                "give them the same parallelism and data type. With P/D, only a response's tokens get too much credit: docs/tiering.md#credit"
            }
        }
    }
}

/// The code.
impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        if let Self::Space(percent) | Self::Excess(percent) = self {
            write!(f, ":{percent}")?;
        }
        Ok(())
    }
}
