//! Requests that wait in a router. `routing/admission.rs` says when they leave.
//!
//! | File | Job |
//! |---|---|
//! | `claim`, `limits` | what a request may wait for, and how many may wait |
//! | `line` | their order |
//! | `peers` | the queues of other routers |
//! | `working_set`, `traffic`, `pauses`, `retention` | estimators: conversations in use, their turns and pauses, what caches keep |
//! | `controller` | how many conversations serve the most, as a function of those estimates |
//! | `gate` | connects them, and lets new conversations begin |

pub(crate) mod claim;
pub(crate) mod controller;
pub(crate) mod gate;
pub(crate) mod limits;
pub(crate) mod line;
pub(crate) mod pauses;
pub(crate) mod peers;
pub(crate) mod retention;
pub(crate) mod traffic;
pub(crate) mod working_set;
