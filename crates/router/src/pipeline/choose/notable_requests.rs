//! Keeps failed, late and slow requests for hours, in a fixed amount of memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::pipeline::choose::past_request::{End, PastRequest};
use crate::pipeline::track::slow_requests::SlowRequests;

/// Memory of all kept requests: a few thousand.
const BYTES_MAX: usize = 16 << 20;
/// Requests of one kind that end within this time form a group.
const PERIOD: Duration = Duration::from_secs(600);
/// Number of periods that are kept: six hours.
const PERIODS: u64 = 36;

/// Why a request is kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// It failed, or needed a further attempt.
    Failed,
    /// The router or an engine was too busy.
    Rejected,
    /// It missed an SLO.
    Late,
    /// It was among the slowest 1 %.
    Slow,
}

/// The requests that an operator may ask about later. When the memory is full, the largest group loses its quickest request.
/// So a flood of failures displaces neither an earlier incident nor the requests of another kind.
pub(crate) struct NotableRequests {
    started: Instant,
    durations: SlowRequests,
    first_tokens: SlowRequests,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    /// By the number of the period, and by kind.
    groups: BTreeMap<(u64, Kind), Group>,
    bytes: usize,
    /// Number of the requests so far.
    added: u64,
}

#[derive(Default)]
struct Group {
    /// The requests with their sizes, by how long the client waited, and by their numbers.
    requests: BTreeMap<(Duration, u64), (Arc<PastRequest>, usize)>,
    bytes: usize,
}

impl Default for NotableRequests {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            durations: SlowRequests::default(),
            first_tokens: SlowRequests::default(),
            kept: Mutex::default(),
        }
    }
}

impl NotableRequests {
    /// Ends a request, and keeps it if it is notable.
    pub(crate) fn end(&self, request: Arc<PastRequest>, end: End, now: Instant) {
        request.set_end(end);
        // Both windows get every request.
        let takes_long = self.durations.add(end.duration.as_micros() as u64);
        let starts_late = (end.ttft).is_some_and(|ttft| self.first_tokens.add(ttft.as_micros() as u64));
        let kind = if end.status == 429 {
            Kind::Rejected
        } else if end.has_failed || request.was_retried() {
            Kind::Failed
        } else if end.is_late {
            Kind::Late
        } else if takes_long || starts_late {
            Kind::Slow
        } else {
            return;
        };
        let period = now.duration_since(self.started).as_secs() / PERIOD.as_secs();
        let waited = end.ttft.unwrap_or(end.duration);
        self.kept.lock().add((period, kind), waited, request);
    }

    /// The kept requests that match, newest first.
    pub(super) fn find(&self, matches: impl Fn(&PastRequest) -> bool) -> Vec<Arc<PastRequest>> {
        let mut all = Vec::new();
        for group in self.kept.lock().groups.values() {
            let requests = group.requests.iter();
            all.extend(requests.map(|((_, number), (request, _))| (*number, Arc::clone(request))));
        }
        // Ending requests need the lock, so the comparisons come afterwards.
        all.retain(|(_, request)| matches(request));
        all.sort_unstable_by_key(|(number, _)| std::cmp::Reverse(*number));
        all.into_iter().map(|(_, request)| request).collect()
    }
}

impl Kept {
    fn add(&mut self, key: (u64, Kind), waited: Duration, request: Arc<PastRequest>) {
        while let Some(oldest) = self.groups.first_entry()
            && oldest.key().0 + PERIODS < key.0
        {
            self.bytes -= oldest.remove().bytes;
        }
        let bytes = request.bytes();
        let group = self.groups.entry(key).or_default();
        group.requests.insert((waited, self.added), (request, bytes));
        group.bytes += bytes;
        self.bytes += bytes;
        self.added += 1;
        while self.bytes > BYTES_MAX
            && let Some(largest) = self.groups.values_mut().max_by_key(|group| group.bytes)
            && let Some((_, (_, bytes))) = largest.requests.pop_first()
        {
            largest.bytes -= bytes;
            self.bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_telemetry::TraceContext;

    use super::*;

    fn end(notable: &NotableRequests, id: &'static str, minute: u64, end: End) {
        let now = notable.started + Duration::from_secs(60 * minute);
        let id = http::HeaderValue::from_static(id);
        let request = PastRequest::new(id, TraceContext::generate(false), now);
        notable.end(Arc::new(request), end, now);
    }

    fn count(notable: &NotableRequests, id: &str) -> usize {
        notable.find(|request| request.request_id == id).len()
    }

    fn failed(ms: u64) -> End {
        End {
            has_failed: true,
            ..served(ms)
        }
    }

    fn served(ms: u64) -> End {
        End {
            duration: Duration::from_millis(ms),
            ..End::default()
        }
    }

    #[test]
    fn only_failed_late_and_slow_requests_are_kept() {
        let notable = NotableRequests::default();
        (0..20).for_each(|_| end(&notable, "first", 0, served(100)));
        let late = End {
            is_late: true,
            ..served(1)
        };
        let ends = [
            ("usual", served(1)),
            ("slow", served(900)),
            ("late", late),
            ("failed", failed(1)),
        ];
        for (id, how) in ends {
            end(&notable, id, 0, how);
            assert_eq!(count(&notable, id), usize::from(id != "usual"), "{id}");
        }
    }

    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn flood_displaces_only_its_own_quickest_requests() {
        let notable = NotableRequests::default();
        end(&notable, "earlier", 0, failed(1));
        end(&notable, "other kind", 60, served(1));
        end(&notable, "slowest", 60, failed(9_000));
        let flood = BYTES_MAX / size_of::<PastRequest>();
        (0..flood).for_each(|_| end(&notable, "flood", 60, failed(5)));
        assert!(notable.kept.lock().bytes <= BYTES_MAX && count(&notable, "flood") < flood);
        for id in ["earlier", "other kind", "slowest"] {
            assert_eq!(count(&notable, id), 1, "{id}");
        }
    }

    #[test]
    fn requests_leave_after_six_hours() {
        let notable = NotableRequests::default();
        end(&notable, "old", 0, failed(1));
        end(&notable, "new", 360, failed(1));
        assert_eq!(count(&notable, "old"), 1);
        end(&notable, "new", 370, failed(1));
        assert_eq!(count(&notable, "old"), 0);
    }
}
