//! Operators apply versions of the cluster's configuration, and routers take them (INV-19 and INV-20).
//!
//! The leader proposes the commands of an apply one by one. So a leader change interrupts an apply, and two applies can mix.

use std::collections::VecDeque;

use cairn_index::{Change, Command, Configurations, Effect, FeatureLevel, Reply, Sealed, Stamp};
use cairn_numbers::SplitMix;

use crate::cluster::Requester;
use crate::model::Event;
use crate::plan::{Bug, Plan};
use crate::routers::STALE_US;
use crate::simulation::Simulation;

/// Largest difference between the clocks of two index nodes, in milliseconds. It exceeds the time between most applies.
const SKEW_MS_MAX: u64 = 10_000;
/// Size of a staged part. A version has up to four.
const PART_BYTES: usize = 16;

/// The operators, and what the checks know of their applies.
pub(crate) struct Operators {
    /// A generator of their own, so that a run without applies is independent of this module.
    rng: SplitMix,
    /// By how much each node's clock is ahead, in milliseconds.
    skews_ms: Vec<u64>,
    /// The settings and keys of each apply. The apply's author is its position.
    applied: Vec<(Vec<u8>, Vec<u8>)>,
    /// The number of committed versions.
    committed: u64,
    /// The latest version that each router has served with, in all its runs.
    served: Vec<u64>,
    /// The latest version at each router's start. Any version may have revoked a key.
    at_start: Vec<u64>,
}

impl Operators {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut rng = SplitMix(plan.seed ^ 0x0061_7070_6c79);
        Self {
            skews_ms: (0..plan.nodes).map(|_| rng.range(0, SKEW_MS_MAX)).collect(),
            rng,
            applied: Vec::new(),
            committed: 0,
            served: vec![0; plan.routers],
            at_start: vec![0; plan.routers],
        }
    }

    pub(crate) fn note_start(&mut self, router: usize) {
        self.at_start[router] = self.committed;
    }

    fn random_bytes(&mut self) -> Vec<u8> {
        let length = self.rng.range(1, 2 * PART_BYTES as u64);
        (0..length).map(|_| self.rng.draw() as u8).collect()
    }

    /// The commands of a new apply.
    fn commands(&mut self, replaces: u64, at_ms: u64) -> VecDeque<Command> {
        let (settings, keys) = (self.random_bytes(), self.random_bytes());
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
        }
    }

    /// Starts an apply, and schedules the next one.
    pub(crate) fn apply(&mut self) {
        if self.faults_ended {
            return;
        }
        let next = self.operators.rng.range(1_000, self.plan.apply_every_ms * 2_000);
        self.after(next, Event::Apply);
        let Some(leader) = self.cluster.leading() else { return };

        let replaces = self.cluster.nodes[leader]
            .state
            .registry()
            .configurations
            .present_number();
        let at_ms = self.now / 1_000 + self.operators.skews_ms[leader];
        self.record("operator applies", &[replaces, at_ms]);
        let commands = self.operators.commands(replaces, at_ms);
        self.continue_apply(self.cluster.term, commands);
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

    /// Lets a router take the version of its view, by the rule of the real router.
    pub(crate) fn take_version(&mut self, router: usize) {
        let process = &mut self.routers[router];
        let registry = process.view.registry();
        let Some((version, _)) = registry.configurations.present() else {
            return;
        };
        let mut offered = version.stamp;
        if self.plan.bug == Some(Bug::ClocksTrusted)
            && let Some(change) = registry.history.iter().next_back()
        {
            offered.at_ms = change.at_ms;
        }

        let is_certain = match self.plan.bug {
            Some(Bug::LaggingNodeTrusted | Bug::AnyVersionTaken) => process.quorum_age_us <= STALE_US,
            _ => process
                .caught_up_at
                .is_some_and(|entry| process.view.applied().0 >= entry),
        };
        let is_next = match process.version {
            Some(own) if self.plan.bug == Some(Bug::AnyVersionTaken) => offered != own,
            Some(own) => offered.supersedes(own),
            None => true,
        };
        if is_next && is_certain {
            process.version = Some(offered);
            self.record("router takes a version", &[router as u64, offered.number]);
            self.check_served(router, offered);
        }
    }

    /// INV-19: a router never returns to an older version. INV-20: it takes none that was replaced before it started.
    fn check_served(&mut self, router: usize, taken: Stamp) {
        self.count_check("INV-19");
        let last = std::mem::replace(&mut self.operators.served[router], taken.number);
        if taken.number < last {
            let what = format!("router {router} returned from version {last} to {}", taken.number);
            self.violated("INV-19", what);
        }

        self.count_check("INV-20");
        let at_start = self.operators.at_start[router];
        if taken.number < at_start {
            let what = format!(
                "router {router} started after version {at_start}, and took {}",
                taken.number
            );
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
        let latest = self.operators.committed;
        for router in 0..self.routers.len() {
            let own = self.routers[router].version.map_or(0, |stamp| stamp.number);
            if own != latest {
                self.violated("INV-19", format!("router {router} stays at version {own} of {latest}"));
            }
        }
    }
}
