//! The level of features that every member and every router of a cluster can read.

/// A level of replicated formats. Nodes write a format only after the cluster has switched the format's level on, with
/// [`crate::Command::SetFeatureLevel`]. So nodes of two releases can run side by side during an upgrade.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The formats of the first release. A cluster starts with this level.
    pub const FIRST: Self = Self(0);
    /// Adds [`crate::Role::Store`], and snapshots of version 3.
    pub const STORES: Self = Self(2);
    /// Adds [`crate::Command::Operate`], [`crate::Command::Stage`], and snapshots of version 4.
    pub const OPERATIONS: Self = Self(3);
    /// Adds revoked and named keys to the documents of the cluster's configuration, [`crate::Command::ListEvent`], and snapshots of
    /// version 5.
    pub const KEYS: Self = Self(4);
    /// The highest level that this build supports. Level 1 added [`crate::Command::SetFeatureLevel`], snapshots of version 2
    /// and log entries above 64 KiB.
    pub const LATEST: Self = Self::KEYS;
}
