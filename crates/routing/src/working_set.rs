//! Limits a pool's conversations to those that its caches can keep, if that serves more requests (ADR 19).
//!
//! This is load control by the [working set](https://en.wikipedia.org/wiki/Working_set), as in virtual memory.
//!
//! | File | Job |
//! |---|---|
//! | `set`, `traffic`, `pauses`, `retention` | estimators: conversations in use, their turns and pauses, what caches keep |
//! | `controller` | how many conversations serve the most, as a function of those estimates |
//! | `gate` | connects them, and admits new conversations |

pub(crate) mod controller;
pub(crate) mod gate;
mod pauses;
mod retention;
mod set;
mod traffic;
