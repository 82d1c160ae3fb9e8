//! Surveys of fleets with LRU caches, against what routing by conversation saves on the same requests.

#![allow(clippy::unwrap_used)]

mod doubts;
mod fleet;
mod hybrid;
mod surveys;
