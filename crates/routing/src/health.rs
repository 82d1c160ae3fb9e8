//! The outcomes of attempts, and what is held against each worker and request. `docs/failures.md` has the rules.
//!
//! [`outcome`] says what an attempt was. A failure only makes its worker a suspect, because the request may be the cause:
//! [`suspicion`] decides that by requests of the router's own. [`quarantine`] finds the requests that kill engines.

pub(crate) mod attempts;

pub(crate) mod circuit_breaker;

pub(crate) mod outcome;

pub(crate) mod progress;
pub(crate) mod quarantine;
pub(crate) mod retry_budget;
pub(crate) mod suspicion;
