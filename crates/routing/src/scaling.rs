//! The number of workers that meets SLOs. `docs/autoscaling.md` describes it.
//!
//! [`arrivals`] measures what clients ask of a pool. [`sizing`] is a pure function of that and the model of one worker. Neither knows how
//! many workers there are. [`seen`] does, and sets a floor by what the router sees of them.

pub(crate) mod arrivals;
pub(crate) mod demand;
pub(crate) mod seen;

pub(crate) mod sizer;
pub(crate) mod sizing;
#[cfg(test)]
mod tests;
