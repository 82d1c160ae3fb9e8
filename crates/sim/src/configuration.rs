//! Operators apply versions of the cluster's configuration, by the rules of the real command (INV-19 and INV-20).
//!
//! The leader proposes the commands of an apply one by one. So a leader change interrupts an apply, and two applies can mix.

use std::collections::VecDeque;

use cairn_index::{Change, Command, Configurations, Effect, FeatureLevel, IndexState, Reply, Sealed};
use cairn_numbers::SplitMix;

use crate::cluster::Requester;
use crate::following::{Kept, Notes, serial};
use crate::keys::Keys;
use crate::model::Event;
use crate::plan::{Bug, Plan};
use crate::simulation::Simulation;

/// Largest difference between the clocks of two index nodes, in milliseconds. It exceeds the time between most applies.
const SKEW_MS_MAX: u64 = 10_000;
/// Size of a staged part. A version has up to four.
const PART_BYTES: usize = 16;
/// A silent router fails every apply for this time, in microseconds. It is short, so that routers are often absent.
const LISTED_US: u64 = 200_000;
/// Interval of the applies that bring all routers to one version after a restore, in microseconds.
const REPAIR_US: u64 = 500_000;

/// The operators, and what the checks know of their applies.
pub(crate) struct Operators {
    /// A generator of their own, so that a run without applies is independent of this module.
    pub(crate) rng: SplitMix,
    /// By how much each node's clock is ahead, in milliseconds.
    skews_ms: Vec<u64>,
    /// The settings and keys of each apply. The apply's author is its position.
    applied: Vec<(Vec<u8>, Vec<u8>)>,
    /// The keys of each copy of the operators' file, the oldest first.
    files: Vec<u128>,
    /// The number of the present version.
    committed: u64,
    /// The [`serial`] of the latest version.
    latest: u64,
    /// The version whose apply waits for the routers.
    awaited: Option<Kept>,
    /// The keys of all committed versions.
    ever_valid: u128,
    /// The keys that a successful apply has revoked.
    promised: u128,
    /// The keys of which a restore has left no trace, also at no router. Only the operators' file decides on these.
    unknown: u128,
    has_restored: bool,
    /// The serial of the latest version that each router has served with, in all its runs.
    served: Vec<u64>,
    /// The latest serial at each router's start. Any version may have revoked a key.
    at_start: Vec<u64>,
}

impl Operators {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut rng = SplitMix(plan.seed ^ 0x0061_7070_6c79);
        Self {
            skews_ms: (0..plan.nodes).map(|_| rng.range(0, SKEW_MS_MAX)).collect(),
            rng,
            applied: Vec::new(),
            files: vec![0],
            committed: 0,
            latest: 0,
            awaited: None,
            ever_valid: 0,
            promised: 0,
            unknown: 0,
            has_restored: false,
            served: vec![0; plan.routers],
            at_start: vec![0; plan.routers],
        }
    }

    pub(crate) fn note_start(&mut self, router: usize) {
        self.at_start[router] = self.latest;
    }

    pub(crate) fn note_restore(&mut self, backup: &IndexState) {
        self.committed = backup.registry().configurations.present_number();
        self.awaited = None;
        self.has_restored = true;
    }

    /// An old copy of the file, or a new one with a further key and some of the last.
    fn draw_file(&mut self) -> u128 {
        if self.rng.happens(25) {
            return self.files[self.rng.index(self.files.len())];
        }
        let kept = self.files[self.files.len() - 1] & (u128::from(self.rng.draw()) << 64 | u128::from(self.rng.draw()));
        let file = kept | 1u128.unbounded_shl(self.files.len() as u32);
        self.files.push(file);
        file
    }

    fn random_bytes(&mut self) -> Vec<u8> {
        let length = self.rng.range(1, 2 * PART_BYTES as u64);
        (0..length).map(|_| self.rng.draw() as u8).collect()
    }

    /// The commands of a new apply.
    fn commands(&mut self, replaces: u64, at_ms: u64, keys: Keys) -> VecDeque<Command> {
        let (settings, keys) = (self.random_bytes(), keys.encode());
        let bytes = [&settings[..], &keys].concat();
        let stage = |(number, part): (usize, &[u8])| Command::Stage {
            offset: (number * PART_BYTES) as u64,
            part: Sealed::new(part),
        };
        let operate = Command::Operate {
            change: Change {
                at_ms,
                author: self.applied.len().to_string(),
                ..Change::default()
            },
            effect: Effect::Configure {
                replaces,
                settings_bytes: settings.len() as u64,
                checksum: Configurations::checksum(&bytes),
            },
        };
        self.applied.push((settings, keys));
        bytes
            .chunks(PART_BYTES)
            .enumerate()
            .map(stage)
            .chain([operate])
            .collect()
    }
}

