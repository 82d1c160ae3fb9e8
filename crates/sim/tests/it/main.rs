//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod background;
mod depth;
mod determinism;
mod flood;
mod full_engines;
mod headroom;
mod health;
mod herd;
mod injected_bugs;
mod instructions;
mod isolation;
mod learning;
mod lending;
mod limits;
mod order;
mod paths;
mod queue;
mod roles;
mod scenario;
mod seeds;

mod sick_fleets;
mod single_rules;
mod small_caches;
mod targets;
mod training;
mod twins;
mod units;
mod without_tpot_slo;
mod world;
