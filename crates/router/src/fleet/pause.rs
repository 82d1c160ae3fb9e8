//! Whether an engine is paused or asleep. Such an engine begins no request, but may finish its running ones. A pause lasts
//! seconds, and a sleep may last hours.

use std::time::{Duration, Instant};

use cairn_facts::{Activity, Load};
use parking_lot::Mutex;

/// The state of one engine.
#[derive(Default)]
pub(crate) struct Pause(Mutex<State>);

#[derive(Default)]
struct State {
    seen: Activity,
    since: Option<Instant>,
    is_reported_asleep: bool,
    /// Whether the engine has routes that show a pause. vLLM has such routes in development mode only.
    is_shown: bool,
    /// The last reading in this pause.
    load: Option<Load>,
    /// When the engine last made progress in this pause.
    progressed: Option<Instant>,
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

    /// Whether a pause or sleep has been seen for at least `time`.
    pub(crate) fn has_lasted(&self, time: Duration) -> bool {
        let state = self.0.lock();
        state.seen != Activity::Running && state.since.is_some_and(|since| since.elapsed() >= time)
    }

    /// Whether the engine has routes that show a pause.
    pub(crate) fn is_shown(&self) -> bool {
        self.0.lock().is_shown
    }

    pub(crate) fn set_shown(&self, is_shown: bool) {
        self.0.lock().is_shown = is_shown;
    }

    /// When the engine last made progress in this pause.
    pub(crate) fn progressed(&self) -> Option<Instant> {
        self.0.lock().progressed
    }

    /// Whether the paused engine has requests that it won't begin before the pause ends.
    pub(crate) fn has_queue(&self) -> bool {
        self.0.lock().load.is_some_and(|load| load.waiting > 0)
    }

    /// Records that the paused engine has sent output.
    pub(crate) fn note_output(&self) {
        self.0.lock().progressed = Some(Instant::now());
    }

    /// Records the load of all ranks of the paused engine. vLLM counts no token before the end of a prefill, but the
    /// usage rises with each chunk.
    pub(crate) fn note_load(&self, load: Load) {
        let mut state = self.0.lock();
        let is_behind = |old: Load| old.processed_tokens != load.processed_tokens || old.kv_usage < load.kv_usage;
        if state.load.replace(load).is_some_and(is_behind) {
            state.progressed = Some(Instant::now());
        }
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
            state.load = None;
            state.progressed = None;
        }
        has_changed
    }
}
