//! A store that is a directory of KV files: how it is registered, and which engines read it.
//!
//! The rule and the revision are in the name of the store's program, which earlier releases don't read. A chunk rule of LMCache
//! follows, which they require. So their index nodes accept the store, and their routers find no chunks in it.

use cairn_blocks::{BlockKey, FileRule};

use crate::digest::scramble;
use crate::{Registry, Role, WorkerId, WorkerSpec};

const PROGRAM: &str = "directory of revision ";
/// The parameter of a store that lists where hits can end. A store's type can have no further parameter, and its bootstrap address is free.
const LISTS_ENDS: &str = "lists_ends";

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

    /// The key that says that a hit can end with the chunk of this key. Models with windows or states need further files there.
    #[must_use]
    pub fn end_key(chunk: BlockKey) -> BlockKey {
        BlockKey(scramble(chunk.0))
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

    /// Whether a hit in this directory ends only at a chunk whose [`Directory::end_key`] is stored too.
    #[must_use]
    pub fn lists_ends(&self) -> bool {
        self.parameter(LISTS_ENDS).is_some()
    }

    /// Sets [`WorkerSpec::lists_ends`] for a directory.
    pub fn list_ends(&mut self) {
        self.bootstrap = Some(format!("; {LISTS_ENDS}"));
    }
}

impl Registry {
    /// The stores that are directories.
    pub fn directories(&self) -> impl Iterator<Item = (WorkerId, Directory)> {
        let workers = self.workers.iter();
        workers.filter_map(|(id, worker)| Some((*id, worker.spec.directory()?)))
    }
}
