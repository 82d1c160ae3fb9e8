//! Seeded random numbers and percentiles, for all crates.

mod percentiles;
mod random;

pub use percentiles::{median, quantile, quantile_of_sorted};
pub use random::{SplitMix, mix};
