//! Latency SLOs and the required SLO attainment. Routers and replays use the same types.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Micros;

const MILLION: u32 = 1_000_000;

/// The latency SLOs of a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Targets {
    /// The TTFT SLO.
    pub first_token: Option<Micros>,
    /// The TPOT SLO: the mean time per output token after the first.
    pub output_token: Option<Micros>,
    /// The share of the requests that should meet both SLOs.
    pub share: TargetShare,
}

/// The required SLO attainment: the share of requests that must meet the SLOs. The default is 90 %.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "f64", into = "f64")]
pub struct TargetShare {
    per_million: u32,
}

/// The error for a value that isn't a valid [`TargetShare`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("give a share from 0.01 to 1, such as 0.95")]
pub struct InvalidShare;

impl TargetShare {
    /// The share of the requests that may miss an SLO.
    #[must_use]
    pub fn late(self) -> f64 {
        f64::from(MILLION - self.per_million) / f64::from(MILLION)
    }
}

impl Default for TargetShare {
    fn default() -> Self {
        Self { per_million: 900_000 }
    }
}

impl From<TargetShare> for f64 {
    fn from(share: TargetShare) -> Self {
        Self::from(share.per_million) / Self::from(MILLION)
    }
}

impl TryFrom<f64> for TargetShare {
    type Error = InvalidShare;

    fn try_from(share: f64) -> Result<Self, InvalidShare> {
        let per_million = (share * f64::from(MILLION)).round() as u32;
        (0.01..=1.0)
            .contains(&share)
            .then_some(Self { per_million })
            .ok_or(InvalidShare)
    }
}

impl FromStr for TargetShare {
    type Err = InvalidShare;

    /// Reads `0.95` or `95%`.
    fn from_str(text: &str) -> Result<Self, InvalidShare> {
        let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |number| (number, 100.0));
        (number.trim().parse::<f64>().map_err(|_| InvalidShare)? / whole).try_into()
    }
}

impl fmt::Display for TargetShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} %", f64::from(self.per_million) / 1e4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_read_as_they_are_written() {
        for per_million in (10_000..=MILLION).step_by(99) {
            let share = TargetShare { per_million };
            assert_eq!(share.to_string().parse(), Ok(share));
            assert_eq!(f64::from(share).to_string().parse(), Ok(share));
        }
        for text in ["", "%", "0", "95", "101%", "-0.9", "NaN", "inf", "0,9"] {
            assert_eq!(text.parse::<TargetShare>(), Err(InvalidShare), "{text}");
        }
    }
}
