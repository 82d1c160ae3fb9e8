//! Limits how often a message that callers can cause is logged.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Shortest time between two messages of a kind.
const INTERVAL: Duration = Duration::from_secs(10);

/// The limit for one kind of message.
#[derive(Default)]
pub(super) struct LogLimit(Mutex<State>);

#[derive(Default)]
struct State {
    last: Option<Instant>,
    left_out: u64,
}

impl LogLimit {
    /// `None` if the message must be left out, otherwise the number of messages that were left out since the last
    /// logged message.
    pub(super) fn take(&self) -> Option<u64> {
        let mut state = self.0.lock();
        if state.last.is_some_and(|last| last.elapsed() < INTERVAL) {
            state.left_out += 1;
            return None;
        }
        state.last = Some(Instant::now());
        Some(std::mem::take(&mut state.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_of_many_messages_is_logged() {
        let limit = LogLimit::default();
        assert_eq!(limit.take(), Some(0));
        assert_eq!((limit.take(), limit.take()), (None, None));
        limit.0.lock().last = None;
        assert_eq!(limit.take(), Some(2));
    }
}
