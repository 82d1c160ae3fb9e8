//! The highest load of some time, and whether another time had as much.

use serde::{Deserialize, Serialize};

use crate::activity::{Activity, WORK_UNITS};
use crate::words::{rate, span};

/// A load is as high as another if it reaches this share of it.
const SHARE_MIN: f64 = 0.9;
/// Two loads also count as equal within these standard deviations.
const DEVIATIONS: f64 = 3.0;

/// The highest rate of each measure of work, in windows of one length.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct PeakLoad {
    pub(crate) window_ms: u64,
    per_s: [f64; 3],
}

impl PeakLoad {
    pub(crate) fn of(window_ms: u64, windows: impl Iterator<Item = Activity>) -> Self {
        let per_s = windows.fold([0.0; 3], |most, window| {
            std::array::from_fn(|unit| window.per_s(window.accepted[unit]).max(most[unit]))
        });
        Self { window_ms, per_s }
    }

    /// A sentence with both loads, if Cairn's is clearly below this one. `subject` names the time of this one.
    pub(crate) fn unmatched_by(&self, subject: &str, cairn: &Self, dispersion: [f64; 3]) -> Option<String> {
        let unit = (0..WORK_UNITS.len()).find(|unit| {
            let (peak, cairn) = (self.per_s[*unit], cairn.per_s[*unit]);
            let variance = dispersion[*unit] * (peak + cairn) * 1e3 / self.window_ms as f64;
            cairn < SHARE_MIN * peak && peak - cairn > DEVIATIONS * variance.sqrt()
        })?;
        Some(format!(
            "{subject} had {} {} a second for {}, and Cairn was measured with at most {}.",
            rate(self.per_s[unit]),
            WORK_UNITS[unit],
            span(self.window_ms),
            rate(cairn.per_s[unit])
        ))
    }
}
