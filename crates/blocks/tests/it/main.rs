//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod chains;
mod chunks;
mod files;
mod golden;
