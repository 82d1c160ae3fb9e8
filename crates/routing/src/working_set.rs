//! Limits a pool's conversations to the number that the caches can keep, if that serves more requests (ADR 19).
//!
//! The technique is load control by the [working set](https://en.wikipedia.org/wiki/Working_set), as in virtual memory.
//!
//! | File | Job |
//! |---|---|
//! | `set`, `traffic`, `pauses`, `retention` | estimators: conversations in use, turns, pauses, cache retention |
//! | `controller` | the number of conversations with the highest throughput, from the estimates |
//! | `first_hold` | closes the gate once, before anything is known |
//! | `gate` | connects estimators and controller, and admits new conversations |

pub(crate) mod controller;
mod first_hold;
pub(crate) mod gate;
mod pauses;
mod retention;
mod set;
mod traffic;
