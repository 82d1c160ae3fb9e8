//! The time type of this crate.

use serde::{Deserialize, Serialize};

/// A time on the caller's monotonic clock, or a duration, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Micros(pub u64);

impl Micros {
    pub(crate) const NEVER: Self = Self(u64::MAX);

    /// A duration of `ms` milliseconds.
    #[must_use]
    pub const fn from_ms(ms: u64) -> Self {
        Self(ms.saturating_mul(1_000))
    }

    /// Converts seconds, rounded to whole microseconds. Negative and non-finite values give zero.
    #[must_use]
    pub fn from_seconds(seconds: f64) -> Self {
        if seconds.is_finite() && seconds > 0.0 {
            Self((seconds * 1e6).round() as u64)
        } else {
            Self(0)
        }
    }

    /// The value in seconds, with fractions.
    #[must_use]
    pub fn as_seconds(self) -> f64 {
        self.0 as f64 / 1e6
    }

    /// The value in milliseconds, with fractions.
    #[must_use]
    pub fn ms(self) -> f64 {
        self.0 as f64 / 1_000.0
    }

    /// The time since `earlier`; 0 if `earlier` is in the future.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Self {
        Self(self.0.saturating_sub(earlier.0))
    }

    /// The time `span` later.
    #[must_use]
    pub const fn plus(self, span: Self) -> Self {
        Self(self.0.saturating_add(span.0))
    }
}
