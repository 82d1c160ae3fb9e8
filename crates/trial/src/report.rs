//! The figures of a trial.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::design::Design;
use crate::estimate::{Estimate, Interval};
use crate::floor::Stop;
use crate::schedule::{Schedule, Side};
use crate::standby::StandbyResult;
use crate::standby::reference::StandbyReference;
use crate::tally::{Count, Slice, Summary, Tally};
use crate::trial::{Pair, Trial};
use crate::verdict::{self, Obstacle, PAIRS_MIN, Verdict};
use crate::veto::{self, Veto};

/// The hours of a month: a twelfth of a year.
pub const MONTH_HOURS: f64 = 730.0;
/// A pair counts although one request in this many is open and in time. Else one endless response would hide its pair.
const PENDING_ONE_IN: u64 = 50;
/// A pair is dropped if more than one request in this many ran on the wrong side.
const OFF_SCHEDULE_ONE_IN: u64 = 20;
/// A pair is dropped if one slice had less than this share of the other's engines. Smaller changes hit both sides alike, because the
/// order is random.
const ENGINES_SHARE_MIN: f64 = 0.9;
/// A cause that has dropped [`PAIRS_MIN`] pairs in a row, for at least this time, is unlikely to end by itself.
const LASTING_MS: u64 = 60_000;
/// Long prompts are at least one in this many.
const LONG_ONE_IN: u64 = 20;

/// Whether and how a trial has ended.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state", content = "cause")]
pub enum TrialState {
    /// The trial hasn't ended.
    Running,
    /// All slices have run.
    Complete,
    /// Cairn's side fell below the floor.
    Stopped(Stop),
    /// Something else ended it early. The text completes "The trial was interrupted: …".
    Interrupted(String),
}

/// The result of a trial. All shares are from 0 to 1, and all figures but `pairs` come from the pairs that count.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The result, which includes that of the standby run.
    pub verdict: Verdict,
    /// Why the verdict is undecided.
    pub obstacle: Option<Obstacle>,
    /// How much longer a trial would have to be for a verdict, if the figures stay as they are.
    pub longer_ms: Option<u64>,
    /// Whether and how the trial has ended.
    pub ending: TrialState,
    /// The time that its slices have run.
    pub elapsed_ms: u64,
    /// Cairn's SLO attainment minus the rival's.
    pub difference: Option<Interval>,
    /// The loss that still counts as "as good".
    pub margin: f64,
    /// The evidence that rules out a verdict for Cairn.
    pub vetoes: Vec<Veto>,
    /// Set if a standby run may follow the trial.
    pub standby_reference: Option<StandbyReference>,
    /// The standby run that has followed the trial.
    pub standby: Option<StandbyResult>,
    /// The saving that the standby run has confirmed.
    pub saving: Option<Saving>,
    /// Set if the difference changes in the course of a slice.
    pub carry_over: Option<CarryOver>,
    /// All requests.
    pub all: Sides<Summary>,
    /// The requests with the longest prompts, unless all are of similar length.
    pub long_prompts: Option<Group>,
    /// The requests of each priority class, if there are several.
    pub classes: Vec<Group>,
    /// The pairs that count and have requests of both sides.
    pub pairs_counted: usize,
    /// The pairs that are over, but wait for their requests to end.
    pub pairs_pending: usize,
    /// The pairs that were dropped.
    pub excluded: Vec<Exclusion>,
    /// All pairs that have begun.
    pub pairs: Vec<PairResult>,
    /// What the program that ran the trial has noted.
    pub notes: Vec<String>,
    /// The settings, with the median number of engines.
    pub design: Design,
    /// The schedule.
    pub schedule: Schedule,
}

/// A value for each side.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Sides<T> {
    /// Cairn's.
    pub cairn: T,
    /// The rival's.
    pub rival: T,
}

impl<T> Sides<T> {
    fn from_fn(of: impl Fn(usize) -> T) -> Self {
        Self {
            cairn: of(0),
            rival: of(1),
        }
    }
}

