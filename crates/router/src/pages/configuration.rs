//! The configuration that a router serves with, as part of its status and of the page of workers.

use serde::{Deserialize, Serialize};

/// The source of a router's tenants, pools and queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Configuration {
    /// The router's setting `follow`.
    pub follow: Source,
    /// The router's version of the cluster's configuration, if it has one.
    pub version: Option<u64>,
    /// When that version was applied, in ms since the Unix epoch.
    pub applied_at_ms: Option<u64>,
    /// Whether clients need a tenant's key.
    pub needs_key: bool,
    /// Number of tenants.
    pub tenants: usize,
    /// Equal for routers with equal settings.
    pub digests: Digests,
}

/// What a router follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// Its own file.
    File,
    /// The version that `cairn apply` has stored in the index.
    Cluster,
    /// A word of a later release.
    #[serde(untagged)]
    Other(String),
}

/// One digest for each kind of section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Digests {
    /// Of the tenants and their keys.
    pub tenants: String,
    /// Of the `[[pool]]` sections and the aliases.
    pub pools: String,
    /// Of `[queue]`.
    pub queue: String,
}
