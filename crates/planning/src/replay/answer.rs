//! The result of a search for engines: for the busiest time if the trace has a peak, and for the whole trace.

use serde_json::{Value, json};

use super::assumptions::Assumptions;
use super::cost::Costs;
use super::course::{self, Course};
use super::document::Part;
use super::need::Need;
use super::scope::{self, Peak, Sample};
use super::simulator::{Effort, Simulator};

/// The needs of several choices.
pub trait Needs: Sized {
    /// The need that a report leads with; `None` if no fleet was enough.
    fn best(&self) -> Option<&Need>;
}

/// At least one of `busiest` and `whole` is there.
pub struct Answer<T> {
    pub busiest: Option<T>,
    pub whole: Option<T>,
    course: Option<Course>,
}

impl<T: Needs> Answer<T> {
    /// `search` takes about `runs` simulations, and gets the whole trace only without a peak, if the peak is out of
    /// reach, or if `wants_whole`.
    pub fn find(
        simulator: &Simulator,
        peak: Option<&Peak>,
        (runs, wants_whole): (u64, bool),
        search: impl Fn(&Simulator, &[Sample]) -> anyhow::Result<T>,
    ) -> anyhow::Result<Self> {
        let [of_peak, of_course, of_whole] = simulator.stages(efforts(simulator, peak, runs, wants_whole));
        let busiest = peak.map(|peak| search(&{ of_peak }, &peak.samples)).transpose()?;
        let best = busiest.as_ref().and_then(T::best);
        let course = peak
            .zip(best)
            .map(|(peak, best)| Course::find(&{ of_course }, peak, best));
        let course = course.transpose()?.flatten();
        let needs_whole = peak.is_none_or(|peak| wants_whole || (best.is_none() && !peak.replaces_trace));
        let whole = needs_whole
            .then(|| search(&of_whole, &[Sample::default()]))
            .transpose()?;
        Ok(Self { busiest, whole, course })
    }

    /// The needs that people get. The whole trace takes the place of a peak that no fleet can serve.
    pub fn lead(&self) -> Option<&T> {
        let mut all = self.busiest.iter().chain(&self.whole);
        all.clone().find(|needs| needs.best().is_some()).or_else(|| all.next())
    }

    /// Says what the number for the whole trace hides.
    pub fn doubt(&self) -> Option<String> {
        let whole = self.whole.as_ref()?.best()?;
        let (name, amount) = (whole.name(), whole.amount()?);
        let Some(busiest) = self.busiest.as_ref()?.best() else {
            return Some(
                "No fleet meets the SLOs in the busiest time, so the numbers are for all requests together.".into(),
            );
        };
        let (time, needed) = (scope::busiest(busiest.period.as_ref()?), busiest.amount()?);
        (busiest.engines() > whole.engines()).then(|| {
            format!("For all requests together, {name} would need only {amount}. That is too few for {time}, in which {} needs {needed}.", busiest.name())
        })
    }

    /// The need over time.
    pub fn parts(&self, costs: &Costs, assumptions: &Assumptions) -> Vec<Part> {
        let best = self.busiest.as_ref().and_then(T::best);
        let parts =
            |(course, best): (&Course, &Need)| course.parts(&best.name(), costs, assumptions.caveat().is_some());
        self.course.as_ref().zip(best).map(parts).unwrap_or_default()
    }

    /// The JSON object for the busiest time, with the `fields` of the needs; `null` without a peak.
    pub fn peak_json(&self, costs: &Costs, fields: impl FnOnce(&T) -> Value) -> Value {
        let mut value = self.busiest.as_ref().map_or(Value::Null, fields);
        if value.is_object() {
            value["over_time"] = json!(self.course.as_ref().map(|course| course.json(costs)));
        }
        value
    }
}

/// The expected effort of the searches for the busiest time, for the other times and for the whole trace.
pub fn efforts(simulator: &Simulator, peak: Option<&Peak>, runs: u64, wants_whole: bool) -> [Effort; 3] {
    let requests = peak.map_or(0, |peak| peak.samples[0].requests(simulator.trace));
    let whole = if peak.is_none() || wants_whole {
        simulator.trace.rows.len()
    } else {
        0
    };
    [(runs, requests), (course::RUNS, requests / 2), (runs, whole)].map(|(runs, requests)| Effort { runs, requests })
}
