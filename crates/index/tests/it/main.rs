//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod bounds;
mod codec;
mod configuration;
mod descriptions;
mod directories;
mod drains;
mod events;
mod formats;
mod hostile;
mod overlap;
mod overlap_model;
mod residency;
mod revision;
mod state;
mod support;
