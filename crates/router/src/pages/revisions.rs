//! `GET /cairn/revisions`: the engine revisions that have run side by side in the last hour.

use serde::{Deserialize, Serialize};

/// A router's comparisons.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Revisions {
    /// By pool, role and revision.
    pub revisions: Vec<Revision>,
}

/// One revision of one role.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Revision {
    /// Name of the pool.
    pub pool: String,
    /// `both`, `prefill` or `decode`.
    pub role: String,
    /// What the engines of the revision have in common.
    pub revision: String,
    /// The engines that run now.
    pub engines: usize,
    /// Attempts that were served or have failed.
    pub requests: u64,
    /// The failed ones.
    pub failures: u64,
    /// The time for equal work, relative to the fastest revision; `None` until two are measured.
    pub time_factor: Option<f64>,
}
