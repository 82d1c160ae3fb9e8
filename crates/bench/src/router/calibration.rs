//! A fixed loop that runs before each round. The loop's times show how busy the machine was.

use std::time::Instant;

use crate::stats::median;

/// Iterations of the loop: a few milliseconds.
const ITERATIONS: u64 = 4_000_000;

/// Times of the loop so far.
#[derive(Default)]
pub struct Calibration {
    times_ms: Vec<f64>,
}

impl Calibration {
    /// Runs the loop once.
    pub fn run(&mut self) {
        let start = Instant::now();
        let mut x = 0x9e37_79b9_7f4a_7c15u64;
        for i in 0..ITERATIONS {
            x = (x ^ i).wrapping_mul(0xbf58_476d_1ce4_e5b9).rotate_left(17);
        }
        std::hint::black_box(x);
        self.times_ms.push(start.elapsed().as_secs_f64() * 1e3);
    }

    /// The median time of the loop.
    pub fn median_ms(&self) -> f64 {
        median(self.times_ms.clone())
    }

    /// The median time divided by the fastest: about 1 on an otherwise idle machine.
    pub fn slowdown(&self) -> f64 {
        self.median_ms() / self.times_ms.iter().copied().fold(f64::INFINITY, f64::min)
    }
}
