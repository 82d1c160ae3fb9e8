//! Finds unannounced files in those of vLLM's local leaves that inotify doesn't watch.
//!
//! A prompt's files are spread over all leaves. So if inotify shows an unannounced file, others are probably hidden. A skim then reads the
//! time of each leaf, and lists only those that have changed. That is much faster than a scan.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::health::Health;
use super::inventory::{Inventory, Place};
use super::names::join;
use super::root::Handle;

/// Longest part of a skim between two sweeps.
const SLICE: Duration = Duration::from_millis(100);
/// Skims take a twentieth of the time on average. They can save up this much: a few skims of a million files.
const TIME_PART: u32 = 20;
const SAVED_MAX: Duration = Duration::from_secs(15);
/// Without an unannounced file, the time between two skims: a fixed one, and one for each parent of leaves.
const IDLE_PAUSE: Duration = Duration::from_secs(5);
const IDLE_PAUSE_PER_PARENT: Duration = Duration::from_millis(50);
/// The kernel's clock for file times lags by up to a tick.
const CLOCK_LAG: Duration = Duration::from_millis(20);

/// Durations without another description are times since the Unix epoch.
pub(super) struct Skims {
    /// Number of complete skims, and of the parents in the current one.
    pub(super) count: u32,
    checked: usize,
    /// The parents of leaves without a watch, each with its last check, from the oldest one.
    parents: VecDeque<(String, Duration)>,
    created: Duration,
    /// Each parent needs a check after this time.
    wanted: Duration,
    /// The time that skims may take, as of `saved_at`.
    saved: Duration,
    saved_at: Instant,
}

impl Skims {
    /// Must be called before the first scan.
    pub(super) fn new() -> Self {
        Self {
            count: 0,
            checked: 0,
            parents: VecDeque::new(),
            created: file_time(),
            wanted: Duration::ZERO,
            saved: SAVED_MAX,
            saved_at: Instant::now(),
        }
    }

    /// inotify has shown a file that no router announced.
    pub(super) fn want(&mut self) {
        self.wanted = file_time();
    }

    /// Checks the parents that are due.
    pub(super) fn run(&mut self, inventory: &mut Inventory<'_>, root: &Handle, health: &Health) {
        for path in inventory.take_partly_watched() {
            self.parents.push_front((path, self.created));
        }
        let begun = Instant::now();
        self.saved = SAVED_MAX.min(self.saved + (begun - self.saved_at) / TIME_PART);
        self.saved_at = begun;
        if self.saved < SLICE {
            return;
        }
        let parents = u32::try_from(self.parents.len()).unwrap_or(u32::MAX);
        let now = file_time();
        // The clock may have gone back.
        self.wanted = self.wanted.min(now);
        let due = self
            .wanted
            .max(now.saturating_sub(IDLE_PAUSE + IDLE_PAUSE_PER_PARENT * parents));
        while begun.elapsed() < SLICE
            && self.parents.front().is_some_and(|(_, checked)| *checked < due)
            && let Some((path, checked)) = self.parents.pop_front()
        {
            health.progress();
            let now = file_time();
            inventory.look_late_at(&changed_leaves(root, &path, checked));
            self.parents.push_back((path, now));
            self.checked += 1;
            if self.checked >= self.parents.len() {
                self.checked = 0;
                self.count += 1;
            }
        }
        self.saved = self.saved.saturating_sub(begun.elapsed());
    }
}

fn file_time() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(CLOCK_LAG)
}

/// Scans report a directory that can't be read.
fn changed_leaves(root: &Handle, path: &str, since: Duration) -> Vec<Place> {
    let Ok(parent) = root.directory(path) else {
        return Vec::new();
    };
    let since = (since.as_secs().cast_signed(), i64::from(since.subsec_nanos()));
    let has_changed = |name: &String| {
        let stat = parent.stat(name);
        stat.is_ok_and(|stat| (stat.st_mtime, stat.st_mtime_nsec as i64) >= since)
    };
    let names = parent.list().unwrap_or_default().into_iter().map(|entry| entry.name);
    let changed = names.filter(has_changed);
    changed.map(|name| Place::Leaf(join(path, &name))).collect()
}
