//! Limits the readings of all engines that clients cause with the names of models and adapters.
//!
//! An engine may have loaded an adapter since its last check, so a request with an unknown name waits for a new reading.
//! In a large fleet, a reading takes much CPU. After a search without a result, the next search therefore has to wait,
//! and the same name is left to the regular checks.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::fleet::Fleet;

/// What an engine, and each of its adapters, adds to the pause. Searches without a result then take a few percent of a
/// core.
const PAUSE_PER_ENGINE: Duration = Duration::from_millis(25);
const PAUSE_PER_ADAPTER: Duration = Duration::from_micros(500);
/// A reading is so cheap in a fleet with at most this pause that every request gets one.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// The regular checks read the lists every ten seconds. A search before that time replaces their reading.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// A missing name is remembered for this time after its last request.
const MISSING_FOR: Duration = Duration::from_secs(60);
/// Maximum number of missing names, about 200 KiB.
const MISSING_MAX: usize = 4_096;

/// The state of the searches.
#[derive(Default)]
pub(crate) struct NameSearches {
    missing: Mutex<MissingNames>,
    /// Searches take turns at this lock.
    last: tokio::sync::Mutex<Option<Reading>>,
    /// Whether the last reading has had no result so far.
    has_missed: watch::Sender<bool>,
}

struct Reading {
    began: Instant,
    /// A reading ends early if its client leaves.
    is_complete: bool,
}

/// When a request last had each missing name. A name may be as long as a body, so the keys are hashes.
#[derive(Default)]
struct MissingNames {
    hasher: RandomState,
    requested: HashMap<u64, Instant>,
}

impl NameSearches {
    /// Waits for a `reading` that begins after this call, unless the name is known to be missing. The search has a result
    /// if the name's `holders` change. `pause` is from [`pause_after_miss`].
    pub(crate) async fn run(
        &self,
        name: &str,
        pause: Option<Duration>,
        holders: impl Fn() -> u64,
        reading: impl Future<Output = ()>,
    ) {
        let Some(pause) = pause else {
            return reading.await;
        };
        if self.missing.lock().renew(name) {
            return;
        }
        let asked = Instant::now();
        let before = holders();
        let mut last = self.last.lock().await;
        if holders() == before && !self.missing.lock().renew(name) {
            match &*last {
                Some(other) if other.is_complete && other.began > asked => {}
                Some(_) | None => self.read(&mut last, pause, reading).await,
            }
        }
        if holders() == before {
            self.missing.lock().add(name);
        } else {
            self.has_missed.send_replace(false);
        }
    }

    async fn read(&self, last: &mut Option<Reading>, pause: Duration, reading: impl Future<Output = ()>) {
        if let Some(last) = last {
            let mut has_missed = self.has_missed.subscribe();
            let _ = timeout_at(last.began + pause, has_missed.wait_for(|has_missed| !has_missed)).await;
        }
        self.has_missed.send_replace(true);
        let last = last.insert(Reading {
            began: Instant::now(),
            is_complete: false,
        });
        reading.await;
        last.is_complete = true;
    }

    /// An engine has loaded a missing name on demand, which counts as a result.
    pub(crate) fn note_loaded(&self, name: &str) {
        self.missing.lock().remove(name);
        self.has_missed.send_replace(false);
    }
}

impl MissingNames {
    /// Returns whether a name is missing, and remembers such a name for longer.
    fn renew(&mut self, name: &str) -> bool {
        match self.requested.get_mut(&self.hasher.hash_one(name)) {
            Some(requested) if requested.elapsed() < MISSING_FOR => {
                *requested = Instant::now();
                true
            }
            Some(_) | None => false,
        }
    }

    fn add(&mut self, name: &str) {
        if self.requested.len() >= MISSING_MAX {
            self.requested.clear();
        }
        self.requested.insert(self.hasher.hash_one(name), Instant::now());
    }

    fn remove(&mut self, name: &str) {
        self.requested.remove(&self.hasher.hash_one(name));
    }
}

