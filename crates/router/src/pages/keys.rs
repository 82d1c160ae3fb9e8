//! `GET /cairn/keys`: when each tenant's key was last used.

use serde::{Deserialize, Serialize};

/// The keys that a router accepts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Keys {
    /// In no order.
    pub keys: Vec<KeyUse>,
}

/// The use of one key. Times are in seconds since the Unix epoch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyUse {
    /// The key's tenant.
    pub tenant: String,
    /// The key's name, which doesn't reveal the key.
    pub key: String,
    /// `None` if the key wasn't used since `known_since_s`.
    pub last_used_s: Option<u64>,
    /// Since when the key is watched.
    pub known_since_s: u64,
}
