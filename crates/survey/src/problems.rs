//! The places that can't be read, and for how long nothing was known about them.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::observation::Worker;

/// Places that are kept.
const PLACES_MAX: usize = 10_000;
/// An engine that answers within this time, or this share of the survey, counts as read from the start.
const ANSWER_S: f64 = 3.0;
const ANSWER_SHARE: f64 = 0.01;
const NO_ANSWER: &str = "no answer came before the survey ended; give it a longer --duration";

/// A reason why engines can't be read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Problem {
    /// The cause and the remedy.
    pub problem: String,
    /// The engines, workers or Pods.
    pub places: Vec<String>,
}

#[derive(Default)]
struct Place {
    problem: Option<String>,
    /// Start of the current period without information about the place, and the total of earlier such periods, in
    /// seconds.
    unknown_since_s: Option<f64>,
    unknown_s: f64,
}

#[derive(Default)]
pub(crate) struct Problems(BTreeMap<String, Place>);

impl Problems {
    pub(crate) fn set(&mut self, at_s: f64, name: String, problem: Option<String>, is_unknown: bool) {
        let mut place = self.0.remove(&name).unwrap_or_default();
        place.unknown_s += place.unknown_since_s.map_or(0.0, |since| at_s - since);
        (place.problem, place.unknown_since_s) = (problem, is_unknown.then_some(at_s));
        if (is_unknown || place.problem.is_some() || place.unknown_s > ANSWER_S) && self.0.len() < PLACES_MAX {
            self.0.insert(name, place);
        }
    }

    /// Whether a first answer may still come.
    pub(crate) fn awaits_answer(&self) -> bool {
        self.0
            .values()
            .any(|place| place.unknown_since_s.is_some() && place.problem.is_none())
    }

    pub(crate) fn concern(&self, worker: &Worker) -> bool {
        let has_problem = |name: &String| self.0.get(name).is_some_and(|place| place.problem.is_some());
        has_problem(&worker.url) || has_problem(&worker.place())
    }

    /// The places about which nothing was known, each with that share of the time.
    pub(crate) fn unknown(&self, duration_s: f64) -> impl Iterator<Item = (&str, f64)> {
        self.0.iter().filter_map(move |(name, place)| {
            let seconds = place.unknown_s + place.unknown_since_s.map_or(0.0, |since| duration_s - since);
            let counts = place.unknown_since_s.is_some() || seconds > ANSWER_S.max(ANSWER_SHARE * duration_s);
            counts.then(|| (name.as_str(), (seconds / duration_s).min(1.0)))
        })
    }

    /// The present problems.
    pub(crate) fn list(&self) -> Vec<Problem> {
        let mut by_text: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (name, place) in &self.0 {
            if let Some(problem) = place.problem.as_deref().or(place.unknown_since_s.map(|_| NO_ANSWER)) {
                by_text.entry(problem).or_default().push(name.clone());
            }
        }
        by_text
            .into_iter()
            .map(|(problem, places)| Problem {
                problem: problem.into(),
                places,
            })
            .collect()
    }
}
