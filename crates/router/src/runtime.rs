//! Threads, timers and wakers.

pub(crate) mod fresh;
pub(crate) mod io_threads;
pub(crate) mod ready_flag;
pub(crate) mod timers;

/// Milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
