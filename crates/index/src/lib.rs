//! The index: a deterministic state machine that records which cache holds which KV block.
//!
//! Index nodes apply committed commands to an [`IndexState`] in log order. Subscribers of the feed apply the same
//! commands. Replicas with the same applied index have the same digest (INV-01). The state machine therefore reads no
//! clock, uses no randomness, and its results never depend on the iteration order of a hash map.

pub mod codec;
mod command;
mod configuration;
mod description;
mod digest;
mod directory;
mod drains;
mod engine_type;
mod events;
mod feature_level;
mod hint;
mod history;
mod ids;
mod leaving;
mod lockstep;
mod op;
pub mod oracle;
mod overlap;
mod reach;
mod register;
mod registry;
mod residency;
mod reuse;
mod revision;
mod state;
mod transfer_domain;

pub use command::{BatchOutcome, Command, RegisterOutcome, Reply};
pub use configuration::{CONFIGURATION_BYTES_MAX, Configurations, Sealed, Stamp, Version};
pub use description::{Caching, Description, Packed, PeerTier};
pub use digest::{HolderDigest, mix, mix_sum};
pub use directory::Directory;
pub use drains::{Drain, Drains};
pub use engine_type::EngineType;
pub use events::{EVENTS_MAX, Event, EventKind, Events};
pub use feature_level::FeatureLevel;
pub use hint::prefetch;
pub use history::{CHANGE_TEXT_BYTES_MAX, Change, Effect, History, RESTORE};
pub use ids::{ByWorker, HolderId, Incarnation, LogIndex, Seq, SourceId, WorkerId};
pub use lockstep::{Lockstep, LockstepSetting};
pub use op::{Batch, DegradedReason, Op, SyncState};
pub use overlap::{Overlap, OwnTier, Query, WorkerOverlap};
pub use registry::{
    Holder, HolderSpec, LeaseState, Pool, PoolSpec, Reach, Registry, Role, Source, SourceSpec, Tier, Worker, WorkerSpec,
};
pub use residency::{DEPTH_MAX, READ_AHEAD, Removed, Residency, Stored, WEIGHT_MAX};
pub use reuse::{CacheNotes, Inexact, ReuseRule};
pub use revision::Revision;
pub use state::{IndexState, SourceAudit, StateDigest};
pub use transfer_domain::check_transfer_domain;