/// The time from a search without a result to the next search; `None` if the fleet is too small to need a limit.
pub(crate) fn pause_after_miss(fleet: &Fleet) -> Option<Duration> {
    let first_ranks = fleet.workers().filter(|(_, worker)| worker.spec.rank == 0);
    let (engines, adapters) = first_ranks.fold((0, 0), |(engines, adapters), (_, worker)| {
        (engines + 1, adapters + worker.adapters.len())
    });
    pause_for(engines, adapters)
}

/// The pause after requests to `engines`, which list `adapters` in all.
pub(crate) fn pause_for(engines: usize, adapters: usize) -> Option<Duration> {
    let pause = PAUSE_PER_ENGINE.mul_f64(engines as f64) + PAUSE_PER_ADAPTER.mul_f64(adapters as f64);
    (pause > PAUSE_MIN).then_some(pause.min(PAUSE_MAX))
}

/// A checksum of the engines that serve a name now.
pub(crate) fn holders_of(fleet: &Fleet, name: &str) -> u64 {
    let name = fleet
        .model(name)
        .and_then(|target| target.adapter)
        .unwrap_or(fleet.unaliased(name));
    let workers = fleet.workers().map(|(_, worker)| worker);
    let holders = workers
        .filter(|worker| worker.takes_requests() && worker.engine.served().is_some_and(|served| served.has(name)));
    holders.fold(0, |sum, worker| sum.wrapping_add(worker.engine.tag))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::sleep;

    use super::*;

    /// Ten clients send requests for two minutes. Returns the number of readings and of requests.
    async fn run(pause: Option<Duration>, name: fn(u64) -> String, finds: bool) -> (u64, u64) {
        let searches = NameSearches::default();
        let readings = Cell::new(0);
        let requests = Cell::new(0);
        let end = Instant::now() + Duration::from_secs(120);
        let clients = (0..10).map(async |client| {
            sleep(Duration::from_millis(client * 37)).await;
            while Instant::now() < end {
                let holders = || if finds { readings.get() } else { 0 };
                let reading = async {
                    sleep(Duration::from_millis(100)).await;
                    readings.set(readings.get() + 1);
                };
                let name = name(requests.replace(requests.get() + 1));
                searches.run(&name, pause, holders, reading).await;
                sleep(Duration::from_millis(500)).await;
            }
        });
        futures::future::join_all(clients).await;
        (readings.get(), requests.get())
    }

    #[tokio::test(start_paused = true)]
    async fn only_misses_in_a_large_fleet_are_limited() {
        let same = |_| "retired".to_owned();
        let new = |number: u64| number.to_string();
        for large in [pause_for(2_000, 0), pause_for(10, 100_000)] {
            let (readings, requests) = run(large, same, false).await;
            assert!(readings == 1 && requests > 2_000, "{readings} {requests}");
            let (readings, requests) = run(large, new, false).await;
            assert!(readings == 16 && requests > 140, "{readings} {requests}");
            let (_, requests) = run(large, new, true).await;
            assert!(requests > 1_500, "{requests}");
        }
        let (readings, requests) = run(pause_for(8, 16), same, false).await;
        assert_eq!(readings, requests);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_leave_cause_no_further_readings() {
        let searches = NameSearches::default();
        let readings = Cell::new(0);
        for name in 0..70 {
            let reading = async {
                readings.set(readings.get() + 1);
                std::future::pending().await
            };
            let name = name.to_string();
            let search = searches.run(&name, Some(PAUSE_MAX), || 0, reading);
            assert!(tokio::time::timeout(Duration::from_millis(100), search).await.is_err());
        }
        assert_eq!(readings.get(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn missing_names_are_bounded_and_expire() {
        let mut missing = MissingNames::default();
        (0..10_000).for_each(|name| missing.add(&name.to_string()));
        assert!(missing.requested.len() <= MISSING_MAX && missing.renew("9999"));
        sleep(MISSING_FOR).await;
        assert!(!missing.renew("9999"));
    }
}
