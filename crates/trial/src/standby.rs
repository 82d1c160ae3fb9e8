//! The standby run: after a trial, Cairn serves alone while the spare engines keep running. Only this step confirms a saving.
//!
//! A standby run is a [`Trial`] in which Cairn has all slices. The run repeats the report of the preceding trial, with a new verdict.

mod document;
pub(crate) mod reference;

use std::ops::Range;

use cairn_page::percent;
use serde::{Deserialize, Serialize};

use self::reference::StandbyReference;
use crate::activity::{Activity, ActivityLog};
use crate::design::Design;
use crate::peak::PeakLoad;
use crate::report::{MONTH_HOURS, Report, Saving, TrialState};
use crate::schedule::{InvalidSchedule, STANDBY_PAIR_MS, Schedule};
use crate::tally::{Summary, Tally};
use crate::trial::Trial;
use crate::verdict::{ATTAINMENT_MIN, Obstacle, Verdict};
use crate::words::{counted, span};

/// A week has every regular peak. The activity log of a longer run would be too coarse to stop it within a minute.
const DURATION_MS_MAX: u64 = 7 * 86_400_000;
/// The spare engines may have been in use for one part in this many of the time, as during restarts of routers.
const DROPPED_ONE_IN: u64 = 10;
/// The charts have at most this many points.
const PERIODS_MAX: usize = 100;

/// Why a standby run can't follow a report.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidStandby {
    /// The report has a standby run already.
    #[error("this is the report of a standby run; name that of the trial before it")]
    Repeated,
    /// The trial had no spare engines.
    #[error("the trial had no spare engines; repeat it with --spare")]
    NoSpare,
    /// The trial doesn't support the smaller fleet. The text is its conclusion.
    #[error("the trial must first show that Cairn meets the SLOs without the spare engines. Its result: {0}")]
    Unsupported(String),
    /// The run is too short or too long. The number is the trial's duration in ms.
    #[error("a standby run lasts at least as long as its trial; give a --duration from {} to 7 days", span(*.0))]
    Duration(u64),
    /// The duration has no schedule.
    #[error(transparent)]
    Schedule(#[from] InvalidSchedule),
}

/// The result of a standby run. Verdict and saving are in the [`Report`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StandbyResult {
    /// Whether and how the run has ended.
    pub ending: TrialState,
    /// The time that it has run.
    pub elapsed_ms: u64,
    /// The planned length of the run, in ms.
    pub duration_ms: u64,
    /// The time in which Cairn may not have served alone.
    pub dropped_ms: u64,
    /// The reasons for that time.
    pub dropped_reasons: Vec<String>,
    /// The engines on standby.
    pub spare: u32,
    /// The SLO attainment below which the run stops.
    pub floor: f64,
    /// All requests.
    pub all: Summary,
    /// The mean end-to-end time in the busiest hours, divided by that of Cairn's slices.
    pub slowdown: f64,
    /// The course of the run.
    pub periods: Vec<StandbyPeriod>,
    /// The verdict with its reason.
    pub conclusion: String,
    /// What the program that ran it has noted.
    pub notes: Vec<String>,
    /// The verdict of the slices alone.
    pub trial_verdict: Verdict,
    /// The conclusion of the slices alone.
    pub trial_conclusion: String,
}

/// A part of a standby run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StandbyPeriod {
    /// Start and end of the period.
    pub time_ms: Range<u64>,
    /// Whether Cairn served alone throughout.
    pub counts: bool,
    /// The SLO attainment.
    pub attainment: Option<f64>,
    /// The rate of arrivals.
    pub requests_per_s: f64,
    /// The mean wait for a first token.
    pub wait_ms: f64,
}

/// What a standby run has in addition to a trial.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct StandbyState {
    trial: Report,
    pub(crate) reference: StandbyReference,
    pub(crate) tally: Tally,
}

impl Trial {
    /// The standby run that follows a trial. Without a `floor`, the trial's worst window sets one.
    pub fn standby(trial: &Report, duration_ms: u64, floor: Option<f64>) -> Result<Self, InvalidStandby> {
        let reference = match &trial.standby_reference {
            _ if trial.standby.is_some() => return Err(InvalidStandby::Repeated),
            _ if trial.design.spare == 0 => return Err(InvalidStandby::NoSpare),
            None => return Err(InvalidStandby::Unsupported(trial.conclusion())),
            Some(reference) => reference.clone(),
        };
        let least_ms = trial.schedule.duration_ms().min(DURATION_MS_MAX);
        if !(least_ms..=DURATION_MS_MAX.max(trial.schedule.duration_ms())).contains(&duration_ms) {
            return Err(InvalidStandby::Duration(least_ms));
        }
        let design = Design {
            floor: floor.or(Some(reference.floor)),
            ..trial.design.clone()
        };
        let mut run = Self::new(design, Schedule::standby(duration_ms)?);
        run.standby = Some(Box::new(StandbyState {
            trial: trial.clone(),
            reference,
            tally: Tally::default(),
        }));
        Ok(run)
    }
}

