//! Requests that wait in a router. `routing/admission.rs` says when they leave.

pub(crate) mod limits;
pub(crate) mod line;
pub(crate) mod working_set;
