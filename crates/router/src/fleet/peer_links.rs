//! What this router has seen of the fetches between each pair of workers.
//!
//! Engines report neither their sessions nor why a fetch fails. So a pair has a session once one of the two has served a request
//! that names the other, and is barred for a growing time while its fetches bring nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairn_checks::thresholds::EMPTY_PEER_FETCHES;
use cairn_index::WorkerId;
use cairn_routing::PeerSessions;
use parking_lot::Mutex;

/// Empty fetches in a row from which a pair is barred. A single one may be due to an eviction, or to a session that has ended.
const MISSES_TO_BAR: u32 = 2;
/// The time of the first bar. It doubles with each further empty fetch.
const BAR_MIN: Duration = Duration::from_secs(1);
const BAR_MAX: Duration = Duration::from_secs(300);

/// The sessions and the failures of all pairs.
#[derive(Default)]
pub(crate) struct PeerLinks(Mutex<Links>);

#[derive(Default)]
struct Links {
    sessions: PeerSessions,
    /// By the pair's ids in ascending order.
    misses: BTreeMap<[WorkerId; 2], Misses>,
    /// No bar ends before this time.
    next_lift: Option<Instant>,
}

/// The empty fetches of a pair since its last success.
#[derive(Default)]
struct Misses {
    count: u32,
    barred_until: Option<Instant>,
}

fn pair(one: WorkerId, other: WorkerId) -> [WorkerId; 2] {
    [one.min(other), one.max(other)]
}

impl PeerLinks {
    /// Calls `read` with the sessions at the time `now`.
    pub(crate) fn with_sessions<T>(&self, now: Instant, read: impl FnOnce(&PeerSessions) -> T) -> T {
        let links = &mut *self.0.lock();
        if links.next_lift.is_some_and(|at| at <= now) {
            for ([one, other], misses) in &mut links.misses {
                if misses.barred_until.take_if(|until| *until <= now).is_some() {
                    links.sessions.lift_bar(*one, *other);
                }
            }
            links.next_lift = links.misses.values().filter_map(|misses| misses.barred_until).min();
        }
        read(&links.sessions)
    }

    /// `reader` has computed a prompt whose request names `source`. A pair that was barred has to show a fetch instead.
    pub(crate) fn on_named(&self, reader: WorkerId, source: WorkerId) {
        let mut links = self.0.lock();
        let misses = links.misses.get(&pair(reader, source));
        if misses.is_none_or(|misses| misses.count < MISSES_TO_BAR) {
            links.sessions.open(reader, source);
        }
    }

    /// A fetch has brought tokens.
    pub(crate) fn on_fetched(&self, reader: WorkerId, source: WorkerId) {
        let mut links = self.0.lock();
        links.misses.remove(&pair(reader, source));
        links.sessions.lift_bar(reader, source);
        links.sessions.open(reader, source);
    }

    /// A fetch has brought nothing. `is_first`: the pair had no session when the request was sent.
    pub(crate) fn on_missed(&self, now: Instant, reader: WorkerId, source: WorkerId, is_first: bool) {
        let links = &mut *self.0.lock();
        let pair = pair(reader, source);
        let before = links.misses.get(&pair).map_or(0, |misses| misses.count);
        if is_first && before < MISSES_TO_BAR {
            return;
        }
        let misses = links.misses.entry(pair).or_default();
        // The requests that were in flight at the bar add no evidence.
        if misses.barred_until.is_some() {
            return;
        }
        misses.count = before.saturating_add(1);
        if let Some(doublings) = misses.count.checked_sub(MISSES_TO_BAR) {
            let until = now + BAR_MIN.saturating_mul(2u32.saturating_pow(doublings)).min(BAR_MAX);
            misses.barred_until = Some(until);
            links.next_lift = Some(links.next_lift.map_or(until, |next| next.min(until)));
            links.sessions.bar(reader, source);
        }
    }

    /// Forgets the pairs of a worker that has restarted, failed or left.
    pub(crate) fn forget(&self, worker: WorkerId) {
        let mut links = self.0.lock();
        links.sessions.close(worker);
        links.misses.retain(|pair, _| !pair.contains(&worker));
    }

    /// The pairs whose fetches keep failing.
    pub(crate) fn failing(&self) -> Vec<[WorkerId; 2]> {
        let links = self.0.lock();
        let failing = links
            .misses
            .iter()
            .filter(|(_, misses)| misses.count >= EMPTY_PEER_FETCHES);
        failing.map(|(pair, _)| *pair).collect()
    }
}

#[cfg(test)]
mod tests {
    use cairn_routing::{Peer, PeerPrefix, PeerSources, Reuse};

    use super::*;

    const A: WorkerId = WorkerId(1);
    const B: WorkerId = WorkerId(2);

    fn is_credited(links: &PeerLinks, now: Instant) -> bool {
        let peer = |worker| Peer {
            worker,
            revision: 0,
            transfer_domain: 0,
            chunk_tokens: 16,
            offloads_output: true,
            is_healthy: true,
        };
        let sources = PeerSources::new(1, 100, [(peer(B), PeerPrefix::InTier(64))]);
        links.with_sessions(now, |sessions| {
            sources.reuse(&peer(A), Reuse::default(), sessions).peer > 0
        })
    }

    #[test]
    fn pair_has_credit_from_its_first_request_to_a_restart() {
        let (links, now) = (PeerLinks::default(), Instant::now());
        assert!(!is_credited(&links, now));
        links.on_named(B, A);
        (0..5).for_each(|_| links.on_missed(now, B, A, true));
        assert!(is_credited(&links, now), "first fetches bring nothing");
        links.forget(B);
        assert!(!is_credited(&links, now));
    }

    #[test]
    fn failing_pair_has_no_credit_until_a_fetch_succeeds() {
        let (links, now) = (PeerLinks::default(), Instant::now());
        links.on_named(A, B);
        links.on_missed(now, A, B, false);
        assert!(is_credited(&links, now));
        (0..5).for_each(|_| links.on_missed(now, A, B, false));
        assert!(!is_credited(&links, now) && links.failing().is_empty());

        let later = now + BAR_MIN;
        assert!(!is_credited(&links, later));
        links.on_named(A, B);
        assert!(!is_credited(&links, later));
        links.on_missed(later, A, B, true);
        assert_eq!(links.failing(), [[A, B]]);
        assert_eq!(links.0.lock().next_lift, Some(later + 2 * BAR_MIN));

        links.on_fetched(B, A);
        assert!(is_credited(&links, later) && links.failing().is_empty());
    }
}