impl StandbyResult {
    /// Says why the run can't confirm a saving any more, if too much of its time was dropped.
    pub(crate) fn dead_end(&self) -> Option<String> {
        (self.dropped_ms * DROPPED_ONE_IN > self.duration_ms).then(|| self.dropped_words())
    }

    fn dropped_words(&self) -> String {
        let (time, reasons) = (span(self.dropped_ms), self.dropped_reasons.join("; "));
        format!("Cairn may not have served alone for {time}, because {reasons}")
    }
}

impl StandbyState {
    pub(crate) fn report(&self, run: &Trial, now_ms: u64, ending: &TrialState) -> Report {
        let (duration_ms, pair_ms) = (run.schedule.duration_ms(), run.schedule.pair_ms());
        let elapsed_ms = now_ms.min(duration_ms);
        let over = &run.pairs[..(elapsed_ms / pair_ms) as usize];
        let mut dropped_reasons = Vec::from_iter(over.iter().filter_map(|pair| pair.excluded.clone()));
        let dropped_ms = dropped_reasons.len() as u64 * pair_ms;
        dropped_reasons.sort();
        dropped_reasons.dedup();
        let busiest = self.busiest(&run.log, elapsed_ms);
        // An engine that was only there for a while, or has left by now, is no saving.
        let [usual, last] = [over, &over[over.len().saturating_sub(1)..]].map(|pairs| run.design_during(pairs).spare);
        let mut result = StandbyResult {
            ending: ending.clone(),
            elapsed_ms,
            duration_ms,
            dropped_ms,
            dropped_reasons,
            spare: usual.min(last),
            floor: run.design.floor.unwrap_or(self.reference.floor),
            all: Tally::summary([&self.tally].into_iter()),
            slowdown: busiest.response_ms() / self.reference.cairn.response_ms().max(1.0),
            periods: periods(run, elapsed_ms),
            conclusion: String::new(),
            notes: run.notes.clone(),
            trial_verdict: self.trial.verdict,
            trial_conclusion: self.trial.conclusion(),
        };
        let objection = self.objection(run, &result, &busiest);
        let saving = (objection.is_none() && result.spare > 0).then(|| saving(&run.design, result.spare));
        let verdict = Some(self.trial.verdict).filter(|verdict| verdict.is_for_cairn());
        let (verdict, conclusion) = match (objection, result.spare) {
            (Some((verdict, reason)), _) => (verdict, format!("Keep the engines. {reason}")),
            (None, spare) => {
                let advice = match spare {
                    0 => "No spare engine is left".into(),
                    _ if run.design.simulated => format!(
                        "A live run would now advise removing {}",
                        counted(spare.into(), "engine")
                    ),
                    _ => format!("You can remove {}", counted(spare.into(), "engine")),
                };
                let words = format!("Cairn has carried the trial's load alone. {advice}.");
                (Ok(verdict.unwrap_or(Verdict::AsGood)), words)
            }
        };
        result.conclusion = conclusion;
        Report {
            verdict: verdict.unwrap_or(Verdict::Undecided),
            obstacle: verdict.err(),
            saving,
            standby: Some(result),
            ..self.trial.clone()
        }
    }

    /// The stretch of the trial's length that had the most requests in flight.
    fn busiest(&self, log: &ActivityLog, elapsed_ms: u64) -> Activity {
        let stretches = log.windows(0..elapsed_ms, self.reference.mean.window_ms);
        let busiest = stretches.max_by(|a, b| a.in_flight().total_cmp(&b.in_flight()));
        busiest.unwrap_or_default()
    }

    /// The verdict or the obstacle with its reason, unless the run confirms the smaller fleet.
    fn objection(
        &self,
        run: &Trial,
        result: &StandbyResult,
        busiest: &Activity,
    ) -> Option<(Result<Verdict, Obstacle>, String)> {
        let elapsed = span(result.elapsed_ms);
        match &result.ending {
            TrialState::Stopped(stop) => {
                let words = format!("The spare engines returned after {elapsed}. {stop}");
                return Some((Ok(Verdict::Stopped), words));
            }
            TrialState::Interrupted(cause) => {
                let words = format!("The standby run was interrupted after {elapsed}: {cause}.");
                return Some((Err(Obstacle::Unfinished), words));
            }
            TrialState::Complete if result.elapsed_ms == result.duration_ms => {}
            TrialState::Running | TrialState::Complete => {
                let words = format!("The verdict comes after {}.", span(result.duration_ms));
                return Some((Err(Obstacle::Unfinished), words));
            }
        }
        if let Some(words) = result.dead_end() {
            return Some((Err(Obstacle::NotAlone), words + "."));
        }
        let alone = run.log.without(pair_times(run, true));
        // Neither a quiet night nor the spare engines must make up for the busy hours.
        let busiest_alone = self.busiest(&alone, result.elapsed_ms);
        let shares = [
            busiest.count.share(),
            busiest_alone.count.share(),
            result.all.attainment,
        ];
        let share = shares.into_iter().flatten().reduce(f64::min);
        if let Some(objection) = share.and_then(|share| self.shortfall(share)) {
            return Some(objection);
        }
        let words = self.unseen_load(run, &alone).or_else(|| dropped_peak(run, &alone))?;
        Some((Err(Obstacle::UnseenLoad), words))
    }

