//! How the engines of a family fetch cached blocks from each other.

use cairn_index::Role;
use serde_json::Value;

/// Ports between the peer tiers of two engines on one host. Each data-parallel rank takes one.
const PORTS_PER_ENGINE: u16 = 100;

/// A family's peer fetch.
pub struct PeerFetch {
    /// The engine's default port of the tier. Each data-parallel rank adds its number.
    pub default_port: u16,
    /// The flag that gives an engine of this role the tier, at this host and port.
    pub flag: fn(host: &str, port: u16, role: Role) -> String,
    /// The member of `kv_transfer_params` that names a peer: its key and value. `id` is unique to the request.
    pub source: fn(host: &str, port: u16, id: &str) -> (&'static str, Value),
    /// The settings that determine the size of a chunk.
    pub chunk_settings: &'static str,
    /// What else must be equal in two engines.
    pub equal_settings: &'static str,
    /// The tier's name in the engine's flags.
    pub tier_name: &'static str,
}

impl PeerFetch {
    /// The port that Cairn suggests for an engine that has `position` others before it on its host.
    #[must_use]
    pub fn port_of(&self, position: usize) -> Option<u16> {
        let offset = u16::try_from(position).ok()?.checked_mul(PORTS_PER_ENGINE)?;
        self.default_port.checked_add(offset)
    }
}

/// What an engine says about its CPU cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offloading {
    /// Blocks in a chunk; 0 if unknown.
    pub chunk_blocks: u32,
    /// Whether other engines can fetch from the cache.
    pub has_peer_tier: bool,
}
