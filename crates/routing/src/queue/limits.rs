//! Limits on the requests that wait in a router, in total and per owner.

use std::collections::BTreeMap;

use crate::{Claim, Targets};

/// The size limits of a router's queue, and the default SLOs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueLimits {
    /// Maximum number of requests. One owner can have three quarters of both limits.
    pub requests: usize,
    /// Maximum total size of the request bodies, in bytes.
    pub bytes: u64,
    /// Whether a request that doesn't fit is rejected. Otherwise the request waits too, and nothing is held for the
    /// working set.
    pub refuses: bool,
    /// The SLOs for which [`crate::Demand`] sizes a pool.
    pub targets: Targets,
}

impl Default for QueueLimits {
    fn default() -> Self {
        Self {
            requests: 10_000,
            bytes: 256 << 20,
            refuses: false,
            targets: Targets::default(),
        }
    }
}

impl QueueLimits {
    /// Whether the sum of `parts` exceeds the total limits, and whether `owner` exceeds the limits per owner.
    pub fn are_exceeded<'a>(&self, parts: impl IntoIterator<Item = &'a Occupancy>, owner: u64) -> (bool, bool) {
        let mut all = Amount::default();
        let mut own = Amount::default();
        for part in parts {
            all += part.all;
            own += part.by_owner.get(&owner).copied().unwrap_or_default();
        }
        let exceeds = |used: Amount, quarters: u64| {
            used.requests > quarters.saturating_mul(self.requests as u64).div_ceil(4)
                || used.bytes > self.bytes / 4 * quarters
        };
        (exceeds(all, 4), exceeds(own, 3))
    }
}

#[derive(Clone, Copy, Debug, Default, derive_more::AddAssign, derive_more::SubAssign)]
struct Amount {
    requests: u64,
    bytes: u64,
}

impl Amount {
    fn of(&Claim { bytes, .. }: &Claim) -> Self {
        Self { requests: 1, bytes }
    }
}

/// The number and the bytes of the waiting requests, in total and per owner.
#[derive(Debug, Default)]
pub struct Occupancy {
    all: Amount,
    by_owner: BTreeMap<u64, Amount>,
}

impl Occupancy {
    /// Counts a request.
    pub fn add(&mut self, claim: &Claim) {
        self.all += Amount::of(claim);
        *self.by_owner.entry(claim.owner).or_default() += Amount::of(claim);
    }

    /// Stops counting a request that was added.
    pub fn remove(&mut self, claim: &Claim) {
        let Some(own) = self.by_owner.get_mut(&claim.owner) else {
            return;
        };
        self.all -= Amount::of(claim);
        *own -= Amount::of(claim);
        if own.requests == 0 {
            self.by_owner.remove(&claim.owner);
        }
    }

    /// Memory of all bodies.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.all.bytes
    }
}