/// A part of the requests.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Group {
    /// The priority class, or the length of the prompts.
    pub name: String,
    /// What each side did with them.
    #[serde(flatten)]
    pub sides: Sides<Summary>,
    /// Cairn's SLO attainment minus the rival's.
    pub difference: Option<Interval>,
}

/// The difference in the two halves of the time that counts in each slice.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct CarryOver {
    /// Soon after a switch.
    pub early: Interval,
    /// Later.
    pub late: Interval,
}

/// What the spare engines cost.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Saving {
    /// The spare engines.
    pub engines: u32,
    /// The saved GPUs, if the GPUs per engine are known.
    pub gpus: Option<f64>,
    /// The saved money per month. If the GPUs are unknown, each engine counts as one GPU.
    pub monthly: Option<f64>,
}

/// Pairs that don't count.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Exclusion {
    /// The numbers of the pairs, from 1.
    pub pairs: Vec<usize>,
    /// Why.
    pub reason: String,
}

/// One pair of slices, without their warm-ups.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct PairResult {
    /// The number of the pair, from 1.
    pub number: usize,
    /// The side that went first.
    pub first: Side,
    /// Whether it is in the result.
    pub counts: bool,
    /// What each side did.
    #[serde(flatten)]
    pub sides: Sides<Summary>,
}

impl PairResult {
    /// Cairn's count, then the rival's.
    pub(crate) fn side_counts(&self) -> [Count; 2] {
        [&self.sides.cairn, &self.sides.rival].map(|side| Count {
            requests: side.requests,
            met: side.met,
        })
    }
}

impl Pair {
    fn sum(&self, of: impl Fn(&Slice) -> u64) -> u64 {
        self.slices.iter().map(of).sum()
    }

    fn requests(&self) -> u64 {
        self.sum(|slice| slice.count().requests)
    }

    fn exclusion(&self) -> Option<&str> {
        let is_mixed = self.sum(|slice| slice.off_schedule) * OFF_SCHEDULE_ONE_IN > self.requests();
        let engines = self.slices[0].engines().zip(self.slices[1].engines());
        let is_uneven = engines.is_some_and(|(a, b)| a.min(b) < ENGINES_SHARE_MIN * a.max(b));
        (self.excluded.as_deref())
            .or(is_mixed.then_some("routers didn't follow the schedule"))
            .or(is_uneven.then_some("the pool had more engines in one slice than in the other"))
    }
}

impl Report {
    pub(crate) fn new(trial: &Trial, now_ms: u64, ending: &TrialState) -> Self {
        let schedule = trial.schedule;
        let elapsed_ms = now_ms.min(schedule.duration_ms());
        let (mut counted, mut pairs, mut pairs_pending) = (Vec::new(), Vec::new(), 0);
        let mut excluded: Vec<Exclusion> = Vec::new();
        for (at, pair) in trial.pairs.iter().enumerate() {
            let start_ms = at as u64 * schedule.pair_ms();
            let Some((_, first)) = schedule.slice_at(start_ms).filter(|_| start_ms < elapsed_ms) else {
                break;
            };
            let (is_over, before) = (start_ms + schedule.pair_ms() <= elapsed_ms, counted.len());
            match pair.exclusion() {
                Some(reason) => exclude(&mut excluded, at + 1, reason),
                None if !is_over => {}
                None if pair.sum(|slice| slice.pending) * PENDING_ONE_IN > pair.requests() => pairs_pending += 1,
                None => counted.push(pair),
            }
            pairs.push(PairResult {
                number: at + 1,
                first,
                counts: counted.len() > before,
                sides: Sides::from_fn(|side| Tally::summary(pair.slices[side].by_length.values())),
            });
        }
        let (all, estimate) = select(&counted, |slice| slice.by_length.values().collect());
        let has_both = |pair: &&&Pair| pair.slices.iter().all(|slice| slice.count().requests > 0);
        let mut report = Self {
            verdict: Verdict::Undecided,
            obstacle: None,
            longer_ms: None,
            ending: ending.clone(),
            elapsed_ms,
            difference: estimate.map(|estimate| estimate.interval()),
            margin: trial.design.margin(),
            vetoes: Vec::new(),
            standby_reference: None,
            standby: None,
            saving: None,
            carry_over: carry_over(&counted),
            all,
            long_prompts: long_prompts(&counted),
            classes: classes(&counted),
            pairs_counted: counted.iter().filter(has_both).count(),
            pairs_pending,
            excluded,
            pairs,
            notes: trial.notes.clone(),
            design: trial.design_during(counted.iter().copied()),
            schedule,
        };
        match verdict::decide(&report) {
            Ok(verdict) => report.verdict = verdict,
            Err(obstacle) => report.obstacle = Some(obstacle),
        }
        // A longer trial would narrow a wide interval, but not lift a veto.
        if report.verdict.is_for_cairn() || report.obstacle == Some(Obstacle::WideInterval) {
            report.vetoes = veto::find(&report, &trial.log);
        }
        if let Some(veto) = report.vetoes.first() {
            (report.verdict, report.obstacle) = (Verdict::Undecided, Some(veto.obstacle));
        }
        report.longer_ms = report.longer_ms(estimate);
        if verdict::allows_standby(&report) {
            report.standby_reference = StandbyReference::new(&report, &trial.log);
        }
        report
    }

