//! The number of engines with which a policy serves enough of a trace in time. Replays and `--advise` share this search.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use anyhow::Context;
use cairn_replay::trace::Trace;
use cairn_replay::{ENGINES_MAX, Options, Run};

use super::choice::{Choice, Kind};
use super::need::Need;
use super::point::Point;
use super::scope::Sample;
use super::search::{LARGE, Precision, next_size, next_split};
use super::simulator::Simulator;

/// Expected simulations of a search, and of a search that also looks for the best split.
pub const RUNS: u64 = 8;
pub const SPLIT_RUNS: u64 = 30;

/// The search ends at this multiple of the given fleet, or of the default fleet if that is larger. Some prompts take
/// longer than the target on any engine.
const GROWTH_MAX: u32 = 16;
/// The same for a stretch whose work is known, as a multiple of the given fleet or of the engines that this work would fill.
const STRETCH_GROWTH_MAX: u32 = 8;

/// The search for one choice. The search simulates the first sample, and the others only on a fleet that is enough for
/// the first.
pub struct Search<'a> {
    simulator: &'a Simulator<'a>,
    trace: &'a Trace,
    pub choice: Choice,
    samples: &'a [Sample],
    /// The samples that every fleet is simulated on, beginning with the sample that decided last.
    deciding: Vec<usize>,
    /// By sample, engines and prefill engines.
    simulated: BTreeMap<(usize, u32, u32), Point>,
    /// For a split, the share of prefill engines that was best so far.
    prefill_share: Option<f64>,
}

impl<'a> Search<'a> {
    pub fn new(simulator: &'a Simulator<'a>, choice: Choice, samples: &'a [Sample]) -> Self {
        Self {
            simulator,
            trace: simulator.trace,
            choice,
            samples,
            deciding: vec![0],
            simulated: BTreeMap::new(),
            prefill_share: None,
        }
    }

    /// Saves the simulation of the whole trace on the given fleet.
    pub fn knowing(mut self, run: &Run) -> Self {
        let options = &self.choice.options;
        let whole = self.samples.iter().position(|sample| sample.stretch.is_none());
        if let Some(whole) = whole.filter(|_| options.autoscaler.is_none() && run.simulated >= 1.0) {
            let point = Point::of(run, self.trace, options).in_sample(whole);
            self.simulated.insert((whole, options.engines, options.prefill), point);
        }
        self
    }

    /// Searches the smallest fixed fleet, beginning at `start` engines. `full_load` is above 1 if the trace lacks requests.
    pub fn need(mut self, start: u32, full_load: f64) -> anyhow::Result<Need> {
        let mut points = self.curve(start)?;
        let found = smallest(&points);
        if let Some(needed) = found {
            for engines in self.further(needed) {
                if self.limits().contains(&engines) && !points.contains_key(&engines) {
                    let point = self.point(engines, true)?;
                    // A smaller fleet was simulated on fewer samples than the fleet that was found.
                    if engines > needed || !point.is_enough || self.samples.len() == 1 {
                        points.insert(engines, point);
                    }
                }
            }
        }
        let mut engines_high = smallest(&points);
        if let Some(engines) = engines_high.filter(|_| full_load > 1.0) {
            let full = self.trace.clone().faster(full_load);
            let mut search = Search {
                trace: &full,
                ..Search::new(self.simulator, self.choice.clone(), self.samples)
            };
            engines_high = search.fewest(engines)?.map(|high| high.max(engines));
        }
        let decided = found.and_then(|engines| self.samples[points[&engines].sample].period.as_ref());
        Ok(Need {
            period: decided.or(self.samples[0].period.as_ref()).cloned(),
            choice: self.choice,
            points: points.into_values().collect(),
            engines_high,
        })
    }

    /// The fleets that a report shows next to the `needed` fleet. The search for a large fleet has passed enough
    /// neighbours.
    fn further(&self, needed: u32) -> Vec<u32> {
        let given = self.choice.options.engines;
        let mut further = vec![given];
        if needed < LARGE || self.samples[0].period.is_none() {
            further.extend([needed + 1, needed * 3 / 4]);
            further.extend((self.choice.kind == Kind::Policy).then_some(given + 1));
        }
        further
    }

    /// Only the number of engines, without further points for a chart.
    pub fn fewest(&mut self, start: u32) -> anyhow::Result<Option<u32>> {
        Ok(smallest(&self.curve(start)?))
    }

    /// Whether the given number of `engines` is enough for all samples.
    pub fn is_enough(&mut self, engines: u32) -> anyhow::Result<bool> {
        if !self.limits().contains(&engines) {
            return Ok(false);
        }
        let point = self.point(engines, false)?;
        Ok(point.is_enough && self.confirm(point)?.is_enough)
    }

    /// The lowest result of this fleet size on any sample; `None` if the choice has no such fleet.
    pub fn lowest(&mut self, engines: u32) -> anyhow::Result<Option<Point>> {
        let (prefill, mut points) = (self.choice.fleet(engines).prefill, Vec::new());
        if self.limits().contains(&engines) {
            for sample in 0..self.samples.len() {
                points.push(self.simulate(sample, engines, prefill)?);
            }
        }
        Ok(points.into_iter().min_by(|a, b| a.score().total_cmp(&b.score())))
    }

