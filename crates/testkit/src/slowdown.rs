//! How much slower than usual this machine is. Neighbours on the same host can slow it down for minutes, by a factor of
//! four, and it can't see that as stalls.

use std::time::{Duration, Instant};

/// Time of the reference computation on an idle machine, rounded up.
pub const REFERENCE: Duration = Duration::from_millis(3);

/// Fills new memory and checks it. Both functions come from the standard library as machine code, so the optimisation of the
/// test program doesn't matter.
pub fn reference() -> bool {
    let text = "é".repeat(1 << 21);
    std::str::from_utf8(std::hint::black_box(text.as_bytes())).is_ok()
}

/// The factor by which the reference computation takes longer than usual; at least 1. Of a few runs the quickest counts,
/// because other processes may interrupt some.
#[allow(dead_code, reason = "`computation.rs` measures by itself")]
pub fn slowdown() -> f64 {
    let run = |_| {
        let started = Instant::now();
        std::hint::black_box(reference());
        started.elapsed()
    };
    let quickest = (0..5).map(run).min().unwrap_or(REFERENCE);
    quickest.max(REFERENCE).div_duration_f64(REFERENCE)
}
