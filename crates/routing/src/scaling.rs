//! The number of workers that meets SLOs; see `docs/autoscaling.md`.
//!
//! [`arrivals`] measures a pool's workload. [`sizing`] is a pure function of the workload and the model of a worker.
//! Neither uses the current number of workers. [`seen`] does, and sets a floor from the observed load and SLO
//! attainment. [`lending`] sizes the part of a pool that a batch job doesn't get.

pub(crate) mod arrivals;
pub(crate) mod demand;
pub(crate) mod lending;
pub(crate) mod seen;

pub(crate) mod sizer;
pub(crate) mod sizing;
#[cfg(test)]
mod tests;
