//! Chooses the workers of an attempt.

pub(crate) mod decisions;
pub(crate) mod explain;
pub(crate) mod kv_source;
pub(crate) mod policies;
pub(crate) mod routing_core;
