//! Which values a store or a directory keeps: invariants, small streams, and exact replays of public traces.
#![allow(clippy::unwrap_used, missing_docs)]

mod files;
mod invariants;
mod replay;
mod streams;
mod traces;
