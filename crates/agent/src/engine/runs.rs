//! Numbers the runs of an engine. Routers salt the stored blocks of unnamed weights with that number, so it must change whenever
//! the engine may have restarted.

use std::time::Duration;

use tokio::time::Instant;

/// An engine can restart while its agent is stopped for longer than this.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The engine's present run, and when the engine last answered.
#[derive(Default)]
pub(super) struct Runs(Option<(u64, Instant)>);

impl Runs {
    /// `None` while the engine is down.
    pub(super) fn present(&self) -> Option<u64> {
        self.0.map(|(run, _)| run)
    }

    /// The engine has answered. `shown` is the number of its run, if it has one.
    pub(super) fn answered(&mut self, now: Instant, shown: Option<u64>) {
        let unbroken = self.0.filter(|(_, last)| now.duration_since(*last) < PAUSE_MAX);
        let run = shown.or(unbroken.map(|(run, _)| run)).unwrap_or_else(rand::random);
        self.0 = Some((run, now));
    }

    /// The engine is down.
    pub(super) fn interrupted(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_changes_after_any_gap_unless_the_engine_shows_it() {
        let (mut runs, start) = (Runs::default(), Instant::now());
        let answer = |runs: &mut Runs, seconds, shown| {
            runs.answered(start + Duration::from_secs(seconds), shown);
            runs.present()
        };
        let first = answer(&mut runs, 0, None);
        assert_eq!(answer(&mut runs, 9, None), first);
        let second = answer(&mut runs, 20, None);
        runs.interrupted();
        assert_eq!(runs.present(), None);
        let third = answer(&mut runs, 21, None);
        assert!(first != second && second != third);
        assert_eq!([60, 90].map(|at| answer(&mut runs, at, Some(7))), [Some(7); 2]);
    }
}
