//! Measures the pace of an open stream, so that a trial needn't wait for its end.

use std::time::{Duration, Instant};

use cairn_routing::Shown;

use super::lease::ms;
use crate::trial::Progress;

/// A report takes the lock of the lease, so a stream doesn't report each token.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Engines join tokens into one event. English has about this many bytes for each.
const BYTES_PER_TOKEN: u32 = 4;

/// The meter of one stream.
#[derive(Clone, Copy, Default)]
pub(super) struct StreamMeter {
    /// The time of the first event with output, and the tokens until then.
    first: Option<(Instant, u32)>,
    /// The tokens at the latest event.
    tokens: u32,
    /// The time from the first event to the latest report.
    reported: Duration,
}

impl StreamMeter {
    /// Returns the progress if a report is due.
    pub(super) fn add(&mut self, shown: Shown, now: Instant) -> Option<Progress> {
        let estimate = shown.events.max(shown.text_bytes / BYTES_PER_TOKEN);
        let tokens = shown.tokens.unwrap_or(estimate);
        if shown.events == 0 || tokens == self.tokens {
            return None;
        }
        // Another engine continues the stream, and counts from 0.
        if tokens < self.tokens {
            *self = Self::default();
        }
        self.tokens = tokens;
        let (since, before) = *self.first.get_or_insert((now, tokens));
        let took = now.saturating_duration_since(since);
        if took < self.reported + REPORT_INTERVAL {
            return None;
        }
        self.reported = took;
        Some(Progress {
            tokens: tokens - before,
            took_ms: ms(took),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reported tokens and times, after chunks that each have a time in ms, and the events and bytes so far.
    fn reports(chunks: &[(u64, u32, u32)]) -> Vec<(u32, u32)> {
        let start = Instant::now();
        let mut meter = StreamMeter::default();
        let add = |&(at_ms, events, text_bytes): &(u64, u32, u32)| {
            let shown = Shown {
                text_bytes,
                ..Shown::of_events(events)
            };
            let progress = meter.add(shown, start + Duration::from_millis(at_ms))?;
            Some((progress.tokens, progress.took_ms.round() as u32))
        };
        chunks.iter().filter_map(add).collect()
    }

    #[test]
    fn hidden_and_held_tokens_do_not_slow_the_pace() {
        let chunks = [
            (0, 0, 0),
            (30_000, 1, 3),
            (30_100, 2, 6),
            (30_600, 7, 21),
            (60_000, 7, 21),
        ];
        assert_eq!(reports(&chunks), [(6, 600)]);
    }

    #[test]
    fn joined_tokens_count_by_their_text() {
        assert_eq!(reports(&[(0, 1, 40), (1_000, 2, 80)]), [(10, 1_000)]);
    }

    #[test]
    fn continued_stream_is_measured_anew() {
        let chunks = [(0, 1, 1), (1_000, 50, 50), (9_000, 1, 1), (10_000, 41, 41)];
        assert_eq!(reports(&chunks), [(49, 1_000), (40, 1_000)]);
    }
}
