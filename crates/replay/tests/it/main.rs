//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod autoscaling;
mod classes;
mod group_targets;
mod groups;
mod many_routers;
mod never_worse;
mod overload;
mod recorded;
mod replay;
mod response_times;
mod role_scaling;
mod slots_and_streams;
mod splits;
mod stretches;
mod targets;
mod trace_fields;
mod trace_files;
mod trial_accuracy;
mod trial_advice;
mod trials;
mod waiting;
mod whole_responses;
