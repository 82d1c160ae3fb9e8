//! The rules of the queue, and which of them a run has broken.

use std::collections::BTreeMap;

use cairn_routing::Micros;

use crate::scenario::{Gate, Holds};

/// A run is reported if it uses more than this share of a bound.
const NEAR: f64 = 0.7;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rule {
    /// No request passes one that ranks before it and could use the same worker.
    Order,
    /// Overdue requests may go out of order, with a tenth of the engines' time.
    OverdueShare,
    /// A tenant that always has requests waiting gets as much engine time for its weight as any other of its class.
    FairShare,
    /// A light client is not noticeably worse off than under `least-requests`.
    LightClient,
    /// No request waits next to an idle engine, except for its cache, the working set, or a lent engine.
    IdleEngine,
    /// A waiting request reserves one worker at most, and none against higher classes.
    Reservation,
    /// A request never waits for the target of a lower class, and for that of a higher class only until it is overdue.
    Slack,
    /// A deadline refuses no request that an idle engine could serve in time.
    Deadline,
    /// The same for an idle engine that the router takes for slow. That has two causes: prompts that have lost their prefixes,
    /// and slow decode steps before the first measured prefill.
    DeadlineWhileSlow,
    /// A full queue refuses only if it is set to, and then the lowest class and the largest tenant.
    FullQueue,
    /// Only a request that was on engines when they stopped is quarantined.
    Quarantine,
    /// No request is refused for lack of a worker while one suits it.
    NoWorker,
    /// No rank of a sound group is called slow.
    NotSlow,
    /// A router examines each waiting request a few times at most, and then rests.
    NoSpin,
    /// When the clients stop, all requests end and leave nothing behind.
    AllEnd,
}

impl Rule {
    pub const ALL: [Self; 15] = [
        Self::Order,
        Self::OverdueShare,
        Self::FairShare,
        Self::LightClient,
        Self::IdleEngine,
        Self::Reservation,
        Self::Slack,
        Self::Deadline,
        Self::DeadlineWhileSlow,
        Self::FullQueue,
        Self::Quarantine,
        Self::NoWorker,
        Self::NotSlow,
        Self::NoSpin,
        Self::AllEnd,
    ];

    /// Rules that rest on a router's estimates or on a twin run have outliers.
    fn holds(self) -> Holds {
        match self {
            Self::OverdueShare | Self::FairShare | Self::LightClient | Self::DeadlineWhileSlow | Self::NotSlow => {
                Holds::ExceptForOutliers
            }
            Self::Order
            | Self::IdleEngine
            | Self::Reservation
            | Self::Slack
            | Self::Deadline
            | Self::FullQueue
            | Self::Quarantine
            | Self::NoWorker
            | Self::NoSpin
            | Self::AllEnd => Holds::Always,
        }
    }
}

/// What a run has shown about each rule that applied.
#[derive(Default)]
pub struct Findings(BTreeMap<Rule, Finding>);

#[derive(Default)]
struct Finding {
    /// How often the rule was broken, and how at first.
    broken: u32,
    first: String,
    /// The largest share of a bound that was used, and how.
    nearest: (f64, String),
}

impl Findings {
    pub fn check(&mut self, rule: Rule, at: Micros, holds: bool, describe: impl FnOnce() -> String) {
        let finding = self.0.entry(rule).or_default();
        if !holds && finding.broken == 0 {
            finding.first = format!("{} s: {}", at.ms() / 1e3, describe());
        }
        finding.broken += u32::from(!holds);
    }

    /// Checks that a `value` is at `most` its bound, and remembers how near it came.
    pub fn bound(&mut self, rule: Rule, at: Micros, value: f64, most: f64, describe: impl Fn() -> String) {
        self.check(rule, at, value <= most, &describe);
        let nearest = &mut self.0.entry(rule).or_default().nearest;
        if value / most > nearest.0 {
            *nearest = (value / most, format!("{} s: {}", at.ms() / 1e3, describe()));
        }
    }

    pub fn report(&self, seed: u64, gate: &mut Gate) {
        for (rule, finding) in &self.0 {
            gate.record(seed, rule, rule.holds(), finding.broken == 0);
        }
    }

    pub fn violations(&self) -> impl Iterator<Item = String> {
        let broken = self.0.iter().filter(|(_, finding)| finding.broken > 0);
        broken.map(|(rule, Finding { broken, first, .. })| format!("{rule:?} broken {broken} times, first at {first}"))
    }

    /// The bounds that held, but not by much. Many near misses suggest that other seeds will break the bound.
    pub fn near_misses(&self) -> impl Iterator<Item = String> {
        let near = (self.0.iter()).filter(|(_, finding)| finding.broken == 0 && finding.nearest.0 > NEAR);
        near.map(|(rule, Finding { nearest, .. })| {
            format!("{rule:?} uses {:.0} % of its bound at {}", 100.0 * nearest.0, nearest.1)
        })
    }
}
