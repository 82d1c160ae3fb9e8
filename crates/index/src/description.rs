//! What a registration says about a worker besides its address and sizes.
//!
//! These facts travel as parameters inside two strings, so that nodes of two releases can run side by side: each ignores
//! the parameters that it doesn't know. Only [`text`] reads and writes the strings.

mod text;

use std::net::IpAddr;

use crate::digest::scramble;
use crate::{CacheNotes, EngineType, Lockstep, ReuseRule};

pub use text::Packed;

/// The facts about an engine's worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Description {
    /// The engine's family.
    pub engine: EngineType,
    /// Whether the API server is a Rust front end that obeys `cache_salt` at other paths than the family's usual one.
    pub has_rust_front: bool,
    /// The address (`host:port`) of a prefill engine's bootstrap server. Without [`PeerTier::address`], it may be that of the
    /// first rank's peer tier.
    pub bootstrap: Option<String>,
    /// The tier from which other engines fetch the worker's cached blocks.
    pub peer_tier: PeerTier,
    /// Which part of a cached prefix the engine reuses.
    pub reuse: ReuseRule,
    /// What operators should know about the engine's cache.
    pub notes: CacheNotes,
    /// The text of a [`crate::Revision`]; `None` if the agent reports none.
    pub revision: Option<String>,
    /// A name that has passed [`crate::check_transfer_domain`]. A worker without one may exchange KV with any other.
    pub transfer_domain: Option<String>,
    /// Set if the engine may share the KV files of other weights. Routers mix it into the `cache_salt` of each request, so
    /// that the engine's files get other names.
    pub salt: Option<u64>,
    /// Where the engine keeps KV blocks for later requests.
    pub caching: Caching,
    /// Whether a setting says that the engine loads blocks from a store that the index doesn't list.
    pub has_unindexed_store: bool,
    /// Whether the worker runs each step together with other ranks.
    pub lockstep: Lockstep,
    /// The number of pipeline stages.
    pub stages: u32,
    /// The addresses of the engine's further Pods, which have no API server. Only as many are registered as fit.
    pub followers: Vec<IpAddr>,
    /// Identifies the engine's Pod, if it has one.
    pub pod: Option<u64>,
    /// Whether the agent wants the worker to drain.
    pub is_leaving: bool,
}

/// What is known of the tier with which a worker takes part in peer fetch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerTier {
    /// The address (`host:port`) of this rank's tier.
    pub address: Option<String>,
    /// Whether the engine has such a tier; `None` if it doesn't say.
    pub exists: Option<bool>,
    /// The tokens in a chunk of its CPU cache; `None` if the engine doesn't say.
    pub chunk_tokens: Option<u32>,
}

/// What is known of the caches that could give a request the KV blocks of another tenant, or of other weights.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Caching {
    /// Whether the engine has neither a prefix cache nor a KV connector that keeps blocks.
    pub is_off: bool,
    /// The [id](Caching::store_id) of a store that the engine shows, and that other engines can read.
    pub store: Option<u64>,
    /// Whether the engine's agent follows a store. With a named revision, also whether the engine may have a connector.
    pub may_have_store: bool,
    /// Whether the engine may write to a directory of its agent.
    pub has_directory: bool,
    /// A digest of what decides the bytes of a stored block, and is neither in the store's keys nor in the revision.
    pub layout: Option<u64>,
    /// Whether a cache finds blocks by their tokens alone, whatever the salt and the adapter are.
    pub ignores_salt: bool,
}

impl Caching {
    /// The id of the store with this name. Agents and routers of all releases must compute it in the same way.
    #[must_use]
    pub fn store_id(name: &str) -> u64 {
        name.bytes().fold(0, |hash, byte| scramble(hash ^ u64::from(byte)))
    }
}

impl Description {
    /// A worker of which only the family is known.
    #[must_use]
    pub fn new(engine: EngineType) -> Self {
        Self {
            engine,
            has_rust_front: false,
            bootstrap: None,
            peer_tier: PeerTier::default(),
            reuse: ReuseRule::default(),
            notes: CacheNotes::default(),
            revision: None,
            transfer_domain: None,
            salt: None,
            caching: Caching::default(),
            has_unindexed_store: false,
            lockstep: Lockstep::default(),
            stages: 1,
            followers: Vec::new(),
            pod: None,
            is_leaving: false,
        }
    }
}
