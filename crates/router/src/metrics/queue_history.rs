//! Samples of the queue.

use std::collections::VecDeque;

use parking_lot::Mutex;
use serde::Serialize;

#[derive(Serialize)]
pub(crate) struct Row {
    pub pool: String,
    pub class: i32,
    pub tenant: String,
    pub reason: &'static str,
    pub requests: usize,
    pub longest_ms: u64,
}

#[derive(Serialize)]
pub(crate) struct WorkingSet {
    pub pool: String,
    pub tokens: u64,
    pub limit: Option<u64>,
}

/// The queue at the end of a step. The longest waits include waits that ended during the step.
#[derive(Serialize)]
pub(crate) struct Sample {
    pub at_ms: u64,
    pub waiting: Vec<Row>,
    pub working_sets: Vec<WorkingSet>,
}

pub(crate) type Samples = Mutex<VecDeque<Sample>>;
