//! Turns an interval into a verdict.

use cairn_numbers::median;
use serde::{Deserialize, Serialize};

use crate::estimate::Interval;
use crate::report::{Report, TrialState};

/// A verdict needs this many pairs in which both sides had requests.
pub const PAIRS_MIN: usize = 4;
/// Below this SLO attainment, a fleet is overloaded or its SLOs are out of reach. Being as good as that proves nothing.
pub(crate) const ATTAINMENT_MIN: f64 = 0.5;

/// The result of a trial.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Cairn's SLO attainment is higher.
    Better,
    /// Cairn's SLO attainment is lower by less than the margin, if at all (non-inferiority).
    AsGood,
    /// Cairn's SLO attainment is lower, and perhaps by more than the margin.
    Worse,
    /// The trial doesn't tell. [`Report::obstacle`] says why.
    Undecided,
    /// Cairn's side fell below the floor.
    Stopped,
}

/// Why a trial is undecided.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// The trial hasn't run to its end. Whoever ends a trial when it looks good finds gains that don't exist.
    Unfinished,
    /// Too few pairs count.
    FewPairs,
    /// The interval is too wide.
    WideInterval,
    /// The result for Cairn may come from what it inherited.
    CarryOver,
    /// Cairn missed the SLOs for most requests, like the rival.
    MostRequestsMiss,
    /// No SLO applied to most requests.
    NoSlo,
    /// Cairn served fewer requests, because clients waited longer for its responses.
    LessWork,
    /// A backlog grew during Cairn's slices.
    GrowingWaits,
    /// Cairn was behind in pairs that don't count.
    BadDroppedPairs,
    /// Cairn wasn't measured at the highest load of the trial, or of the standby run.
    UnseenLoad,
    /// The spare engines may have served requests during much of a standby run.
    NotAlone,
}

impl Verdict {
    /// Whether Cairn was at least as good as the rival.
    #[must_use]
    pub fn is_for_cairn(self) -> bool {
        matches!(self, Self::Better | Self::AsGood)
    }

    pub(crate) fn of(interval: Interval, margin: f64) -> Self {
        match interval {
            Interval { low, .. } if low > 0.0 => Self::Better,
            Interval { low, .. } if low > -margin => Self::AsGood,
            Interval { high, .. } if high < 0.0 => Self::Worse,
            _ => Self::Undecided,
        }
    }
}

/// Reads the figures of a report whose verdict is still open.
pub(crate) fn decide(report: &Report) -> Result<Verdict, Obstacle> {
    let interval = report.difference.filter(|_| report.pairs_counted >= PAIRS_MIN);
    let verdict = interval.map(|interval| Verdict::of(interval, report.margin));
    let verdict = match (&report.ending, verdict) {
        (TrialState::Stopped(_), _) => return Ok(Verdict::Stopped),
        (TrialState::Complete | TrialState::Interrupted(_), Some(Verdict::Worse)) => return Ok(Verdict::Worse),
        (TrialState::Running | TrialState::Interrupted(_), _) => return Err(Obstacle::Unfinished),
        (TrialState::Complete, _) if report.elapsed_ms < report.schedule.duration_ms() => {
            return Err(Obstacle::Unfinished);
        }
        (TrialState::Complete, verdict) => verdict.ok_or(Obstacle::FewPairs)?,
    };
    let cairn = &report.all.cairn;
    // If Cairn's lead shrinks during the slices, their later halves are nearer to the truth.
    let late = (report.carry_over.as_ref())
        .filter(|carry_over| carry_over.late.value < carry_over.early.value)
        .map(|carry_over| Verdict::of(carry_over.late, report.margin));
    let verdict = match late {
        Some(Verdict::AsGood) if verdict == Verdict::Better => Verdict::AsGood,
        Some(late) if verdict.is_for_cairn() && !late.is_for_cairn() => return Err(Obstacle::CarryOver),
        _ => verdict,
    };
    match verdict {
        Verdict::Better | Verdict::Worse | Verdict::Stopped => Ok(verdict),
        _ if 2 * cairn.unchecked > cairn.requests => Err(Obstacle::NoSlo),
        _ if most_requests_miss(report) => Err(Obstacle::MostRequestsMiss),
        Verdict::Undecided => Err(Obstacle::WideInterval),
        Verdict::AsGood => Ok(verdict),
    }
}

/// Whether a standby run may follow. It measures Cairn for longer, at the peak, and without the rival's backlog and caches. So it can
/// settle what a switch or chance has left open, but not a sign of harm.
pub(crate) fn allows_standby(report: &Report) -> bool {
    let Some(difference) = report.difference else {
        return false;
    };
    let can_settle = |obstacle| match obstacle {
        Obstacle::UnseenLoad => true,
        Obstacle::WideInterval => typical_difference(report).is_some_and(|lead| lead > -report.margin),
        // Against a rival that is clearly worse, the backlog may be the rival's.
        Obstacle::GrowingWaits => difference.low > 0.0,
        Obstacle::Unfinished
        | Obstacle::FewPairs
        | Obstacle::CarryOver
        | Obstacle::MostRequestsMiss
        | Obstacle::NoSlo
        | Obstacle::LessWork
        | Obstacle::BadDroppedPairs
        | Obstacle::NotAlone => false,
    };
    let is_promising = report.verdict.is_for_cairn() || report.obstacle.is_some_and(can_settle);
    let has_harm = report.vetoes.iter().any(|veto| !can_settle(veto.obstacle));
    is_promising && !has_harm && report.design.spare > 0 && !most_requests_miss(report)
}

/// The median of the pairs' differences. One bad slice, as after a switch that empties the caches, doesn't move it.
fn typical_difference(report: &Report) -> Option<f64> {
    let counted = report.pairs.iter().filter(|pair| pair.counts);
    median(counted.filter_map(|pair| Some(pair.sides.cairn.attainment? - pair.sides.rival.attainment?)))
}

fn most_requests_miss(report: &Report) -> bool {
    (report.all.cairn.attainment).is_some_and(|share| share < ATTAINMENT_MIN)
}
