//! The sentences and charts of a standby run.

use cairn_page::{Axis, Chart, Scale, Series, percent};

use super::{StandbyPeriod, StandbyResult};
use crate::report::Report;
use crate::words::{counted, span};

/// A run of this length has had the daily peak. The slices may end a moment before the full day.
const DAY_MS: u64 = 86_000_000;
/// Responses that are this many times slower than in the trial are worth a warning.
const SLOWDOWN_MAX: f64 = 1.25;

impl StandbyResult {
    pub(crate) fn sentence(&self, report: &Report) -> String {
        let kind = if report.design.simulated {
            "simulated engine"
        } else {
            "engine"
        };
        let engines = counted(report.design.cairn_engines().into(), kind);
        let result = self.all.attainment.map_or("No request has arrived".into(), |share| {
            format!(
                "It met the SLOs for {} of {}",
                percent(share),
                counted(self.all.requests, "request")
            )
        });
        let (time, spare) = (span(self.elapsed_ms), self.spare);
        format!("For {time}, Cairn served alone on {engines}, with {spare} more on standby. {result}.")
    }

    pub(crate) fn warnings(&self, report: &Report) -> Vec<String> {
        let saves = report.saving.is_some();
        let all = [
            (saves && self.duration_ms < DAY_MS)
                .then(|| "The standby run was shorter than a day. Its advice holds only if no other hour has more traffic.".into()),
            saves.then(|| "The advice includes no reserve for growth or for failed engines.".into()),
            (self.slowdown > SLOWDOWN_MAX).then(|| {
                format!(
                    "Responses took {:.1} times as long as in Cairn's slices. If your clients wait for them, repeat the trial at this load.",
                    self.slowdown
                )
            }),
            (self.dropped_ms > 0).then(|| self.dropped_words() + "."),
        ];
        all.into_iter().flatten().chain(self.notes.iter().cloned()).collect()
    }

    pub(crate) fn charts(&self) -> [Chart; 3] {
        let attainment = Axis::new("SLO attainment", Scale::Percent).mark(100.0 * self.floor, "floor");
        let wait = Axis::new("Mean wait for the first token, in ms", Scale::Linear);
        let load = Axis::new("Requests per second", Scale::Linear);
        [
            self.chart(attainment, |period| Some(100.0 * period.attainment?)),
            self.chart(wait, |period| Some(period.wait_ms)),
            self.chart(load, |period| Some(period.requests_per_s)),
        ]
    }

    fn chart(&self, y: Axis, value: fn(&StandbyPeriod) -> Option<f64>) -> Chart {
        let (unit, unit_ms) = match self.elapsed_ms {
            ..10_800_000 => ("minutes", 6e4),
            _ => ("hours", 3.6e6),
        };
        let place = |ms: u64| ms as f64 / unit_ms;
        let dropped = self.periods.iter().filter(|period| !period.counts);
        let dropped = dropped.map(|period| (place(period.time_ms.start), place(period.time_ms.end)));
        let point =
            |period: &StandbyPeriod| Some((place(period.time_ms.start.midpoint(period.time_ms.end)), value(period)?));
        Chart {
            x: Axis::new(&format!("{unit} of the standby run"), Scale::Linear).shade(dropped, "perhaps not alone"),
            y,
            series: vec![Series {
                name: "Cairn".into(),
                points: self.periods.iter().filter_map(point).collect(),
            }],
        }
    }
}
