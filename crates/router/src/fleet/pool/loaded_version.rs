//! The version of an adapter that gets requests.

/// The version of an adapter that a pool's workers serve.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LoadedVersion {
    pub path: String,
    /// From when on other paths count as a conflict, and not as an update in progress; `None` if there are none.
    pub conflict_ms: Option<u64>,
}
