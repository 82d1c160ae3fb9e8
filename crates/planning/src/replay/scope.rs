//! The requests for which a fleet is sized: the whole trace, or the busiest times.

use std::sync::Arc;

use cairn_cli::output::counted;
use cairn_replay::trace::Trace;
use cairn_replay::{Load, Options, Period, Stretch};
use serde_json::{Value, json};

/// The advice takes too long for all requests of a larger trace.
const WHOLE_REQUESTS_MAX: usize = 50_000;

/// Requests of which enough have to be in time.
#[derive(Clone, Default)]
pub struct Sample {
    /// Both are `None` for the whole trace.
    pub period: Option<Period>,
    pub stretch: Option<Arc<Stretch>>,
}

impl Sample {
    /// The requests of a period, which has some.
    pub fn of(period: Period, trace: &Trace, options: &Options) -> Self {
        Self {
            stretch: Some(Arc::new(Stretch::new(trace, period.rows.clone(), options))),
            period: Some(period),
        }
    }

    /// The requests that a simulation sends.
    pub fn requests(&self, trace: &Trace) -> usize {
        self.stretch
            .as_ref()
            .map_or(trace.rows.len(), |stretch| stretch.sent.len())
    }
}

/// The busiest times of a trace.
pub struct Peak<'a> {
    pub load: Load<'a>,
    /// A fleet has to serve each. The first has the most work. The last is the whole trace, unless that is too large.
    pub samples: Vec<Sample>,
    /// Whether the trace is too large for a full search.
    pub replaces_trace: bool,
}

impl<'a> Peak<'a> {
    /// `None` if the whole trace is the better sample: the trace is short or even, or the simulation doesn't follow the
    /// trace's times.
    pub fn find(trace: &'a Trace, options: &Options) -> Option<Self> {
        if options.users > 0 || options.scenario.changes_fleet() {
            return None;
        }
        let load = Load::of(trace, options)?;
        let (periods, replaces_trace) = (load.busiest(), trace.rows.len() > WHOLE_REQUESTS_MAX);
        if !replaces_trace && !periods.iter().any(|period| load.is_peak(period)) {
            return None;
        }
        let samples = periods.into_iter().map(|period| Sample::of(period, trace, options));
        Some(Self {
            samples: samples.chain((!replaces_trace).then(Sample::default)).collect(),
            load,
            replaces_trace,
        })
    }
}

/// Such as `the busiest 15 minutes`.
pub fn busiest(period: &Period) -> String {
    let minutes = ((period.to_s - period.from_s) / 60.0).round() as u64;
    format!("the busiest {}", counted(minutes, "minute"))
}

/// A time since the start of the trace, such as `10:05`.
pub fn clock(seconds: f64) -> String {
    let minutes = (seconds / 60.0).round() as u64;
    format!("{}:{:02}", minutes / 60, minutes % 60)
}

/// Where the period is, as a sentence.
pub fn words(period: &Period) -> String {
    format!(
        "It begins {} hours after the start of the traffic, and has {}. That is {:.1} times the mean load.",
        clock(period.from_s),
        counted(period.rows.len() as u64, "request"),
        period.load
    )
}

pub fn json(period: &Period) -> Value {
    json!({"from_s": period.from_s, "to_s": period.to_s, "requests": period.rows.len(), "load": period.load})
}
