//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod checkpoint_format;
mod chunk_comparison;
mod chunks;
mod connector;
mod copies;
mod damaged_checkpoints;
mod delivery;
mod engine;
mod engine_events;
mod histories;
mod hybrid_engine;
mod hybrid_hits;
mod late_start;
mod restored_index;
mod stream;
