//! When to ask an engine again for facts that it was too busy to report.

/// Longest gap between two readings, in health checks. Each unanswered reading can delay the next check by its timeout.
const GAP_MAX: u64 = 32;
/// From this gap on, the engine isn't merely busy.
const GAP_OF_A_FAULT: u64 = 16;

/// Exponential backoff, counted in an engine's passed health checks.
#[derive(Default)]
pub(super) struct Reread {
    /// The check of the next reading; `None` if no fact is missing.
    due: Option<u64>,
    gap: u64,
}

impl Reread {
    pub(super) fn is_due(&self, check: u64) -> bool {
        self.due.is_some_and(|due| check >= due)
    }

    /// Call after each passed check. Returns `true` once if facts stay missing for long.
    pub(super) fn update(&mut self, check: u64, lacks_facts: bool) -> bool {
        if !lacks_facts {
            *self = Self::default();
            return false;
        }
        if self.due.is_some_and(|due| check < due) {
            return false;
        }

        self.gap = (2 * self.gap).clamp(1, GAP_MAX);
        self.due = Some(check + self.gap);
        self.gap == GAP_OF_A_FAULT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readings_become_rare_and_a_fault_is_reported_once() {
        let mut reread = Reread::default();
        let mut readings = Vec::new();
        let mut reports = Vec::new();
        for check in 0..100 {
            readings.extend(reread.is_due(check).then_some(check));
            reports.extend(reread.update(check, true).then_some(check));
        }
        assert_eq!(readings, [1, 3, 7, 15, 31, 63, 95]);
        assert_eq!(reports, [15]);

        reread.update(100, false);
        assert!(!reread.is_due(200));
    }
}
