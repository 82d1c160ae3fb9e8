//! CPU time of a process with nanosecond resolution, from the scheduler's statistics.

use std::time::Duration;

use anyhow::Context;

/// CPU time of all running threads of `pid` so far. Threads that have exited are not included.
pub fn of_process(pid: u32) -> anyhow::Result<Duration> {
    let dir = format!("/proc/{pid}/task");
    let mut total = 0u64;
    for task in std::fs::read_dir(&dir).with_context(|| format!("cannot read {dir}; the process may have exited"))? {
        // Fails if the thread has exited since the listing.
        let Ok(text) = std::fs::read_to_string(task?.path().join("schedstat")) else {
            continue;
        };
        total += text
            .split_whitespace()
            .next()
            .and_then(|ns| ns.parse::<u64>().ok())
            .unwrap_or(0);
    }
    Ok(Duration::from_nanos(total))
}
