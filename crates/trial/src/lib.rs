//! A switchback trial: Cairn and a rival take turns on one fleet, in pairs of time slices.
//!
//! A [`Schedule`] says whose turn it is. A [`Trial`] counts the requests, watches the floor, and writes a [`Report`] at any time.
//! [`Trial::standby`] is the last step, in which Cairn serves alone.
//! [`Attainment`] has the same statistics for a load that `cairn bench live` plays through several routers.
//! `cairn trial` and `cairn replay` use both. The crate does no I/O and reads no clock: times are milliseconds since the trial's start.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod activity;
mod design;
mod document;
mod estimate;
mod floor;
mod histogram;
mod pace;
mod peak;
mod repeated_load;
mod report;
mod request;
mod schedule;
mod standby;
mod tally;
mod trial;
mod verdict;
mod veto;
mod words;

pub use design::{Design, Forecast, Slo};
pub use estimate::Interval;
pub use floor::{Stop, StopCause};
pub use histogram::Percentiles;
pub use pace::Decoding;
pub use repeated_load::Attainment;
pub use report::{CarryOver, Exclusion, Group, MONTH_HOURS, PairResult, Report, Saving, Sides, TrialState};
pub use request::{Outcome, Request};
pub use schedule::{InvalidSchedule, Schedule, Side, Traffic, slice_length_ms};
pub use standby::reference::StandbyReference;
pub use standby::{InvalidStandby, StandbyPeriod, StandbyResult};
pub use tally::Summary;
pub use trial::Trial;
pub use verdict::{Obstacle, PAIRS_MIN, Verdict};
pub use veto::Veto;
pub use words::span;
