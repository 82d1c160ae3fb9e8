//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod counting;
mod floor;
mod long_responses;
mod schedule;
mod standby;
mod statistics;
mod support;
mod verdicts;
mod vetoes;
