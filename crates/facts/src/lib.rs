//! Reads facts from an engine's routes and metrics page. Agents and routers use the same code.
//!
//! The caller brings the HTTP client as an [`Api`]. Readers remember nothing, not even that an engine lacks a route: callers
//! repeat each reading while the engine runs.
//!
//! | reading | facts |
//! |---|---|
//! | [`Models`] | names of the model, adapters, context length |
//! | [`Present`] | weights and role, which an operator changes at any time |
//! | [`Settings`] | ranks, slots, [cache](CacheFacts), [event sockets](Events), [lockstep](Stepping) |
//! | [`EngineMetrics`], [`Loads`] | load and counters of each rank |
//! | [`Activity`] | whether the engine is paused or asleep |
//! | [`Tasks`] | whether the engine generates text |
//!
//! A [`Dialect`] has what is true of all engines of a family.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod activity;
mod api;
mod cache;
mod chat_settings;
mod connector_test;
mod connectors;
mod dialect;
mod dialects;
mod event_flags;
mod events;
mod hashed_salts;
mod loads;
mod metrics;
mod models;
mod outputs;
mod peer_fetch;
mod present;
mod priorities;
pub mod prometheus_text;
mod salted_paths;
mod settings;
mod stale_load;
mod stepping;
mod tasks;

pub use activity::{Activity, NIM_HEALTH_PATH};
pub use api::{Api, Effort, ReadError, Route, is_absent, is_unanswered};
pub use cache::CacheFacts;
pub use chat_settings::{ChatSettings, ReasoningParser};
pub use connectors::Connectors;
pub use dialect::{
    AbortRoute, AdapterRoutes, Advice, ChatKind, ChatRoute, Dialect, EventSetup, FileKind, Members, Names, OtherSalt,
    Ranks, Routes, SaltGuard, SaltRules, SplitKind,
};
pub use dialects::{dialect, recognize, titles, usual_peer_fetch};
pub use event_flags::EventFlags;
pub use events::{Events, Sockets};
pub use hashed_salts::HashedSalts;
pub use loads::{Load, Loads};
pub use metrics::{AdapterSlots, CpuReaders, EngineMetrics, MAX_RANKS, RankMetrics, missing_metrics};
pub use models::{Adapter, Models};
pub use outputs::{HiddenAbort, Outputs};
pub use peer_fetch::{Offloading, PeerFetch};
pub use present::Present;
pub use priorities::Priorities;
pub use salted_paths::{EngineKind, KvPath, ReleaseNumber, SaltSupport, SaltedPaths};
pub use settings::Settings;
pub use stale_load::StaleLoad;
pub use stepping::{Place, Stepping};
pub use tasks::Tasks;
