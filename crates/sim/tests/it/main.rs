//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod determinism;
mod injected_bugs;
mod instructions;
mod isolation;
mod queue;
mod seeds;
mod world;
