//! Deterministic simulation of a cluster that injects faults and checks the invariants of the core crates.
//!
//! The seed determines a run completely: the simulation is single-threaded, with one [`cairn_fleet::Timeline`],
//! one random generator, no clock and no iteration in hash order. `tests/determinism.rs` checks this.
//!
//! The simulated processes run the code of the core crates: engines and routers the parts of `cairn-fleet`, agents
//! `cairn-ingest`, index nodes and router views `cairn-index`. This crate models only what
//! connects them: an ordered log with leader changes, a network that delays and loses messages and partitions, and
//! processes that crash, hang and restart. [`run`] simulates one plan and reports the first violated invariant.
#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod agents;
mod attempts;
mod checks;
mod cluster;
mod decisions;
mod elections;
mod engines;
mod faults;
mod feed;
mod model;
mod plan;
mod reporting;
mod requests;
mod routers;
mod trace;
mod world;

pub use checks::Violation;
pub use plan::{Bug, Plan};
pub use trace::Trace;
pub use world::{Report, run};
