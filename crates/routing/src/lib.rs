//! Routing core: load ledger, cost model and policies that choose a worker for each request.
//!
//! The crate does no I/O: callers pass the time as [`Micros`], and random numbers come from a seed. Each router owns
//! one [`Routing`] and keeps it informed about workers, their load and other routers. For each request it calls
//! [`Routing::decide`], [`Routing::reserve`], [`Routing::first_token`] and [`Routing::finish`].

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod adapter_slots;
mod conversations;
pub mod cost;
mod decision_record;
mod facts;
mod fleet;
mod health;
mod hot_prefixes;
mod ids;
mod learned_speeds;
mod ledger;
mod no_hit;
mod overlay;
mod pace;
pub mod policy;
mod prediction_error;
mod queue;
mod queue_limits;
mod ranking;
mod routing;
mod seeded_random;
mod selection;
mod time;
mod utilization;
mod working_set;

pub use conversations::{MAX_FRAME_TURNS, Turn};
pub use cost::{Inputs, Speeds, Terms};
pub use decision_record::{AvoidedPair, CandidateTerms, Choice, DecisionRecord, RECORD_VERSION, VerifyError};
pub use facts::{IneligibleReason, KeySource, RequestFacts, Reuse, ReuseByWorker, WorkerFacts};
pub use health::attempts::{Attempts, Retry, Spare};
pub use health::circuit_breaker::{BreakerState, CircuitBreaker};
pub use health::outcome::{Cause, End, Ending, Failure, Observed};
pub use health::progress::{Counters, Inquiry, Probed};
pub use health::quarantine::{Death, Fingerprint, MAX_FRAME_DEATHS};
pub use health::retry_budget::{RETRY_FLOOR, RETRY_PERCENT, RetryBudget};
pub use health::suspicion::{Examination, Liveness};
pub use health::transfer_health::TransferHealth;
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
pub use queue::{Claim, QueueId, WaitReason};
pub use queue_limits::{Occupancy, QueueLimits};
pub use routing::{
    Admission, CONFIRMATION_TTL, Condition, DISPATCH_INTERVAL, Demand, IN_USE_FOR, MAX_FRAME_KEYS, MAX_FRAME_PREFIXES,
    Reach, Refusal, Routing, RoutingConfig, Ticket, TimeLimits, Verdict, ViewState, WATCH_INTERVAL,
};
pub use selection::{ChoiceError, Plan};
pub use time::Micros;

use ids::Slot;
