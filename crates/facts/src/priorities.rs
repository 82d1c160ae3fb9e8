//! How an engine orders requests by their `priority` field.

/// How an engine reads `priority`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Priorities {
    /// Whether the engine is known to ignore the field.
    pub are_ignored: bool,
    /// Whether the lower number goes first.
    pub low_first: bool,
    /// The priority of a request without the field. With `None`, such a request goes last.
    pub default: Option<i64>,
}

impl Priorities {
    /// Converts a `priority` to a number of which the higher goes first, or such a number to a `priority`.
    #[must_use]
    pub fn orient(self, number: i64) -> i64 {
        if self.low_first {
            number.saturating_neg()
        } else {
            number
        }
    }

    /// The urgency of a request with this `priority`: the higher goes first.
    #[must_use]
    pub fn urgency(self, priority: Option<i64>) -> i64 {
        priority.or(self.default).map_or(i64::MIN, |number| self.orient(number))
    }
}