impl Simulation {
    pub(crate) fn start_applies(&mut self) {
        if self.plan.apply_every_ms > 0 {
            let level = FeatureLevel::OPERATIONS;
            self.propose(Command::SetFeatureLevel { level }, Requester::Nobody);
            self.after(300_000, Event::Apply);
            for _ in 0..self.plan.restores {
                let span = self.operators.rng.range(1_000_000, self.plan.faults_end_ms * 1_000);
                self.after(span, Event::Restore);
            }
        }
    }

    /// Starts an apply, and schedules the next one.
    pub(crate) fn apply(&mut self) {
        if self.faults_ended && (!self.operators.has_restored || self.lagging_router().is_none()) {
            return;
        }
        let next = self.operators.rng.range(1_000, self.plan.apply_every_ms * 2_000);
        self.after(if self.faults_ended { REPAIR_US } else { next }, Event::Apply);
        let Some(leader) = self.cluster.leading() else { return };
        let file = self.operators.draw_file();
        let Some(keys) = self.known_keys().and_then(|known| known.after(file)) else {
            return self.record("apply is rejected", &[]);
        };

        let replaces = self.cluster.nodes[leader]
            .state
            .registry()
            .configurations
            .present_number();
        let at_ms = self.now / 1_000 + self.operators.skews_ms[leader];
        self.record("operator applies", &[replaces, at_ms]);
        let commands = self.operators.commands(replaces, at_ms, keys);
        self.continue_apply(self.cluster.term, commands);
    }

    /// The keys that an apply starts from. After a restore, the operator names all routers, so each must have reported.
    fn known_keys(&mut self) -> Option<Keys> {
        let registry = self.cluster.reference.registry();
        let stored = registry.configurations.present();
        let mut known = stored.map_or(Some(Keys::default()), |(_, keys)| Keys::decode(keys.bytes()))?;
        if !registry.history.is_restored() && !self.index_lacks_version() {
            return Some(known);
        }
        if self.cluster.notes.iter().any(Option::is_none) {
            return None;
        }

        let on_disks = self.routers.iter().filter_map(|process| process.disk.kept);
        let traces = on_disks.fold(known.revoked, |all, kept| all | kept.keys.revoked);
        self.operators.unknown |= self.operators.ever_valid & !traces;
        self.operators.promised &= traces;
        if self.plan.bug != Some(Bug::RoutersKeysIgnored) {
            for kept in self.cluster.notes.iter().flatten().filter_map(|notes| notes.kept) {
                known.valid |= kept.keys.valid;
                known.revoked |= kept.keys.revoked;
            }
        }
        Some(known)
    }

    pub(crate) fn continue_apply(&mut self, term: u64, mut commands: VecDeque<Command>) {
        if term != self.cluster.term || self.cluster.leading().is_none() {
            return self.record("apply is interrupted", &[]);
        }
        if let Some(command) = commands.pop_front() {
            self.propose(command, Requester::Nobody);
        }
        if !commands.is_empty() {
            let span = self.operators.rng.range(1_000, 20_000);
            self.after(span, Event::ContinueApply { term, commands });
        }
    }

