//! Measures the time for which prefills have stalled a worker's responses.
//!
//! The clock runs while prompts wait for their first token. The model's speeds count only where that wait is hidden, because they can be
//! far off in a DP group, and overstate prefills that overlap.

use crate::Micros;

/// Fewer waiting tokens slow the clock in proportion, because a short prompt mostly waits for steps that would run anyway. On GPUs, an
/// empty step takes as long as about a quarter of these tokens.
const STALLING_TOKENS: f64 = 1_024.0;
/// At most this much of earlier assumed stalls lies ahead. They would add up without end on a worker that is faster than the model.
const ASSUMED_AHEAD_MAX: Micros = Micros::from_ms(4_000);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StallClock {
    /// The time of the last change, and the reading at that time.
    changed: Micros,
    stalled_us: f64,
    /// From 0 to 1.
    rate: f64,
    /// Until this time, the clock runs at its full rate.
    assumed_until: Micros,
}

impl StallClock {
    pub(crate) fn read_us(&self, now: Micros) -> f64 {
        let assumed = self.assumed_until.min(now).since(self.changed);
        let observed = now.since(self.changed).since(assumed);
        self.stalled_us + assumed.0 as f64 + self.rate * observed.0 as f64
    }

    /// Sets the tokens of the prompts that wait.
    pub(crate) fn set_waiting(&mut self, now: Micros, tokens: u64) {
        self.advance(now);
        self.rate = (tokens as f64 / STALLING_TOKENS).min(1.0);
    }

    /// Adds the expected stall by prefills whose end the router may not see.
    pub(crate) fn assume(&mut self, now: Micros, stall: Micros) {
        self.advance(now);
        self.assumed_until = self.assumed_until.clamp(now, now.plus(ASSUMED_AHEAD_MAX)).plus(stall);
    }

    fn advance(&mut self, now: Micros) {
        self.stalled_us = self.read_us(now);
        self.changed = self.changed.max(now);
    }
}
