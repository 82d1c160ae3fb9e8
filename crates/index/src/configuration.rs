//! The versions of the cluster's configuration.
//!
//! The index doesn't read a version. It has two parts: the settings, and the tenants' keys. Only the present version keeps its
//! keys. A version can exceed a log entry, so the leader stages its bytes in several commands first.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::Change;

/// Maximum size of a version in bytes: about 25,000 tenants.
pub const CONFIGURATION_BYTES_MAX: usize = 7 << 20;
/// Maximum number of versions that are kept.
pub const VERSIONS_MAX: usize = 50;
/// Maximum size of their settings together. Every router has a copy.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// Bytes that may have secrets. Clones share them, and `Debug` shows only their number.
#[derive(Clone, PartialEq, Eq)]
pub struct Sealed {
    bytes: Arc<[u8]>,
    /// Stands for the bytes in the state's digest.
    pub(crate) checksum: u64,
}

impl Sealed {
    /// Copies the bytes.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self {
            bytes: bytes.into(),
            checksum: Configurations::checksum(bytes),
        }
    }

    /// The bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for Sealed {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl fmt::Debug for Sealed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sealed({} bytes)", self.bytes.len())
    }
}

/// Identifies a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stamp {
    /// Counts the versions from 1. After a restore, a number can repeat.
    pub number: u64,
    /// The time of the commit in ms since the Unix epoch. It is later than that of the previous version, whatever the clocks say.
    pub at_ms: u64,
}

impl Stamp {
    /// Whether a router with the version `own` takes this one (INV-19). A lagging node and a restored index can both offer an
    /// older version, whose keys may be revoked. The time also orders the versions from before and after a restore.
    #[must_use]
    pub fn supersedes(self, own: Self) -> bool {
        self.at_ms > own.at_ms
    }
}

/// One version, without its keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version {
    /// Its number and time.
    pub stamp: Stamp,
    /// Who applied it.
    pub author: String,
    /// Its tenants, pools and queue.
    pub settings: Sealed,
}

/// The kept versions, and the next one while it is staged.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Configurations {
    /// The oldest first.
    pub(crate) versions: VecDeque<Version>,
    pub(crate) keys: Sealed,
    pub(crate) staged: Vec<Sealed>,
}

impl Configurations {
    /// The checksum of a version's settings and keys, one after the other.
    #[must_use]
    pub fn checksum(bytes: &[u8]) -> u64 {
        xxh3_64(bytes)
    }

    /// The present version and its keys.
    #[must_use]
    pub fn present(&self) -> Option<(&Version, &Sealed)> {
        Some((self.versions.back()?, &self.keys))
    }

    /// The number of the present version, or 0.
    #[must_use]
    pub fn present_number(&self) -> u64 {
        self.versions.back().map_or(0, |version| version.stamp.number)
    }

    /// The kept versions, the oldest first.
    pub fn versions(&self) -> impl DoubleEndedIterator<Item = &Version> {
        self.versions.iter()
    }

    /// Adds a part of the next version. The offset 0 discards what an interrupted apply has left. Returns whether the part
    /// continues the earlier ones.
    pub(crate) fn stage(&mut self, offset: u64, part: &Sealed) -> bool {
        let length: usize = self.staged.iter().map(|part| part.bytes.len()).sum();
        let start = if offset == 0 { 0 } else { length };
        if offset != start as u64 || part.bytes.is_empty() || start + part.bytes.len() > CONFIGURATION_BYTES_MAX {
            return false;
        }
        if offset == 0 {
            self.staged.clear();
        }
        self.staged.push(part.clone());
        true
    }

    /// Makes the staged bytes the next version. Returns whether they are the expected ones, and no other version came first.
    pub(crate) fn commit(&mut self, change: &Change, replaces: u64, settings_bytes: u64, checksum: u64) -> bool {
        let bytes = Vec::from_iter(self.staged.iter().map(Sealed::bytes)).concat();
        let parts = usize::try_from(settings_bytes).ok();
        let Some((settings, keys)) = parts.and_then(|at| bytes.split_at_checked(at)) else {
            return false;
        };
        if replaces != self.present_number() || bytes.is_empty() || Self::checksum(&bytes) != checksum {
            return false;
        }

        let previous = self.versions.back().map(|version| version.stamp).unwrap_or_default();
        self.versions.push_back(Version {
            stamp: Stamp {
                number: previous.number.saturating_add(1),
                at_ms: change.at_ms.max(previous.at_ms.saturating_add(1)),
            },
            author: change.author.clone(),
            settings: Sealed::new(settings),
        });
        self.keys = Sealed::new(keys);
        self.staged.clear();

        let size = |version: &Version| version.settings.bytes.len();
        while self.versions.len() > VERSIONS_MAX || self.versions.iter().map(size).sum::<usize>() > KEPT_BYTES_MAX {
            self.versions.pop_front();
        }
        true
    }
}
