//! A store that is a directory of KV files, and which engines read it.

use cairn_blocks::{BlockKey, FileRule};

use crate::digest::scramble;
use crate::{Registry, Role, WorkerId, WorkerSpec};

/// The files of one revision in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Directory {
    /// How the files are named.
    pub rule: FileRule,
    /// Digest of the revision's text.
    pub(crate) revision: u64,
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

    /// Whether the files belong to the revision with this text.
    #[must_use]
    pub fn is_of(&self, revision: &str) -> bool {
        self.revision == Self::digest(revision)
    }

    /// Whether an engine within reach loads the files. A decode engine only writes, because a load would precede each transfer.
    #[must_use]
    pub fn is_read_by(&self, engine: &WorkerSpec) -> bool {
        engine.role != Role::Decode && self.is_of(engine.description.revision.as_deref().unwrap_or_default())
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
        self.is_store().then_some(&self.description)?.directory()
    }

    /// Whether a hit in this directory ends only at a chunk whose [`Directory::end_key`] is stored too.
    #[must_use]
    pub fn lists_ends(&self) -> bool {
        self.description.lists_ends()
    }
}

impl Registry {
    /// The stores that are directories.
    pub fn directories(&self) -> impl Iterator<Item = (WorkerId, Directory)> {
        let workers = self.workers.iter();
        workers.filter_map(|(id, worker)| Some((*id, worker.spec.directory()?)))
    }
}
