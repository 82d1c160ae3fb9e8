//! Time limits for computations in tests, such as the rejection of hostile input.
//!
//! Only CPU time of the calling thread counts. Neighbours on the same host can still slow it down (`slowdown.rs`). The
//! reference computation slows down with it, and the limit grows by the same factor.

use crate::slowdown;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use slowdown::{REFERENCE, reference};

/// Runs a computation, and panics if it takes longer than `limit` on an idle machine. It may try ten times, because a
/// machine that has to find memory first is slow once.
pub fn computed_within<T>(limit: Duration, what: &str, compute: impl Fn() -> T) -> T {
    let mut quickest = Duration::MAX;
    for _ in 0..10 {
        let before = cpu_time_of(reference).1;
        let (result, taken) = cpu_time_of(&compute);
        let after = cpu_time_of(reference).1;
        let slowdown = before.max(after).max(REFERENCE).div_duration_f64(REFERENCE);
        quickest = quickest.min(taken.div_f64(slowdown));
        if quickest <= limit {
            return result;
        }
    }
    panic!("{what} took at least {quickest:?} in ten runs, as on an idle machine; the limit is {limit:?}");
}

fn cpu_time_of<T>(compute: impl Fn() -> T) -> (T, Duration) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let started = now();
    let result = std::hint::black_box(compute());
    (result, now() - started)
}
