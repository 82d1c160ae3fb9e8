//! The description of a worker's caches. Everything that keeps KV blocks apart asks it (ADR 49).

use cairn_facts::{SaltSupport, SaltedPaths};

/// What decides the bytes of a worker's blocks, where the blocks can go, and where the worker obeys `cache_salt`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Caches {
    /// Stands for all that decides the bytes of a block, except the adapter. Routers mix it into the salt of each request. `None` if no
    /// block can meet those of other bytes.
    pub salt: Option<u64>,
    /// Why the engine's run also has to be in the salt.
    pub per_run: Option<PerRun>,

    /// How far the blocks can go.
    pub keeping: Keeping,
    /// Stands for the pool's stores and directories, if the worker is known to use one.
    pub known_store: Option<u64>,
    /// Whether blocks of other bytes are known to be in the worker's store, or may be in its folder.
    pub meets_other_weights: bool,
    /// The id of a store that the worker loads blocks from, and that the index doesn't list.
    pub unindexed_store: Option<u64>,

    /// Where the engine itself obeys the salt.
    pub support: SaltSupport,
    /// Why the salt can't be trusted even there.
    pub doubt: Option<Doubt>,

    /// Whether the engine has never answered, is out of service, and has no known store. The rest of this description
    /// is then a guess, which doesn't bind the requests for another router.
    pub is_absent: bool,
}

/// Why a worker may share stored blocks with no other run of any engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PerRun {
    /// Nothing names its weights.
    Unnamed,
    /// It hasn't reported the settings that would show a store.
    Unread,
}

/// How far a worker's blocks can go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Keeping {
    /// The engine never reuses a block, so no salt matters.
    Nothing,
    /// They end with the engine's process.
    #[default]
    InProcess,
    /// They can reach a store or a directory, or that is in doubt.
    Outside,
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

impl Caches {
    /// Whether the worker, or another of its revision, is known or likely to store blocks.
    pub(crate) fn is_stored(&self) -> bool {
        self.per_run != Some(PerRun::Unread) && (self.keeping == Keeping::Outside || self.salt.is_some())
    }

    /// The paths at which the salt keeps every request away from all other requests' blocks.
    pub(crate) fn trusted(&self) -> SaltedPaths {
        match self.doubt {
            _ if self.keeping == Keeping::Nothing => SaltedPaths::ALL,
            Some(_) => SaltedPaths::NONE,
            None => self.support.unguarded(),
        }
    }
}
