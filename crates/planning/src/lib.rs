//! The commands that plan a fleet without a running cluster.
//!
//! - [`replay`] compares policies on a trace, searches the number of engines that each needs, and advises on changes.
//! - [`calibrate`] measures the engine that a replay is to imitate.

pub mod calibrate;
pub mod replay;
