//! What each worker has to do now, and what it has done lately.

pub(crate) mod adapter_slots;
pub(crate) mod ledger;
pub(crate) mod meter;
pub(crate) mod utilization;
