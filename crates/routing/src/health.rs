//! The outcomes of attempts, and the failure record of each worker and request. `docs/failures.md` has the rules.
//!
//! [`outcome`] classifies an attempt. A failure only makes the worker a suspect, because the request may be the cause:
//! [`suspicion`] finds the cause with probe requests. [`quarantine`] finds the requests that kill engines.

pub(crate) mod attempts;

pub(crate) mod circuit_breaker;

pub(crate) mod outcome;

pub(crate) mod progress;
pub(crate) mod quarantine;
pub(crate) mod retry_budget;
pub(crate) mod suspicion;