    fn curve(&mut self, mut start: u32) -> anyhow::Result<BTreeMap<u32, Point>> {
        let (limits, precision, mut points) = (self.limits(), self.precision(), BTreeMap::<u32, Point>::new());
        // A stretch needs at least the engines that the work keeps busy.
        start = start.max(self.busy_engines());
        loop {
            let tried = points
                .iter()
                .map(|(engines, point)| (*engines, point.is_enough))
                .collect();
            if let Some(engines) = next_size(&tried, start, &limits, precision) {
                points.insert(engines, self.point(engines, false)?);
                continue;
            }
            let Some(engines) = smallest(&points) else {
                return Ok(points);
            };
            let point = self.point(engines, true)?;
            let point = self.confirm(point)?;
            if point.is_enough {
                points.insert(engines, point);
                return Ok(points);
            }
            // Another sample decides from now on. Fleets that were too small stay excluded, and the others are open
            // again.
            points = BTreeMap::from([(engines, self.point(engines, false)?)]);
            start = engines;
        }
    }

    /// The worst result of a fleet on all samples. A sample on which the fleet fails decides from now on.
    fn confirm(&mut self, point: Point) -> anyhow::Result<Point> {
        let worst = self.worst((0..self.samples.len()).collect(), point.engines, point.prefill)?;
        if !worst.is_enough && !self.deciding.contains(&worst.sample) {
            self.deciding.insert(0, worst.sample);
        }
        Ok(worst)
    }

    /// The result for the given number of `engines`. A split has the first number of prefill engines that is enough, or
    /// else the best number.
    fn point(&mut self, engines: u32, wants_best: bool) -> anyhow::Result<Point> {
        if !self.choice.kind.finds_split() {
            return self.worst(self.deciding.clone(), engines, self.choice.fleet(engines).prefill);
        }
        let (mut tried, mut best) = (BTreeMap::new(), None::<Point>);
        let known = self.simulated.keys().filter(|key| key.1 == engines);
        let mut known: Vec<u32> = known.map(|key| key.2).collect();
        let guess = self
            .prefill_share
            .map(|share| (share * f64::from(engines)).round() as u32);
        while let Some(prefill) = known.pop().or_else(|| next_split(&tried, engines, guess)) {
            let point = self.worst(self.deciding.clone(), engines, prefill)?;
            tried.insert(prefill, point.score());
            best = best.filter(|best| best.score() >= point.score()).or(Some(point));
            // Larger fleets than the smallest that is enough get no better split than needed.
            let is_larger = || {
                self.simulated
                    .values()
                    .any(|other| other.is_enough && other.engines < engines)
            };
            if point.is_enough && (!wants_best || is_larger()) {
                break;
            }
        }
        let best = best.context("a split needs two engines")?;
        if !best.is_given_up {
            self.prefill_share = Some(f64::from(best.prefill) / f64::from(engines));
        }
        Ok(best)
    }

    /// The result on the first of these samples for which a fleet isn't enough, or else the worst.
    fn worst(&mut self, samples: Vec<usize>, engines: u32, prefill: u32) -> anyhow::Result<Point> {
        let mut worst: Option<Point> = None;
        for sample in samples {
            let point = self.simulate(sample, engines, prefill)?;
            if !point.is_enough {
                return Ok(point);
            }
            worst = worst.filter(|worst| worst.share <= point.share).or(Some(point));
        }
        worst.context("a search needs a sample")
    }

    fn simulate(&mut self, sample: usize, engines: u32, prefill: u32) -> anyhow::Result<Point> {
        if let Some(point) = self.simulated.get(&(sample, engines, prefill)) {
            return Ok(*point);
        }
        let (choice, stretch) = (&self.choice, self.samples[sample].stretch.clone());
        let is_present = choice.kind == Kind::Policy && engines == choice.options.engines && stretch.is_none();
        let options = Options {
            engines,
            prefill,
            autoscaler: None,
            stretch,
            gives_up: !is_present,
            ..choice.options.clone()
        };
        let run = self
            .simulator
            .one_of(self.trace, &choice.name, &choice.policy.config, &options)?;
        let point = Point::of(&run, self.trace, &options).in_sample(sample);
        self.simulated.insert((sample, engines, prefill), point);
        Ok(point)
    }

    fn limits(&self) -> RangeInclusive<u32> {
        let (options, usual) = (&self.choice.options, Options::default().engines);
        let prefill = self.choice.fleet(2).prefill.max(self.choice.kind.finds_split().into());
        let most = match self.samples[0].period {
            None => options.engines.max(usual) * GROWTH_MAX,
            Some(_) => (options.engines.max(self.busy_engines()) * STRETCH_GROWTH_MAX).max(usual * GROWTH_MAX),
        };
        options.engines_per_host.max(prefill + 1)..=most.min(ENGINES_MAX)
    }

    fn busy_engines(&self) -> u32 {
        let period = self.samples[0].period.as_ref();
        period.map_or(0, |period| (period.busy_engines as u32).min(ENGINES_MAX))
    }

    fn precision(&self) -> Precision {
        match self.samples[0].period {
            None => Precision::Exact,
            Some(_) => Precision::Sampled,
        }
    }
}

fn smallest(points: &BTreeMap<u32, Point>) -> Option<u32> {
    points.values().find(|point| point.is_enough).map(|point| point.engines)
}
