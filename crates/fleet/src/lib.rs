//! The engine model, and a fleet of engines and routers in virtual time.
//!
//! | Part | Job |
//! |---|---|
//! | [`engine_model`] | one scheduler with a KV cache. The simulated engine process runs this model in real time |
//! | [`Engine`] | a worker that routers choose: a model, reported facts and injectable faults |
//! | [`Group`] | the engines that step together. No other simulation code steps a model |
//! | [`Router`] | one routing core with the open requests. No other simulation code sends events to a core |
//! | [`Timeline`] | the event queue |
//! | [`World`] | connects these parts by one timeline. Callers bring the clients, change the fleet, and may add a control plane |
//!
//! The crate does no I/O, reads no clock and draws all randomness from a seed, so equal calls give equal results.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod call;
mod engine;
pub mod engine_model;
mod group;
mod network;
mod pictured;
mod router;
mod settings;
mod store;
mod timeline;
mod view;
mod world;

pub use call::{Call, FetchedBlocks, Outcome, POOL, Request, State, Text, keys};
pub use engine::{Engine, Report};
pub use group::Group;
pub use network::{Link, Network};
pub use router::{Occasion, Router, Step, Work};
pub use settings::{Caches, PeerSettings, Settings, SplitRule};
pub use timeline::Timeline;
pub use world::{Choices, Errand, TICK, World};
