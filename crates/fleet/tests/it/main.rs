//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod engine_model;
mod full_cache;
mod group;
mod peer_fetch;
mod reuse;
mod shapes;
mod world;
