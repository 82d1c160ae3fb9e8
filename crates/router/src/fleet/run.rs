//! Which run of an engine serves a request, as far as the router can tell.

use parking_lot::Mutex;

/// An engine's present run.
pub(crate) struct Run(Mutex<State>);

struct State {
    /// The number that the engine or its agent has reported since the engine last failed. All routers have the same.
    reported: Option<u64>,
    /// The latest of these numbers, also after a failure.
    last: Option<u64>,
    /// The number of the run that the router has seen stop. An agent may have missed that.
    ended: Option<u64>,
    /// Takes the place of a reported number.
    own: u64,
    /// When the router last found the engine stopped, in ms since the Unix epoch; 0 if never.
    stopped_ms: u64,
}

impl Default for Run {
    fn default() -> Self {
        Self(Mutex::new(State {
            reported: None,
            last: None,
            ended: None,
            own: rand::random(),
            stopped_ms: 0,
        }))
    }
}

impl Run {
    /// A number that no earlier run of the engine has had.
    pub(crate) fn number(&self) -> u64 {
        let state = self.0.lock();
        state.reported.unwrap_or(state.own)
    }

    /// Whether the engine's process is known to have begun after this time.
    pub(crate) fn began_after(&self, at_ms: u64) -> bool {
        self.0.lock().stopped_ms > at_ms
    }

    /// Records the number in a fresh report; `None` if the report has none.
    pub(super) fn report(&self, number: Option<u64>) {
        let mut state = self.0.lock();
        state.reported = number.filter(|_| number != state.ended);
        state.last = number;
    }

    /// The engine has failed in a way that a restart explains.
    pub(super) fn may_have_ended(&self) {
        let mut state = self.0.lock();
        state.reported = None;
        state.own = rand::random();
    }

    /// The engine's process is stopped. `is_news`: the router has only just found that out.
    pub(super) fn has_ended(&self, now_ms: u64, is_news: bool) {
        let mut state = self.0.lock();
        state.stopped_ms = now_ms;
        if is_news {
            state.ended = state.last;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_number_returns_unless_the_engine_has_stopped() {
        let run = Run::default();
        run.report(Some(7));
        for has_stopped in [false, true] {
            run.may_have_ended();
            assert_ne!(run.number(), 7);
            if has_stopped {
                run.has_ended(1, true);
            }
            run.report(Some(7));
            assert_eq!(run.number() == 7, !has_stopped);
        }
        run.report(Some(8));
        assert_eq!(run.number(), 8);
    }
}
