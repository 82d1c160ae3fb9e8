//! What each worker has to do now, what it has done lately, and what that means for one more request.

pub(crate) mod adapter_slots;
pub(crate) mod batch;
pub(crate) mod concurrency;
pub(crate) mod counters;
pub(crate) mod ledger;
pub(crate) mod meter;
pub(crate) mod slack_budget;
pub(crate) mod stall;
pub(crate) mod utilization;
