//! How an engine orders requests by their `priority` field.

use crate::server_info::ServerInfo;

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
    /// vLLM with `--scheduling-policy priority` (`Request.__lt__`). Only its development mode reports that flag.
    pub const VLLM: Self = Self {
        are_ignored: false,
        low_first: true,
        default: Some(0),
    };
    /// SGLang with `--enable-priority-scheduling` alone (`Scheduler._set_or_validate_priority`).
    pub const SGLANG: Self = Self {
        are_ignored: false,
        low_first: false,
        default: None,
    };

    pub(crate) fn of_sglang(info: &ServerInfo) -> Self {
        Self {
            are_ignored: info.get("enable_priority_scheduling") == false,
            low_first: info.get("schedule_low_priority_values_first") == true,
            default: info.get("default_priority_value").as_i64(),
        }
    }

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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_have_the_order_of_each_flag() {
        let sglang = |info| Priorities::of_sglang(&ServerInfo(info));
        let order = |priorities: Priorities| {
            let mut all = [Some(i64::MIN + 1), None, Some(3), Some(10)];
            all.sort_by_key(|priority| std::cmp::Reverse(priorities.urgency(*priority)));
            all.map(|priority| priority.map(|number| number.max(-1)))
        };
        assert_eq!(order(Priorities::VLLM), [Some(-1), None, Some(3), Some(10)]);
        assert_eq!(sglang(json!({})), Priorities::SGLANG);
        assert_eq!(order(Priorities::SGLANG), [Some(10), Some(3), Some(-1), None]);
        let low_first = sglang(json!({"server_args": {"schedule_low_priority_values_first": true}}));
        assert_eq!(order(low_first), [Some(-1), Some(3), Some(10), None]);
        let with_default = sglang(json!({"default_priority_value": 5}));
        assert_eq!(order(with_default), [Some(10), None, Some(3), Some(-1)]);
        assert!(sglang(json!({"enable_priority_scheduling": false})).are_ignored);
    }
}
