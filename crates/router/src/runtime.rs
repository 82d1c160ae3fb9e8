//! Threads, timers and wakers.

pub(crate) mod io_threads;
pub(crate) mod ready_flag;
pub(crate) mod timers;