    /// The state of the standby run, or else that of the trial.
    #[must_use]
    pub fn last_state(&self) -> &TrialState {
        self.standby.as_ref().map_or(&self.ending, |standby| &standby.ending)
    }

    /// Says why a running trial won't reach a verdict, as the text of [`TrialState::Interrupted`].
    #[must_use]
    pub fn dead_end(&self) -> Option<String> {
        if let Some(standby) = &self.standby {
            return standby.dead_end();
        }
        let (planned, pair_ms) = (self.schedule.pairs(), self.schedule.pair_ms());
        let over = self.pairs.get(..(self.elapsed_ms / pair_ms) as usize)?;
        let dropped = |pair: &PairResult| {
            self.excluded
                .iter()
                .find(|exclusion| exclusion.pairs.contains(&pair.number))
        };
        let is_lost = |pair: &&PairResult| {
            dropped(pair).is_some() || pair.sides.cairn.requests.min(pair.sides.rival.requests) == 0
        };
        let lost = over.iter().filter(is_lost).count();
        // Traffic that has paused may return, unlike traffic that never came.
        let in_a_row = over
            .iter()
            .rev()
            .take_while(|pair| lost == over.len() || dropped(pair).is_some())
            .count();
        let is_lasting = in_a_row >= PAIRS_MIN && in_a_row as u64 * pair_ms >= LASTING_MS;
        // A trial that has enough pairs gets its verdict at the end, and one that was planned without them needs none.
        let needs_pairs = planned >= PAIRS_MIN && over.len() < planned && over.len() - lost < PAIRS_MIN;
        let reason =
            dropped(over.iter().rfind(is_lost)?).map_or("a side had no requests", |exclusion| &exclusion.reason);
        (needs_pairs && (is_lasting || planned - lost < PAIRS_MIN))
            .then(|| format!("too few pairs count for a verdict, because {reason}"))
    }

    /// The time after the warm-up of a side's slice, in each pair that counts.
    pub(crate) fn counted_times(&self, side: Side) -> impl Iterator<Item = Range<u64>> {
        self.pairs.iter().filter(|pair| pair.counts).map(move |pair| {
            let end_ms = (2 * pair.number as u64 - u64::from(pair.first == side)) * self.schedule.slice_ms();
            end_ms - self.schedule.counted_ms()..end_ms
        })
    }

    /// The upper end of the 95 % interval of the rival's SLO attainment.
    pub(crate) fn rival_at_best(&self) -> Option<f64> {
        let counted = self.pairs.iter().filter(|pair| pair.counts);
        let counts = Vec::from_iter(counted.map(|pair| [pair.side_counts()[1]]));
        Some(Estimate::contrast(&counts, [1.0])?.interval().high)
    }

