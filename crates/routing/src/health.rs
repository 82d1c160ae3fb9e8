//! The outcomes of attempts, whose fault they were, and what follows for workers and requests. `docs/failures.md` has the rules.
//!
//! [`outcome`] says what an attempt was. A failure only makes its worker a suspect, because the request may be the cause:
//! [`suspicion`] decides that by requests of the router's own. [`quarantine`] finds the requests that kill engines.

pub(crate) mod attempts;
pub(crate) mod blame;
pub(crate) mod circuit_breaker;
mod groups;
pub(crate) mod outcome;
mod pauses;
pub(crate) mod progress;
pub(crate) mod quarantine;
pub(crate) mod retry_budget;
pub(crate) mod suspicion;
pub(crate) mod watch;
