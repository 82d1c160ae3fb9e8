//! How an engine orders requests by their `priority` field.

use serde_json::Value;

/// How an engine reads `priority`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Priorities {
    /// Whether the engine is known to ignore the field.
    pub are_ignored: bool,
    /// Whether the lower number goes first.
    pub low_first: bool,
    /// The priority of a request without the field. With `None`, such a request goes last.
    pub default: Option<i64>,
    /// Whether the field is a number from 0 to 1. All other numbers here are then billionths above 0.5.
    pub is_fraction: bool,
}

/// The class that gets the fraction 0.75. Any two classes from -10,000 to 10,000 differ also in a 32-bit number.
const QUARTER_CLASS: f64 = 100.0;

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

    /// The `priority` of a class, as JSON.
    #[must_use]
    pub fn of_class(self, class: i32) -> String {
        let number = self.orient(class.into());
        if !self.is_fraction {
            return number.to_string();
        }
        let number = number as f64;
        (0.5 + 0.5 * number / (number.abs() + QUARTER_CLASS)).to_string()
    }

    /// A fraction in a request as a number; `None` if the engine wouldn't accept the value.
    #[must_use]
    pub fn of_fraction(value: &Value) -> Option<i64> {
        let fraction = match value {
            Value::Number(number) => number.as_f64()?,
            // Pydantic converts these types.
            Value::String(text) => text.trim().replace('_', "").parse().ok()?,
            Value::Bool(flag) => f64::from(*flag),
            Value::Null | Value::Array(_) | Value::Object(_) => return None,
        };
        // Rounded up, so that every fraction above the default counts as raised.
        (0.0..=1.0)
            .contains(&fraction)
            .then(|| ((fraction - 0.5) * 1e9).ceil() as i64)
    }

    /// The urgency of a request with this `priority`: the higher goes first.
    #[must_use]
    pub fn urgency(self, priority: Option<i64>) -> i64 {
        priority.or(self.default).map_or(i64::MIN, |number| self.orient(number))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FRACTIONS: Priorities = Priorities {
        are_ignored: false,
        low_first: false,
        default: Some(0),
        is_fraction: true,
    };

    #[test]
    fn classes_keep_their_order_as_fractions() {
        let of = |class| FRACTIONS.of_class(class).parse::<f32>().unwrap();
        assert!((-10_000..10_000).all(|class| of(class) < of(class + 1)));
        assert!(of(i32::MIN) >= 0.0 && of(i32::MAX) <= 1.0);
        assert_eq!(FRACTIONS.of_class(0), "0.5");
    }

    #[test]
    fn only_a_fraction_above_the_default_is_raised() {
        for (value, sign) in [
            (json!(0.5), Some(0)),
            (json!(0.500_000_000_01), Some(1)),
            (json!(" 0.9"), Some(1)),
            (json!(true), Some(1)),
            (json!(0), Some(-1)),
            (json!(2), None),
            (json!("nan"), None),
        ] {
            assert_eq!(Priorities::of_fraction(&value).map(i64::signum), sign, "{value}");
        }
    }
}
