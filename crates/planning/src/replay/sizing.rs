//! The number of engines with which a policy serves enough of a trace in time. Replays and `--advise` share this search.

use std::collections::BTreeMap;

use anyhow::Context;
use cairn_replay::trace::Trace;
use cairn_replay::{ENGINES_MAX, Options};

use super::need::{Choice, Kind, Need, Point};
use super::run::Simulator;
use super::search::{next_size, next_split};

/// The search ends at this multiple of the given fleet, or of the default one if that is larger. Some prompts take longer than
/// the target on any engine.
const GROWTH_MAX: u32 = 16;

/// Searches the smallest fixed fleet, beginning at `start` engines. `full_load` is above 1 if the trace lacks requests.
pub fn need(simulator: &Simulator, choice: Choice, start: u32, full_load: f64) -> anyhow::Result<Need> {
    let given = choice.options.engines;
    let points = curve(simulator, simulator.trace, &choice, start, |needed| {
        vec![given, needed + 1, needed * 3 / 4]
    })?;
    let mut engines_high = smallest(&points);
    if let Some(engines) = engines_high.filter(|_| full_load > 1.0) {
        let full = simulator.trace.clone().faster(full_load);
        engines_high = fewest(simulator, &full, &choice, engines)?.map(|high| high.max(engines));
    }
    Ok(Need {
        choice,
        points,
        engines_high,
    })
}

/// Only the number of engines, without further points for a chart.
pub fn fewest(simulator: &Simulator, trace: &Trace, choice: &Choice, start: u32) -> anyhow::Result<Option<u32>> {
    Ok(smallest(&curve(simulator, trace, choice, start, |_| Vec::new())?))
}

fn smallest(points: &[Point]) -> Option<u32> {
    points.iter().find(|point| point.is_enough).map(|point| point.engines)
}

/// The points of a search in ascending order. `further` names more sizes to simulate once the result is known.
fn curve(
    simulator: &Simulator,
    trace: &Trace,
    choice: &Choice,
    start: u32,
    further: impl Fn(u32) -> Vec<u32>,
) -> anyhow::Result<Vec<Point>> {
    let options = &choice.options;
    let prefill = options.prefill.max((choice.kind == Kind::Split).into());
    let most = (options.engines.max(Options::default().engines) * GROWTH_MAX).min(ENGINES_MAX);
    let limits = options.engines_per_host.max(prefill + 1)..=most;
    let mut points: Vec<Point> = Vec::new();
    loop {
        let tried: BTreeMap<u32, bool> = points.iter().map(|point| (point.engines, point.is_enough)).collect();
        let is_new = |size: &u32| limits.contains(size) && !tried.contains_key(size);
        let next = next_size(&tried, start, &limits).or_else(|| further(smallest(&points)?).into_iter().find(is_new));
        let Some(engines) = next else { return Ok(points) };
        points.push(point(simulator, trace, choice, engines)?);
        points.sort_by_key(|point| point.engines);
    }
}

/// The result on so many engines; for a split, with the best number of prefill engines among them.
pub fn point(simulator: &Simulator, trace: &Trace, choice: &Choice, engines: u32) -> anyhow::Result<Point> {
    let simulate = |prefill| {
        let options = Options {
            engines,
            prefill,
            autoscaler: None,
            ..choice.options.clone()
        };
        let run = simulator.one_of(trace, &choice.name, &choice.policy.config, &options)?;
        Ok(Point::of(&run, trace, &options))
    };
    if choice.kind != Kind::Split {
        return simulate(choice.options.prefill);
    }
    let (mut tried, mut best) = (BTreeMap::new(), None::<Point>);
    while let Some(prefill) = next_split(&tried, engines) {
        let point = simulate(prefill)?;
        tried.insert(prefill, point.score());
        best = best.filter(|best| best.score() >= point.score()).or(Some(point));
    }
    best.context("a split needs two engines")
}
