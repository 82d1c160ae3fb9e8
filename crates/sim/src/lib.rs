//! Deterministic simulation of a cluster that injects faults and checks the invariants of the core crates.
//!
//! The seed determines a run completely: the simulation has one thread, one timeline, one random generator, no clock and no iteration in
//! hash order. `tests/it/determinism.rs` checks this.
//!
//! Engines, routers and their requests are those of a [`cairn_fleet::World`], as in replay. This crate adds the control plane: agents run
//! `cairn-ingest`, and index nodes and the routers' views run `cairn-index`. The simulation models what connects them: an ordered log with leader
//! changes, a network of limited bandwidth that delays and loses messages, and processes that crash, hang and restart. [`run`] simulates one plan and reports
//! the first violated invariant.
#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod agents;

mod checks;
mod cluster;
mod configuration;
mod decisions;
mod elections;
mod engines;
mod faults;
mod feed;
mod following;
mod keys;
mod model;
mod plan;
mod reporting;
mod requests;
mod restore;
mod routers;
mod simulation;
mod trace;

pub use checks::Violation;
pub use plan::{Bug, Plan};
pub use simulation::{Report, run};
pub use trace::Trace;
