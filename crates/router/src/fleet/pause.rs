//! Whether an engine is paused or asleep. Such an engine generates nothing. A pause lasts seconds, and a sleep may last
//! hours.

use std::time::{Duration, Instant};

use cairn_facts::Activity;
use parking_lot::Mutex;

/// The state of one engine.
#[derive(Default)]
pub(crate) struct Pause(Mutex<State>);

#[derive(Default)]
struct State {
    seen: Activity,
    since: Option<Instant>,
    is_reported_asleep: bool,
}

impl Pause {
    /// Whether the engine is paused or asleep.
    pub(crate) fn is_on(&self) -> bool {
        let state = self.0.lock();
        state.seen != Activity::Running || state.is_reported_asleep
    }

    /// For how long the engine has been paused; `None` if the engine runs or sleeps.
    pub(crate) fn age(&self) -> Option<Duration> {
        let state = self.0.lock();
        let since = state
            .since
            .filter(|_| state.seen == Activity::Paused && !state.is_reported_asleep);
        since.map(|since| since.elapsed())
    }

    /// Records what the engine's agent reports.
    pub(crate) fn report_asleep(&self, is_asleep: bool) {
        self.0.lock().is_reported_asleep = is_asleep;
    }

    /// Records what the engine answers. Returns whether that has changed.
    pub(crate) fn set(&self, seen: Activity) -> bool {
        let mut state = self.0.lock();
        let has_changed = std::mem::replace(&mut state.seen, seen) != seen;
        if has_changed {
            state.since = Some(Instant::now());
        }
        has_changed
    }
}