    fn longer_ms(&self, estimate: Option<Estimate>) -> Option<u64> {
        let is_short = matches!(self.obstacle?, Obstacle::FewPairs | Obstacle::WideInterval);
        if !is_short || self.pairs_counted == 0 {
            return None;
        }
        // The interval must clear either the margin or zero.
        let needed = match estimate {
            Some(estimate) => estimate.pairs_to_resolve((estimate.value + self.margin).max(-estimate.value))?,
            None => PAIRS_MIN,
        };
        let more = needed.max(PAIRS_MIN).saturating_sub(self.pairs_counted).max(1);
        Some((more as u64).saturating_mul(self.schedule.pair_ms()))
    }
}

fn exclude(excluded: &mut Vec<Exclusion>, number: usize, reason: &str) {
    match excluded.iter_mut().find(|exclusion| exclusion.reason == reason) {
        Some(exclusion) => exclusion.pairs.push(number),
        None => excluded.push(Exclusion {
            pairs: vec![number],
            reason: reason.into(),
        }),
    }
}

/// Compares the sides on the tallies that `of` takes from each slice.
fn select(pairs: &[&Pair], of: impl Fn(&Slice) -> Vec<&Tally>) -> (Sides<Summary>, Option<Estimate>) {
    let count = |slice: &Slice| of(slice).iter().map(|tally| tally.count).sum();
    let counts: Vec<[Count; 2]> = pairs.iter().map(|pair| pair.slices.each_ref().map(count)).collect();
    let sides = Sides::from_fn(|side| Tally::summary(pairs.iter().flat_map(|pair| of(&pair.slices[side]))));
    (sides, Estimate::difference(&counts))
}

fn group(name: String, (sides, estimate): (Sides<Summary>, Option<Estimate>)) -> Group {
    Group {
        name,
        sides,
        difference: estimate.map(|estimate| estimate.interval()),
    }
}

fn long_prompts(pairs: &[&Pair]) -> Option<Group> {
    let tallies = || {
        pairs
            .iter()
            .flat_map(|pair| &pair.slices)
            .flat_map(|slice| &slice.by_length)
    };
    let from = |least: u64| -> u64 {
        let long = tallies().filter(|(length, _)| **length >= least);
        long.map(|(_, tally)| tally.count.requests).sum()
    };
    let (lengths, all): (BTreeSet<u64>, _) = (tallies().map(|(length, _)| *length).collect(), from(0));
    let mut longest_first = lengths.iter().copied().rev().filter(|least| from(*least) < all);
    let longest = longest_first.clone().next()?;
    let least = longest_first.find(|least| from(*least) * LONG_ONE_IN >= all);
    let least = least.unwrap_or(longest);
    let name = format!("prompts from {} tokens", cairn_page::grouped(least));
    let long = select(pairs, |slice| {
        slice.by_length.range(least..).map(|(_, tally)| tally).collect()
    });
    Some(group(name, long))
}

fn classes(pairs: &[&Pair]) -> Vec<Group> {
    let slices = pairs.iter().flat_map(|pair| &pair.slices);
    let names: BTreeSet<&String> = slices.flat_map(|slice| slice.by_class.keys()).collect();
    let of_class = |name: &String| select(pairs, |slice| slice.by_class.get(name).into_iter().collect());
    let several = names.iter().filter(|_| names.len() > 1);
    several.map(|name| group((*name).clone(), of_class(name))).collect()
}

/// What a side inherits fades during its slice. So carry-over shows as a difference that changes between the halves.
fn carry_over(pairs: &[&Pair]) -> Option<CarryOver> {
    let half = |half: usize| -> Vec<[Count; 2]> {
        let counts = |pair: &&Pair| pair.slices.each_ref().map(|slice| slice.halves[half]);
        pairs.iter().map(counts).collect()
    };
    let (early, late) = (half(0), half(1));
    let both: Vec<[Count; 4]> = (early.iter().zip(&late))
        .map(|(early, late)| [late[0], late[1], early[0], early[1]])
        .collect();
    Estimate::contrast(&both, [1.0, -1.0, -1.0, 1.0]).filter(Estimate::differs_from_zero)?;
    Some(CarryOver {
        early: Estimate::difference(&early)?.interval(),
        late: Estimate::difference(&late)?.interval(),
    })
}
