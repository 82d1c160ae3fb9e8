//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod background;
mod determinism;
mod flood;
mod herd;
mod injected_bugs;
mod instructions;
mod isolation;
mod paths;
mod queue;
mod roles;
mod seeds;
mod shapes;
mod sick_fleets;
mod single_rules;
mod targets;
mod training;
mod units;
mod world;
