//! Replays a request trace through simulated engines and the real routing code, in seeded virtual time.
//!
//! [`trace`] reads and generates workloads. [`run`] runs a trace through a fleet of `cairn-fleet` under one policy, and
//! [`rehearse`] lets two policies take turns.
//! The crate does no I/O, reads no clock and draws all randomness from the given seed, so equal input gives equal output.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod autoscaler;
mod cache_size;
pub mod calibrate;
mod class_report;
mod engine_kinds;
mod generated;
mod html;
mod latency;
mod load;
mod options;
mod recorded_fleet;
mod report;
mod run;
mod scaling_report;
mod stretch;
pub mod trace;
mod tune;

pub use autoscaler::Autoscaler;
pub use cache_size::smallest_useful;
pub use cairn_fleet::{Link, Network, SplitRule};
pub use class_report::ClassResults;
pub use engine_kinds::{EngineKind, EngineRole, Kinds, Member};
pub use generated::{Comparison, GeneratedLoad, Served};
pub use latency::{Latency, time_per_output_token};
pub use load::{Load, Period};
pub use options::{ENGINES_MAX, InvalidOptions, Model, Options, ROUTERS_MAX, Scenario, StoreView, reference_timing};
pub use recorded_fleet::{Doubt, DoubtCode, RecordedFleet, RecordedRouting};
pub use report::{Difference, Goodput, PeerFetches, Report, Response, Run, Window};
pub use run::{
    Conversations, InvalidRehearsal, Rehearsal, ReplayError, SpareBatch, rehearse, run, run_until, spare_batch,
};
pub use scaling_report::{RoleScaling, Scaling, ScalingStep};
pub use stretch::Stretch;
pub use tune::{LLM_D_TAU_TOKENS, best, grid};
