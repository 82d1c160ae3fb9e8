//! Measures how often a sound path seems slow, so that operators hear only of faults that chance doesn't explain.
//!
//! A router times a transfer from the end of the prefill to the first token. That time includes whatever delays the decode
//! engine or the router: a host that lacks CPU time, or a prefill that another router hasn't announced yet.

/// Number of recent transfers over which the share of false alarms is averaged.
const TRANSFERS: f64 = 256.0;
/// A fault is reported once noise would cause its bad transfers with at most this chance.
const CHANCE_MAX: f64 = 1e-4;
/// A real fault has to be reported in the end, however noisy the times are.
const REPEATS_MAX: u32 = 8;
/// The most slow transfers that count for one false alarm. A path with many more was probably repaired.
const ALARM_TRANSFERS_MAX: u32 = 3;

/// Decayed counts of a pool's timed transfers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Noise {
    transfers: f64,
    /// The slow transfers on paths that were quick before and afterwards.
    false_alarms: f64,
}

impl Noise {
    pub(super) fn on_transfer(&mut self) {
        let kept = 1.0 - 1.0 / TRANSFERS;
        self.transfers = self.transfers * kept + 1.0;
        self.false_alarms *= kept;
    }

    /// A path is quick again after this number of slow transfers.
    pub(super) fn on_false_alarm(&mut self, transfers: u32) {
        self.false_alarms += f64::from(transfers.min(ALARM_TRANSFERS_MAX));
    }

    /// Whether noise may cause a slow transfer, and this number of further ones in a row.
    pub(super) fn explains(&self, repeats: u32) -> bool {
        let share = self.false_alarms / self.transfers.max(1.0);
        repeats < REPEATS_MAX && libm::pow(share, f64::from(repeats + 1)) > CHANCE_MAX
    }
}
