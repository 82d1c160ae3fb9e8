//! Routers take versions of the configuration and report them, by the rules of the real router (INV-19 and INV-20).

use cairn_index::{Stamp, Version};

use crate::keys::Keys;
use crate::plan::Bug;
use crate::routers::STALE_US;
use crate::simulation::Simulation;

/// How long a starting router waits for the index, in microseconds. It is short, so that the wait often fails.
const INDEX_WAIT_US: u64 = 100_000;

/// A version that a router has on its disk.
#[derive(Clone, Copy)]
pub(crate) struct Kept {
    pub(crate) stamp: Stamp,
    pub(crate) keys: Keys,
}

/// What outlasts a run of a router.
#[derive(Clone, Copy, Default)]
pub(crate) struct Disk {
    pub(crate) kept: Option<Kept>,
    /// Whether a run has told the index of its stop, and none has reached the index since.
    pub(crate) has_left: bool,
}

/// The last report of a router, as the index has it.
#[derive(Clone, Copy)]
pub(crate) struct Notes {
    pub(crate) at: u64,
    pub(crate) kept: Option<Kept>,
    pub(crate) serves: bool,
}

/// The number of the apply that has made a version. Unlike the version's own number, it never repeats.
pub(crate) fn serial(version: &Version) -> u64 {
    version.author.parse::<u64>().map_or(0, |position| position + 1)
}

impl Simulation {
    /// Lets a router take the version of its view, or serve with that of its disk.
    pub(crate) fn take_version(&mut self, router: usize) {
        let bug = self.plan.bug;
        let process = &mut self.routers[router];
        let registry = process.view.registry();
        let has_entry = |entry| !process.has_lost_history && process.view.applied().0 >= entry;
        process.has_caught_up |= process.caught_up_at.is_some_and(has_entry);
        let is_restored = registry.history.is_restored() && bug != Some(Bug::BackupTrusted);
        let is_certain = !is_restored
            && match bug {
                Some(Bug::LaggingNodeTrusted | Bug::AnyVersionTaken) => process.quorum_age_us <= STALE_US,
                _ => process.has_caught_up,
            };

        let mut taken = None;
        let mut is_informed = false;
        if let Some((version, keys)) = registry.configurations.present() {
            let keys = Keys::decode(keys.bytes()).unwrap_or_default();
            let mut stamp = version.stamp;
            if bug == Some(Bug::ClocksTrusted)
                && let Some(change) = registry.history.iter().next_back()
            {
                stamp.at_ms = change.at_ms;
            }

            let own = process.disk.kept.map(|kept| kept.stamp);
            let is_next = match own {
                Some(own) if bug == Some(Bug::AnyVersionTaken) => stamp != own,
                Some(own) => stamp.supersedes(own),
                None => true,
            };
            is_informed = is_certain && own.is_none_or(|own| !own.supersedes(stamp));
            if is_next && is_certain {
                process.disk.kept = Some(Kept { stamp, keys });
                taken = Some(serial(version));
            } else if is_next && let Some(kept) = &mut process.disk.kept {
                kept.keys.valid &= keys.valid;
            }
        }

        let has_waited = self.now >= process.started_at + INDEX_WAIT_US;
        let may_start_alone = !process.disk.has_left || bug == Some(Bug::StoppedRouterStartsAlone);
        process.serves |=
            process.disk.kept.is_some() && (is_informed || (has_waited && may_start_alone && !is_restored));
        process.disk.has_left &= !is_informed;
        if let Some(serial) = taken {
            self.record("router takes a version", &[router as u64, serial]);
            self.check_served(router, serial);
        }
        self.check_admitted(router);
    }

    /// Sends a router's notes, if its node can pass them on.
    pub(crate) fn send_notes(&mut self, router: usize) {
        if self.reaches_index(router) {
            let process = &self.routers[router];
            self.cluster.notes[router] = Some(Notes {
                at: self.now,
                kept: process.disk.kept,
                serves: process.serves,
            });
        }
    }

    /// Lets a router that stops in order tell the index, which then forgets it.
    pub(crate) fn leave(&mut self, router: usize) {
        if self.reaches_index(router) {
            self.record("router leaves", &[router as u64]);
            self.routers[router].disk.has_left = true;
            self.cluster.notes[router] = None;
        }
    }

    /// Whether a router has reported a later version than the index has, or another one of the same time.
    pub(crate) fn index_lacks_version(&self) -> bool {
        let present = self.cluster.reference.registry().configurations.present();
        let stamp = present.map(|(version, _)| version.stamp).unwrap_or_default();
        let keys = present
            .and_then(|(_, keys)| Keys::decode(keys.bytes()))
            .unwrap_or_default();
        let mut reported = self.cluster.notes.iter().flatten().filter_map(|notes| notes.kept);
        reported.any(|kept| {
            kept.stamp.supersedes(stamp) || (kept.stamp.at_ms == stamp.at_ms && kept.keys.revoked != keys.revoked)
        })
    }

    fn reaches_index(&self, router: usize) -> bool {
        let node = self.routers[router].subscribed_to;
        node.is_some_and(|node| self.cluster.reachable(node))
    }
}
