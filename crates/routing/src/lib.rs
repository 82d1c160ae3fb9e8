//! Routing core: load ledger, cost model and policies that choose a worker for each request.
//!
//! The crate does no I/O: callers pass the time as [`Micros`], and random numbers come from a seed. Each router owns
//! one [`Routing`] and keeps it informed about workers, their load and other routers. For each request it calls
//! [`Routing::decide`], [`Routing::reserve`], [`Routing::first_token`] and [`Routing::finish`].

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod adapter_slots;
mod attempts;
mod circuit_breaker;
mod conversations;
pub mod cost;
mod decision_record;
mod facts;
mod fleet;
mod hot_prefixes;
mod ids;
mod learned_speeds;
mod ledger;
mod no_hit;
mod overlay;
mod pace;
pub mod policy;
mod prediction_error;
mod progress;
mod queue;
mod queue_limits;
mod ranking;
mod retry_budget;
mod routing;
mod seeded_random;
mod selection;
mod time;
mod transfer_health;
mod utilization;
mod working_set;

pub use attempts::{Attempts, BodyEnd, Failure, Retry, Spare};
pub use circuit_breaker::{BreakerState, CircuitBreaker};
pub use conversations::{MAX_FRAME_TURNS, Turn};
pub use cost::{Inputs, Speeds, Terms};
pub use decision_record::{AvoidedPair, CandidateTerms, Choice, DecisionRecord, RECORD_VERSION, VerifyError};
pub use facts::{IneligibleReason, KeySource, RequestFacts, Reuse, ReuseByWorker, WorkerFacts};
pub use hot_prefixes::ReusedPrefix;
pub use ids::RouterName;
pub use learned_speeds::{DEFAULT_SPEEDS, LearnedSpeeds};
pub use ledger::{
    FRAME_TTL, FrameOutcome, LedgerCounters, Load, LoadReport, MAX_REMOTE_ROUTERS, MAX_RESERVATIONS,
    MAX_WORKERS_PER_FRAME, REPORT_TTL, RemoteReservation, Reserved, RouterFrame, SpeculativePrefix,
};
pub use no_hit::{NoHitFacts, NoHitReason, no_hit_reasons};
pub use overlay::STRIDE;
pub use policy::{Candidate, Policy, PolicyConfig, PolicyError, Reason};
pub use prediction_error::PredictionError;
pub use progress::{Counters, Inquiry, Probed};
pub use queue::{Claim, QueueId, WaitReason};
pub use queue_limits::{Occupancy, QueueLimits};
pub use retry_budget::{RETRY_FLOOR, RETRY_PERCENT, RetryBudget};
pub use routing::{
    Admission, CONFIRMATION_TTL, Condition, DISPATCH_INTERVAL, Demand, Ending, IN_USE_FOR, MAX_FRAME_KEYS,
    MAX_FRAME_PREFIXES, Refusal, Routing, RoutingConfig, Ticket, Verdict, ViewState, WATCH_INTERVAL,
};
pub use selection::{ChoiceError, Plan};
pub use time::Micros;
pub use transfer_health::TransferHealth;

use ids::Slot;
