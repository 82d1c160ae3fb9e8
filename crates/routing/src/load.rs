//! The current and recent load of each worker, and the effect on a further request.

pub(crate) mod adapter_slots;
pub(crate) mod batch;
pub(crate) mod class_load;
pub(crate) mod concurrency;
pub(crate) mod counters;
pub(crate) mod growth;
pub(crate) mod headroom;
pub(crate) mod ledger;
pub(crate) mod meter;
pub(crate) mod slack_budget;
pub(crate) mod stall;
pub(crate) mod stall_clock;
pub(crate) mod stall_debt;
pub(crate) mod utilization;
