//! A switchback trial: Cairn and a rival take turns on one fleet, in pairs of time slices.
//!
//! A [`Schedule`] says whose turn it is. A [`Trial`] counts the requests, watches the floor, and writes a [`Report`] at any time.
//! `cairn trial` and `cairn replay` both use it. The crate does no I/O and reads no clock: times are milliseconds since the trial's start.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod design;
mod document;
mod estimate;
mod floor;
mod histogram;
mod report;
mod request;
mod schedule;
mod tally;
mod trial;
mod verdict;
mod words;

pub use design::{Design, Forecast, Slo};
pub use estimate::Interval;
pub use floor::Stop;
pub use histogram::Percentiles;
pub use report::{CarryOver, Ending, Exclusion, Group, MONTH_HOURS, PairResult, Report, Saving, Sides};
pub use request::{Outcome, Request};
pub use schedule::{InvalidSchedule, Schedule, Side, Traffic, slice_length_ms};
pub use tally::Summary;
pub use trial::Trial;
pub use verdict::{Obstacle, PAIRS_MIN, Verdict};
