//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod aborts;
mod class_slos;
mod cost_model;
mod demand;

mod disaggregation;
mod faults;
mod fixtures;
mod group_health;
mod groups;
mod guessed_sizes;
mod hand_over;
mod herd;
mod hints;
mod hostile_numbers;
mod inferred_stores;
mod large_fleets;
mod policies;
mod policy_pairs;
mod prefix_replication;
mod queue;
mod record_format;
mod retries;
mod revisions;
mod sequences;
mod shortlist;
mod slack;
mod speed_probes;
mod structure;
mod token_counts;
mod wrong_estimates;
