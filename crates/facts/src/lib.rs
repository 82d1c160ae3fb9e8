//! Reads facts from an engine's routes and metrics page. Agents and routers use the same code.
//!
//! The caller brings the HTTP client as an [`Api`]. Nothing is remembered here, not even that an engine lacks a route: callers
//! repeat each reading while the engine runs.
//!
//! | reading | facts |
//! |---|---|
//! | [`Models`] | names of the model, adapters, context length |
//! | [`Present`] | weights and role, which an operator changes at any time |
//! | [`Settings`] | ranks, slots, [cache](CacheFacts), [event sockets](Events), [lockstep](Stepping) |
//! | [`EngineMetrics`], [`Loads`] | load and counters of each rank |
//! | [`Activity`] | whether the engine is paused or asleep |

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod activity;
mod api;
mod cache;
mod event_flags;
mod events;
mod followers;
mod generic;
mod loads;
mod metrics;
mod models;
mod present;
mod priorities;
pub mod prometheus_text;
mod salt;
mod salt_gaps;
mod server_info;
mod settings;
mod stepping;

pub use activity::{Activity, NIM_HEALTH_PATH, health_path};
pub use api::{Api, Effort, ReadError, Route, is_absent};
pub use cache::CacheFacts;
pub use event_flags::EventFlags;
pub use events::{Events, Sockets};
pub use followers::{followers, set_followers};
pub use generic::{GENERIC_NAME, engine_name, set_generic};
pub use loads::{Load, Loads};
pub use metrics::{AdapterSlots, CpuReaders, EngineMetrics, MAX_RANKS, RankMetrics, missing_metrics};
pub use models::{Adapter, Models};
pub use present::Present;
pub use priorities::Priorities;
pub use salt::{salt, set_salt};
pub use salt_gaps::SaltGaps;
pub use settings::Settings;
pub use stepping::{Place, Stepping};
