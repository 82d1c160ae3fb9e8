//! The rules of the queue, and which of them a run has broken.

use std::collections::BTreeMap;

use cairn_routing::Micros;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rule {
    /// No request passes one that ranks before it and could use the same worker.
    Order,
    /// Overdue requests may do so, with a tenth of the engines' time.
    OverdueShare,
    /// A tenant that always has requests waiting gets as much engine time for its weight as any other of its class.
    FairShare,
    /// A light client is not noticeably worse off than under `least-requests`.
    LightClient,
    /// No request waits next to an idle engine, except for its cache or the working set.
    IdleEngine,
    /// A waiting request reserves one worker at most, and none against higher classes.
    Reservation,
    /// A deadline refuses no request that an idle engine could serve in time.
    Deadline,
    /// A full queue refuses only if it is set to, and then the lowest class and the largest tenant.
    FullQueue,
    /// Only a request that was on engines when they stopped is quarantined.
    Quarantine,
    /// No request is refused for lack of a worker while one suits it.
    NoWorker,
    /// A router examines each waiting request a few times at most, and then rests.
    NoSpin,
    /// When the clients stop, all requests end and leave nothing behind.
    AllEnd,
}

impl Rule {
    pub const ALL: [Self; 12] = [
        Self::Order,
        Self::OverdueShare,
        Self::FairShare,
        Self::LightClient,
        Self::IdleEngine,
        Self::Reservation,
        Self::Deadline,
        Self::FullQueue,
        Self::Quarantine,
        Self::NoWorker,
        Self::NoSpin,
        Self::AllEnd,
    ];
}

/// For each rule that applied: how often it was broken, and how at first.
#[derive(Default)]
pub struct Findings(BTreeMap<Rule, (u32, String)>);

impl Findings {
    pub fn check(&mut self, rule: Rule, at: Micros, holds: bool, describe: impl FnOnce() -> String) {
        let (count, first) = self.0.entry(rule).or_default();
        if !holds && *count == 0 {
            *first = format!("{} s: {}", at.ms() / 1e3, describe());
        }
        *count += u32::from(!holds);
    }

    pub fn applied(&self) -> impl Iterator<Item = Rule> {
        self.0.keys().copied()
    }

    pub fn broken(&self) -> impl Iterator<Item = Rule> {
        self.applied().filter(|rule| self.0[rule].0 > 0)
    }

    pub fn violations(&self) -> impl Iterator<Item = String> {
        let broken = self.0.iter().filter(|(_, (count, _))| *count > 0);
        broken.map(|(rule, (count, first))| format!("{rule:?} broken {count} times, first at {first}"))
    }
}
