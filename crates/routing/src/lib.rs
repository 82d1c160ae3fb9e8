//! Routing core: chooses a worker for each request.
//!
//! The crate does no I/O: callers pass the time as [`Micros`], and random numbers come from a seed. Each router owns
//! one [`Routing`], which takes events and returns actions (ADR 29).
//!
//! | Input | Call | Result |
//! |---|---|---|
//! | a [`Setting`] | [`Routing::configure`] | |
//! | a [`WorkerEvent`] | [`Routing::handle_worker`] | |
//! | another router's frame | [`Routing::handle_frame`] | |
//! | the [`Media`] of a prompt, before each decision | [`Routing::size_media`] | their estimated sizes |
//! | a [`RequestEvent`] | [`Routing::handle_request`] | an [`Action`]; a dispatched request has a [`Ticket`] |
//! | a waiting request whose client has left | [`Routing::withdraw`] | |
//! | a [`ResponseEvent`] of a ticket | [`Routing::handle_response`] | a [`Verdict`] |
//! | the end of an attempt | [`Routing::handle_end`] | |
//! | the time of [`Routing::poll_timeout`] | [`Routing::poll`], until the result is `None` | a [`Task`] |
//! | the time to update the other routers | [`Routing::frame`] | this router's frame |
//! | a query | [`Routing::status`], [`Routing::explain`], [`Routing::demand`], [`Routing::drain_progress`] | a report |
//!
//! Each folder imports only from earlier folders in this table, and from the single files such as `facts`.
//!
//! | Folder | Job |
//! |---|---|
//! | `model` | how long an engine takes, learned from responses and counters |
//! | `cache` | what is known about caches in addition to the index |
//! | `health` | the outcomes of attempts, and the failure records of workers and requests |
//! | `load` | the current load of each worker |
//! | `working_set` | how many conversations a pool's caches can keep |
//! | `fleet` | the state of workers and pools |
//! | `choice` | costs, policies and decision records |
//! | `queue` | requests that wait in the router |
//! | `scaling` | the number of workers that meets the SLOs |
//! | `routing` | the calls that connect these parts |

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod average;
mod cache;
mod choice;
mod claim;
mod facts;
mod fleet;
mod health;
mod ids;
mod load;
mod media;
mod model;
mod plan;
mod queue;
mod routing;
mod scaling;
mod seeded_random;
mod slo;
mod time;
mod units;
mod working_set;

pub use cache::ViewState;
pub use cache::contradictions::Contradictions;
pub use cache::conversations::{MAX_FRAME_TURNS, Phase, Turn};
pub use cache::hand_over::{DrainPhase, DrainProgress, HandOver, MAX_FRAME_HAND_OVERS};
pub use cache::hot_prefixes::ReusedPrefix;
pub use cache::no_hit::{NoHitFacts, NoHitReason, no_hit_reasons};
pub use cache::overlay::{STRIDE, SpeculativePrefix};
pub use cache::prediction_error::{PredictionError, TRUST_FULL};
pub use choice::cost::{GroupInputs, Inputs, NEVER_CHOSEN, Terms};
pub use choice::decision::Decision;
pub use choice::decision_record::{
    AvoidedPair, CandidateTerms, Choice, DecisionRecord, RECORD_VERSION, SlowPair, VerifyError,
};
pub use choice::peer_fetch::{Peer, PeerFetch, PeerPrefix, PeerSessions, PeerSources};
pub use choice::policy::{self, Candidate, Policy, PolicyConfig, PolicyError, Reason};
pub use choice::risk::Risk;
pub use choice::selection::ChoiceError;
pub use claim::Claim;
pub use facts::{IneligibleReason, KeySource, RequestFacts, Reuse, ReuseByWorker, WorkerFacts};
pub use health::attempts::{Attempts, Retry};
pub use model::lengths::Length;
pub use plan::Plan;

pub use health::circuit_breaker::{BreakerState, CircuitBreaker};
pub use health::outcome::{AttemptResult, Cause, ExchangeEnd, Failure, Observed};
pub use health::progress::{Counters, Inquiry, Probed};
pub use health::quarantine::{Death, MAX_FRAME_DEATHS};
pub use health::retry_budget::{RETRY_FLOOR, RETRY_PERCENT};
pub use health::suspicion::{Examination, Liveness};

pub use ids::{Fingerprint, RouterName};
pub use load::class_load::{ClassLoad, MAX_FRAME_CLASSES, Need};
pub use load::ledger::{
    FRAME_INTERVAL, FRAME_TTL, FrameOutcome, GroupLoad, Load, LoadReport, MAX_FRAME_QUEUES, MAX_REMOTE_ROUTERS,
    MAX_RESERVATIONS, MAX_WORKERS_PER_FRAME, PoolQueue, REPORT_TTL, RemoteReservation, Reserved, RouterFrame,
};
pub use load::stall::ParallelPrefill;
pub use media::{Media, MediaContext, MediaItem, Modality};
pub use model::accuracy::{Accuracy, Errors, Times};
pub use model::media_sizes::{MAX_FRAME_MEDIA_SIZES, MediaSize};
pub use model::paths::{BadPath, PathFault};
pub use model::slack::{Harm, ONE_MISS, Slack};
pub use model::speeds::{DEFAULT_SPEEDS, Speeds};
pub use queue::limits::{Occupancy, QueueLimits};
pub use queue::outcome::{Exit, QueueId, Refusal, WaitReason};
pub use queue::{DISPATCH_INTERVAL, fit::Fit, fit::Obstacle, scan::Waiting};
pub use routing::{
    Action, AttemptReport, CONFIRMATION_TTL, Condition, MAX_FRAME_KEYS, MAX_FRAME_PREFIXES, Reach, RequestEvent,
    ResponseEvent, Routing, RoutingConfig, Sent, Setting, Shown, Status, Task, Ticket, TimeLimits, Verdict,
    WATCH_INTERVAL, WorkerEvent,
};
pub use scaling::demand::{Demand, IN_USE_FOR};
pub use scaling::sizing::Sizing;
pub use slo::{InvalidShare, TargetShare, Targets};
pub use time::Micros;
pub use units::{PromptTokens, Work};

/// The limits by which workers and paths are judged, which the table of checks quotes.
pub mod thresholds {
    pub use crate::cache::contradictions::MISPREDICTED_FROM;
    pub use crate::health::circuit_breaker::{FAULTS_AMONG, FREQUENT_FAULTS, REPORTED_FOR as FAULTS_REPORTED_FOR};
    pub use crate::health::progress::{SILENCE_MAX, STEPS_ALLOWED};
    pub use crate::model::accuracy::{FAR_OFF, KEPT as PREDICTIONS_KEPT, NOISE_US as PREDICTION_NOISE_US};
    pub use crate::model::pace::SLOW_FROM;
    pub use crate::model::paths::REPORTED_FROM as PATHS_REPORTED_FROM;
}

use health::retry_budget::RetryBudget;
use ids::Slot;