    /// Compares Cairn's SLO attainment with the rival's. Unless the slices have shown that Cairn is as good, the rival gets the benefit
    /// of the doubt.
    fn shortfall(&self, share: f64) -> Option<(Result<Verdict, Obstacle>, String)> {
        let trial = &self.trial;
        let is_decided = matches!(trial.obstacle, None | Some(Obstacle::UnseenLoad));
        let measured = self.reference.attainment;
        let rival = if is_decided {
            measured
        } else {
            trial.rival_at_best().unwrap_or(1.0)
        };
        let least = |rival: f64| ATTAINMENT_MIN.max(rival - trial.margin);
        if share >= least(rival) {
            return None;
        }
        let time = span(self.reference.mean.window_ms);
        let words = format!(
            "For {time} or more, Cairn's SLO attainment was {}. It needs {} to be as good.",
            percent(share),
            percent(least(rival))
        );
        if share < least(measured) {
            return Some((Ok(Verdict::Worse), words));
        }
        let remedy = "That allows for the error of the rival's result, which a longer trial would reduce.";
        Some((Err(Obstacle::WideInterval), format!("{words} {remedy}")))
    }

    /// Finds a load of the trial that the run didn't reach.
    fn unseen_load(&self, run: &Trial, alone: &ActivityLog) -> Option<String> {
        let reference = &self.reference;
        let loads = [(reference.mean, &run.log), (reference.peak, alone)];
        let words = loads.into_iter().find_map(|(load, log)| {
            let own = highest_load(run, log, load.window_ms);
            load.unmatched_by("The trial", &own, reference.dispersion)
        })?;
        Some(words + " Either these weren't the busiest hours, or Cairn's throughput is lower.")
    }
}

/// Finds a load that the run only had while the spare engines may have helped. It can be a short burst, or last for hours.
fn dropped_peak(run: &Trial, alone: &ActivityLog) -> Option<String> {
    let dropped = run.log.without(pair_times(run, false));
    let dropped_ms = pair_times(run, true).count() as u64 * run.schedule.pair_ms();
    let shortest_ms = STANDBY_PAIR_MS.min(run.schedule.pair_ms());
    let lengths = std::iter::successors(Some(shortest_ms), |ms| Some(2 * ms));
    let words = lengths.take_while(|ms| *ms <= dropped_ms).find_map(|ms| {
        let own = highest_load(run, alone, ms);
        highest_load(run, &dropped, ms).unmatched_by("The time that doesn't count", &own, run.log.dispersion())
    })?;
    Some(words + " Repeat the run, so that Cairn serves alone at the peak.")
}

fn highest_load(run: &Trial, log: &ActivityLog, window_ms: u64) -> PeakLoad {
    PeakLoad::of(window_ms, log.windows(0..run.schedule.duration_ms(), window_ms))
}

/// The times of the pairs that were dropped, or of the others.
fn pair_times(run: &Trial, is_dropped: bool) -> impl Iterator<Item = Range<u64>> {
    let pair_ms = run.schedule.pair_ms();
    let pairs = (0..).zip(&run.pairs);
    let chosen = pairs.filter(move |(_, pair)| pair.excluded.is_some() == is_dropped);
    chosen.map(move |(number, _)| number * pair_ms..(number + 1) * pair_ms)
}

fn periods(run: &Trial, elapsed_ms: u64) -> Vec<StandbyPeriod> {
    let begun = &run.pairs[..elapsed_ms.div_ceil(run.schedule.pair_ms()) as usize];
    let size = begun.len().div_ceil(PERIODS_MAX).max(1);
    let length_ms = size as u64 * run.schedule.pair_ms();
    let periods = (0..).zip(begun.chunks(size)).filter_map(|(number, pairs)| {
        let time_ms = number * length_ms..elapsed_ms.min((number + 1) * length_ms);
        let activity = run.log.sum(time_ms.clone());
        (activity.length_ms > 0).then(|| StandbyPeriod {
            time_ms,
            counts: pairs.iter().all(|pair| pair.excluded.is_none()),
            attainment: activity.count.share(),
            requests_per_s: activity.per_s(activity.count.requests),
            wait_ms: activity.wait_ms(),
        })
    });
    periods.collect()
}

fn saving(design: &Design, engines: u32) -> Saving {
    let gpus = f64::from(engines) * design.gpus_per_engine.unwrap_or(1.0);
    Saving {
        engines,
        gpus: design.gpus_per_engine.map(|_| gpus),
        monthly: design.gpu_hour_price.map(|price| (price * MONTH_HOURS * gpus).round()),
    }
}
