//! A store that is a directory of KV files: how it is registered, and which engines read it.
//!
//! The rule and the revision are in the name of the store's program, which earlier releases don't read. A chunk rule of LMCache
//! follows, which they require. So their index nodes accept the store, and their routers find no chunks in it.

use cairn_blocks::FileRule;

use crate::digest::scramble;
use crate::{Registry, Role, WorkerId, WorkerSpec};

const PROGRAM: &str = "directory of revision ";

/// The files of one revision in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Directory {
    /// How the files are named.
    pub rule: FileRule,
    /// Digest of the revision's text.
    revision: u64,
}

impl Directory {
    /// The files that engines with this text of a [`crate::Revision`] write.
    #[must_use]
    pub fn new(rule: FileRule, revision: &str) -> Self {
        Self {
            rule,
            revision: Self::digest(revision),
        }
    }

    /// Reads a store's type. `None` for other stores.
    #[must_use]
    pub fn from_engine_kind(kind: &str) -> Option<Self> {
        let (program, _) = kind.strip_prefix(PROGRAM)?.split_once(';')?;
        let (revision, rule) = program.split_once(", ")?;
        Some(Self {
            rule: FileRule::parse(rule)?,
            revision: u64::from_str_radix(revision, 16).ok()?,
        })
    }

    /// The type under which the store is registered.
    #[must_use]
    pub fn engine_kind(&self) -> String {
        let Self { rule, revision } = self;
        format!("{PROGRAM}{revision:016x}, {rule}; chunk={}; hash=blake3", rule.tokens())
    }

    /// Whether the files belong to the revision with this text.
    #[must_use]
    pub fn is_of(&self, revision: &str) -> bool {
        self.revision == Self::digest(revision)
    }

    /// Whether an engine within reach loads the files. A decode engine only writes, because a load would precede each transfer.
    #[must_use]
    pub fn is_read_by(&self, engine: &WorkerSpec) -> bool {
        engine.role != Role::Decode && self.is_of(engine.revision().unwrap_or_default())
    }

    fn digest(revision: &str) -> u64 {
        revision.bytes().fold(0, |hash, byte| scramble(hash ^ u64::from(byte)))
    }
}

impl WorkerSpec {
    /// The directory that this store is; `None` for other stores and for engines.
    #[must_use]
    pub fn directory(&self) -> Option<Directory> {
        Directory::from_engine_kind(self.is_store().then_some(&self.engine_kind)?)
    }
}

impl Registry {
    /// The stores that are directories.
    pub fn directories(&self) -> impl Iterator<Item = (WorkerId, Directory)> {
        let workers = self.workers.iter();
        workers.filter_map(|(id, worker)| Some((*id, worker.spec.directory()?)))
    }
}
