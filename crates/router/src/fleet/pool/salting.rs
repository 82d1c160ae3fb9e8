//! What `cache_salt` does on a worker.

use cairn_facts::SaltedPaths;

/// What salts do on one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Salting {
    /// The paths at which the keys of the engine's own blocks have the salt.
    pub paths: SaltedPaths,
    /// Why the salt can't be trusted even there.
    pub doubt: Option<Doubt>,
    /// Whether the engine never reuses a block, so that no salt matters.
    pub reuses_no_blocks: bool,
    /// Whether the engine may load blocks from a store or a directory.
    pub has_store: bool,
    /// What routers mix into the salt of each request, to keep the worker's stored blocks apart from those of other weights.
    pub own: Option<u64>,
    /// Whether other weights are known to use the worker's store, or may use its folder.
    pub meets_other_weights: bool,
}

/// Why a worker's salt counts at no path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// The engine hasn't said yet what it is.
    Unread,
    /// The server is of no known family.
    UnknownServer,
    /// A further cache finds blocks by their tokens alone, as LMCache in the engine's process does.
    Connector,
}

impl Salting {
    /// The paths at which the salt keeps a request away from all other requests' blocks.
    pub(crate) fn trusted(&self) -> SaltedPaths {
        match self.doubt {
            _ if self.reuses_no_blocks => SaltedPaths::ALL,
            Some(_) => SaltedPaths::NONE,
            None => self.paths,
        }
    }
}