    /// Ends the latest apply with the exit code 0, if the routers that the index knows allow that.
    pub(crate) fn await_routers(&mut self) {
        let Some(stored) = self.operators.awaited else { return };
        let allows = |notes: &Notes| {
            let served = notes.kept.filter(|_| notes.serves);
            if self.now < notes.at + LISTED_US {
                served.is_some_and(|kept| !stored.stamp.supersedes(kept.stamp))
            } else {
                let revoked = served.map_or(0, |kept| kept.keys.revoked);
                revoked == stored.keys.revoked || self.plan.bug == Some(Bug::SilentRouterForgotten)
            }
        };
        if self.cluster.leading().is_none()
            || self.index_lacks_version()
            || !self.cluster.notes.iter().flatten().all(allows)
        {
            return;
        }

        self.record("apply succeeds", &[stored.stamp.number]);
        self.operators.awaited = None;
        self.operators.promised |= self.operators.ever_valid & !stored.keys.valid & !self.operators.unknown;
        for router in 0..self.routers.len() {
            self.check_admitted(router);
        }
    }

    /// INV-20: no router admits a key that a successful apply has revoked.
    pub(crate) fn check_admitted(&mut self, router: usize) {
        let process = &self.routers[router];
        let Some(kept) = process
            .disk
            .kept
            .filter(|_| process.serves && self.operators.promised != 0)
        else {
            return;
        };
        self.count_check("INV-20");
        if let Some(key) = (kept.keys.valid & self.operators.promised).lowest_one() {
            self.violated("INV-20", format!("router {router} admits the revoked key {key}"));
        }
    }

    /// INV-19: a router never returns to an older version. INV-20: it takes none that was replaced before it started.
    pub(crate) fn check_served(&mut self, router: usize, taken: u64) {
        self.count_check("INV-19");
        let last = std::mem::replace(&mut self.operators.served[router], taken);
        if taken < last {
            let what = format!("router {router} returned from apply {last} to {taken}");
            self.violated("INV-19", what);
        }

        self.count_check("INV-20");
        let at_start = self.operators.at_start[router];
        if taken < at_start {
            let what = format!("router {router} started after apply {at_start}, and took {taken}");
            self.violated("INV-20", what);
        }
    }

    /// INV-19: a version has the bytes of one apply, and follows the version that its author has seen.
    pub(crate) fn check_new_version(&mut self, command: &Command, reply: &Reply) {
        let (
            Command::Operate {
                change,
                effect: Effect::Configure { replaces, .. },
            },
            Reply::Done,
        ) = (command, reply)
        else {
            return;
        };
        self.count_check("INV-19");
        let previous = self.operators.committed;
        self.operators.committed += 1;

        let applied = change
            .author
            .parse()
            .ok()
            .and_then(|at: usize| self.operators.applied.get(at));
        let present = self.cluster.reference.registry().configurations.present();
        let is_whole = present.zip(applied).is_some_and(|((version, kept), (settings, keys))| {
            version.stamp.number == previous + 1 && version.settings.bytes() == settings && kept.bytes() == keys
        });
        if let Some((version, keys)) = present {
            let keys = Keys::decode(keys.bytes()).unwrap_or_default();
            self.operators.latest = serial(version);
            self.operators.ever_valid |= keys.valid;
            self.operators.unknown &= !(keys.valid | keys.revoked);
            self.operators.awaited = Some(Kept {
                stamp: version.stamp,
                keys,
            });
        }
        if *replaces != previous {
            self.violated(
                "INV-19",
                format!("an apply that replaces version {replaces} has overwritten {previous}"),
            );
        } else if !is_whole {
            self.violated(
                "INV-19",
                format!("version {} isn't what its author has applied", previous + 1),
            );
        }
    }

    /// INV-19: in the end, all routers have the latest version.
    pub(crate) fn check_versions_at_the_end(&mut self) {
        if let Some(router) = self.lagging_router() {
            let latest = self.operators.committed;
            self.violated("INV-19", format!("router {router} doesn't serve with version {latest}"));
        }
    }

    fn lagging_router(&self) -> Option<usize> {
        let registry = self.cluster.reference.registry();
        let (present, _) = registry.configurations.present()?;
        self.routers.iter().position(|process| {
            let has_version = process.disk.kept.is_some_and(|kept| kept.stamp == present.stamp);
            !has_version || !process.serves || registry.history.is_restored() || self.index_lacks_version()
        })
    }
}
