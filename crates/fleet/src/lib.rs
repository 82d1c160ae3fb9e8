//! The engine model, which replay, the simulations and the simulated engine process all run.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

pub mod engine_model;
