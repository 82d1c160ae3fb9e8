//! A stopwatch for time limits in tests that excludes time in which tasks waited for a CPU.
//!
//! Limits such as "within one second" concern the behaviour of an engine or router. On a busy machine, a process that
//! is ready may not run for seconds, and the test would fail without a defect. Linux reports the total time in which
//! any task was ready but had no CPU: pressure stall information, the `total` of `some` in `/proc/pressure/cpu`, in
//! microseconds. It hardly grows on an idle machine. In virtual machines, `steal` in `/proc/stat` adds the time in which
//! the host ran others. Without these files, all time counts.
//!
//! A machine can also be slow without stalls. Limits then grow by the factor that `slowdown.rs` measures.
#![allow(dead_code, reason = "few test programs use all of it")]

use crate::slowdown;

use std::time::{Duration, Instant};

/// A stopwatch that runs from its creation.
pub struct Watch {
    started: Instant,
    stalled: Duration,
}

impl Watch {
    pub fn start() -> Self {
        Self {
            started: Instant::now(),
            stalled: stalled(),
        }
    }

    /// Time since the start, excluding CPU stalls.
    pub fn passed(&self) -> Duration {
        self.started
            .elapsed()
            .saturating_sub(stalled().saturating_sub(self.stalled))
    }

    /// Panics if more time than `limit` has passed, excluding CPU stalls.
    pub fn within(&self, limit: Duration, what: &str) {
        let (passed, total) = (self.passed(), self.started.elapsed());
        assert!(
            !exceeds(passed, limit),
            "{what} took {passed:?} ({total:?} with CPU stalls); the limit is {limit:?}"
        );
    }
}

/// Whether a measured time is too long for this limit, even on a machine that is as slow as this one is now.
pub fn exceeds(passed: Duration, limit: Duration) -> bool {
    passed > limit && passed > limit.mul_f64(slowdown::slowdown())
}

/// Total time since boot in which any task waited for a CPU or the host of a virtual machine ran others.
fn stalled() -> Duration {
    let pressure = std::fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
    let some = pressure.lines().find(|line| line.starts_with("some "));
    let waited = some.and_then(|line| line.rsplit_once("total=")?.1.trim().parse().ok());
    let usage = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    // In hundredths of a second, summed over all CPUs.
    let stolen: Option<u64> = usage
        .lines()
        .next()
        .and_then(|all| all.split_whitespace().nth(8)?.parse().ok());
    Duration::from_micros(waited.unwrap_or(0)) + Duration::from_millis(10 * stolen.unwrap_or(0))
}
