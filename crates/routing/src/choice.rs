//! The choice among candidates. It is a pure function of their recorded integers, so a recorded decision can be repeated on any machine.

pub(crate) mod batch;
pub(crate) mod cost;
pub(crate) mod decision_record;
pub mod policy;
pub(crate) mod ranking;
pub(crate) mod rating;
pub(crate) mod revisions;
pub(crate) mod risk;
pub(crate) mod seeded_random;
pub(crate) mod selection;
