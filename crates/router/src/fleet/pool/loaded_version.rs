//! The version of an adapter that gets requests.

/// The version of an adapter that a pool's workers serve.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct LoadedVersion {
    /// Empty if the engines report none.
    pub path: String,
    /// Whether some engines have the adapter from another path.
    pub has_others: bool,
    /// The last call with which an operator has loaded or unloaded it through a router. The files at its path may have changed then.
    pub load: Option<AdapterLoad>,
}

/// An operator's call for an adapter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct AdapterLoad {
    /// In ms since the Unix epoch.
    pub at_ms: u64,
    /// Whether engines may have cached the blocks of an earlier adapter with that name.
    pub is_reload: bool,
}
