//! The state of a trial, whose size doesn't grow with the number of requests.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::activity::ActivityLog;
use crate::design::Design;
use crate::floor::{Stop, Watch};
use crate::histogram::Histogram;
use crate::pace::{Decoding, Pace};
use crate::report::{Report, TrialState};
use crate::request::{Judgement, Outcome, OutputLengths, Request};
use crate::schedule::{Schedule, Side};
use crate::standby::StandbyState;
use crate::standby::reference::StandbyReference;
use crate::tally::{Count, Slice};

/// Further priority classes share one row.
const CLASSES_MAX: usize = 16;
const OTHER_CLASSES: &str = "(others)";
const NO_CLASS: &str = "(none)";
const NOTES_MAX: usize = 32;
/// The output that an open request is given time for, until any response has ended.
const LONG_OUTPUT_TOKENS: u64 = 500;

/// A running or finished trial.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Trial {
    pub(crate) design: Design,
    pub(crate) schedule: Schedule,
    pub(crate) pairs: Vec<Pair>,
    pub(crate) notes: Vec<String>,
    pub(crate) log: ActivityLog,
    /// `None` unless this is a standby run.
    pub(crate) standby: Option<Box<StandbyState>>,
    classes: BTreeSet<String>,
    outputs: Histogram,
    pace: Pace,
    watch: Watch,
}

/// One slice of each side.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pair {
    /// Cairn's, then the rival's.
    pub(crate) slices: [Slice; 2],
    pub(crate) excluded: Option<String>,
}

impl Trial {
    /// A trial without requests.
    #[must_use]
    pub fn new(design: Design, schedule: Schedule) -> Self {
        Self {
            design,
            schedule,
            pairs: vec![Pair::default(); schedule.pairs()],
            notes: Vec::new(),
            log: ActivityLog::new(&schedule),
            standby: None,
            classes: BTreeSet::new(),
            outputs: Histogram::default(),
            pace: Pace::default(),
            watch: Watch::default(),
        }
    }

    /// The settings.
    #[must_use]
    pub fn design(&self) -> &Design {
        &self.design
    }

    /// The schedule.
    #[must_use]
    pub fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    /// Counts a request that has ended, once. The order doesn't matter. A request that arrived after the last slice is ignored.
    pub fn observe(&mut self, request: Request) {
        let judgement = self.learn(&request);
        self.watch.add(&self.schedule, &request, judgement);
        self.count(&request, judgement);
    }

    /// Learns from a request that ended shortly before the trial; its arrival and side are ignored. The result leaves the request out.
    ///
    /// Such requests stand in for the rival's while the floor has none, so pass those that were watched to choose the slices.
    pub fn observe_before(&mut self, request: &Request) {
        let judgement = self.learn(request);
        self.watch.add_rival(0, 0, request, judgement);
    }

    /// Notes how many of the pool's engines take requests, spare ones included. Call it about once a second.
    pub fn observe_engines(&mut self, now_ms: u64, engines: u32) {
        if let Some((number, side)) = self.schedule.slice_at(now_ms) {
            let [samples, sum] = &mut self.pairs[number / 2].slices[usize::from(side == Side::Rival)].engine_samples;
            *samples += 1;
            *sum += u64::from(engines);
        }
    }

    /// Notes the engines' counters, which show the pace of open requests without a stream. Call it about once a second.
    pub fn observe_decoding(&mut self, now_ms: u64, decoding: Option<Decoding>) {
        self.pace.add(now_ms, decoding);
    }

