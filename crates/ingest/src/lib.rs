//! Turns the KV events of one engine rank into ordered batches of changes for the index.
//!
//! A [`Source`] follows one event stream. The session puts messages in order and detects gaps and engine restarts. The
//! mirror maps engine hashes to block keys and counts copies. The outbox sends the resulting changes in bounded
//! batches.
//!
//! The [`HitRule`] says where a hit can end in a model with several cache groups.
//!
//! A [`ChunkSource`] follows a store of KV chunks. The source tracks which of the store's keys exist, and reports
//! complete chunks through the same kind of outbox.
//!
//! This crate does no I/O and reads no clock. The caller passes messages and the time to a [`Source`], carries out the
//! [`Effect`]s, and sends the batches.

mod checkpoint;
mod chunks;
mod event;
mod hit_rule;
mod mirror;
mod outbox;
mod refusal;
mod seeded_hash;
mod session;
mod source;
mod time;

pub use checkpoint::CheckpointError;
pub use chunks::{ChunkId, ChunkPart, ChunkSource, ChunkStats, EventProof};
pub use event::{BlockExtra, EngineEvent, EngineHash, EventBatch, ExtraValue, Medium, Removed, SpecKind, Stored};
pub use hit_rule::{EarliestEnd, GroupBlock, HitRule, Place};
pub use refusal::{RefusalCounts, RefusalReason};
pub use source::{
    AuditOutcome, CacheTraits, Effect, EngineReuse, Hidden, HolderAudit, PromptEnd, Registration, ReplayEnd, Served,
    Source, SourceConfig, SourceStats,
};
pub use time::Millis;