    /// The design with the median size that the fleet had in these pairs. Cairn's number of engines stays, if they exist.
    pub(crate) fn design_during<'a>(&self, pairs: impl IntoIterator<Item = &'a Pair>) -> Design {
        let sizes = pairs
            .into_iter()
            .flat_map(|pair| &pair.slices)
            .filter_map(Slice::engines);
        let engines = cairn_numbers::median(sizes).map_or(self.design.engines, |engines| engines.round() as u32);
        Design {
            engines,
            spare: engines.saturating_sub(self.design.cairn_engines()),
            ..self.design.clone()
        }
    }

    /// Drops the pairs that overlap this time, both ends included. The report names them with their first reason.
    pub fn exclude(&mut self, from_ms: u64, to_ms: u64, reason: &str) {
        let overlapping = from_ms / self.schedule.pair_ms()..=to_ms / self.schedule.pair_ms();
        for (_, pair) in (0..).zip(&mut self.pairs).filter(|(at, _)| overlapping.contains(at)) {
            pair.excluded.get_or_insert_with(|| reason.into());
        }
    }

    /// Adds a sentence to the report, unless it is there already.
    pub fn note(&mut self, text: &str) {
        if self.notes.len() <= NOTES_MAX && !self.notes.iter().any(|note| note == text) {
            let is_full = self.notes.len() == NOTES_MAX;
            self.notes
                .push(if is_full { "Further notes are left out." } else { text }.into());
        }
    }

    /// Says whether the trial must stop, because Cairn's side harms the traffic. `open` are all requests that haven't ended.
    #[must_use]
    pub fn check_floor(&self, now_ms: u64, open: &[Request]) -> Option<Stop> {
        let mut watch = self.watch.clone();
        for (request, judgement) in self.judged(open) {
            watch.add(&self.schedule, request, judgement);
        }
        (watch.check(&self.schedule, self.design.floor, now_ms)).or_else(|| self.check_overload(now_ms, open))
    }

    /// In a standby run, no slice of the rival ends a backlog. So waits and throughput can stop it too.
    fn check_overload(&self, now_ms: u64, open: &[Request]) -> Option<Stop> {
        let standby = self
            .standby
            .as_ref()
            .filter(|_| now_ms <= self.schedule.duration_ms())?;
        let mut recent = self.log.excerpt(StandbyReference::watched_time(now_ms));
        for (request, judgement) in self.judged(open) {
            recent.add(request, judgement);
        }
        let (cause, window) = standby.reference.find_overload(&recent, now_ms)?;
        Some(Stop {
            cause,
            at_ms: now_ms,
            floor: self.design.floor?,
            attainment: window.count.share().unwrap_or(0.0),
            requests: window.count.requests,
            window_ms: window.length_ms,
        })
    }

    /// The result so far. `open` are all requests that haven't ended. A pair counts when it is over and its requests can be judged.
    #[must_use]
    pub fn report(&self, now_ms: u64, ending: &TrialState, open: &[Request]) -> Report {
        let mut trial = self.clone();
        for (request, judgement) in self.judged(open) {
            trial.count(request, judgement);
        }
        match &trial.standby {
            Some(standby) => standby.report(&trial, now_ms, ending),
            None => Report::new(&trial, now_ms, ending),
        }
    }

    fn judged<'a>(&self, open: &'a [Request]) -> impl Iterator<Item = (&'a Request, Judgement)> {
        let quantile = |share| self.outputs.quantile(share).map(|tokens| tokens.ceil() as u64);
        let lengths = OutputLengths {
            typical: quantile(0.5).unwrap_or(0),
            long: quantile(0.99).unwrap_or(LONG_OUTPUT_TOKENS),
        };
        open.iter().map(move |request| {
            let estimate = self.pace.estimate(request);
            let slo = self.design.slo_of(request);
            (request, estimate.as_ref().unwrap_or(request).judge(slo, lengths))
        })
    }

    /// Judges a request that won't be seen again, and notes the length of its output.
    fn learn(&mut self, request: &Request) -> Judgement {
        let is_done = request.outcome == Outcome::Done;
        self.outputs.add(is_done.then_some(request.output_tokens as f64));
        // If it is open, nobody will see it end. So it gets no benefit of the doubt.
        match request.judge(self.design.slo_of(request), OutputLengths::default()) {
            Judgement::Pending => Judgement::Missed,
            judgement @ (Judgement::Met | Judgement::Missed | Judgement::Unchecked) => judgement,
        }
    }

    fn count(&mut self, request: &Request, judgement: Judgement) {
        self.log.add(request, judgement);
        if let Some(standby) = &mut self.standby {
            if request.arrival_ms < self.schedule.duration_ms() {
                standby.tally.add(request, judgement);
            }
            return;
        }
        let (slice_ms, warm_up_ms) = (self.schedule.slice_ms(), self.schedule.warm_up_ms());
        let Some(((number, side), counted_ms)) =
            (self.schedule.slice_at(request.arrival_ms)).zip((request.arrival_ms % slice_ms).checked_sub(warm_up_ms))
        else {
            return;
        };
        let class = self.row_of(request.class.as_deref());
        let Some(pair) = self.pairs.get_mut(number / 2) else {
            return;
        };
        let slice = &mut pair.slices[usize::from(request.side == Side::Rival)];
        slice.halves[usize::from(counted_ms >= (slice_ms - warm_up_ms) / 2)] += Count::one(judgement);
        slice.off_schedule += u64::from(side != request.side);
        slice.pending += u64::from(judgement == Judgement::Pending);
        let length = request.prompt_tokens.checked_ilog2().map_or(0, |bits| 1 << bits);
        slice.by_length.entry(length).or_default().add(request, judgement);
        slice.by_class.entry(class).or_default().add(request, judgement);
    }

    fn row_of(&mut self, class: Option<&str>) -> String {
        let class = class.unwrap_or(NO_CLASS);
        if !self.classes.contains(class) {
            if self.classes.len() >= CLASSES_MAX {
                return OTHER_CLASSES.into();
            }
            self.classes.insert(class.into());
        }
        class.into()
    }
}
