//! The tables and charts of a report, as sections of an HTML page.

use std::collections::BTreeSet;

use cairn_page::{Axis, Chart, Page, Scale, Series, grouped, milliseconds, percent};

use crate::latency::{CURVE_QUANTILES, Latency};
use crate::report::{Report, Run, Window};
use crate::scaling_report::ScalingStep;

impl Report {
    /// Adds the results to a page. Tables have the mean of all seeds, and charts the first seed.
    pub fn add_to(&self, page: &mut Page) {
        let mut details = Details {
            page,
            report: self,
            policies: self.by_policy(),
        };
        details.overview();
        if let Some(table) = self.class_table() {
            details.page.heading("Priority classes");
            details.page.table(&table);
        }
        details.times(
            "Time to first token (TTFT)",
            |run| Some(run.ttft_ms),
            |run| &run.ttft_curve_ms,
        );
        let y = Axis::new("TTFT p90 (ms)", Scale::Linear);
        details.over_time(y, |window| window.ttft_p90_ms);
        details.times(
            "Time per output token (TPOT)",
            |run| run.tpot_ms,
            |run| &run.tpot_curve_ms,
        );
        details.times("End-to-end latency", |run| Some(run.e2e_ms), |run| &run.e2e_curve_ms);
        details.scaling();
        details.caches();
        details.work();
        details.reasons();
    }
}

struct Details<'a> {
    page: &'a mut Page,
    report: &'a Report,
    /// Each policy has at least one run.
    policies: Vec<(&'a str, Vec<&'a Run>)>,
}

fn count(value: f64) -> String {
    grouped(value.round() as u64)
}

fn decimal(value: f64) -> String {
    format!("{value:.2}")
}

impl Details<'_> {
    /// A figure for each policy; `None` if no run has the figure.
    fn row(&self, name: &str, show: fn(f64) -> String, of: impl Fn(&Run) -> Option<f64>) -> Option<Vec<String>> {
        self.report.runs.iter().find_map(&of)?;
        let cells = self.policies.iter().map(|(_, runs)| {
            let sum = runs.iter().filter_map(|run| of(run)).reduce(|sum, value| sum + value);
            sum.map_or_else(|| "-".into(), |sum| show(sum / runs.len() as f64))
        });
        Some([name.to_owned()].into_iter().chain(cells).collect())
    }

    /// Begins a section with a table that has a column for each policy.
    fn section(&mut self, heading: &str, rows: Vec<Option<Vec<String>>>) {
        let header = ["Policy"]
            .into_iter()
            .chain(self.policies.iter().map(|policy| policy.0));
        let mut table = vec![header.map(str::to_owned).collect()];
        table.extend(rows.into_iter().flatten());
        self.page.heading(heading);
        self.page.table(&table);
    }

    fn series(&self, suffix: &str, points: impl Fn(&Run) -> Vec<(f64, f64)>) -> Vec<Series> {
        let series = self.policies.iter().map(|(name, runs)| Series {
            name: format!("{name}{suffix}"),
            points: points(runs[0]),
        });
        series.collect()
    }

    fn overview(&mut self) {
        let any = |value: f64| (value > 0.0).then_some(value);
        let rows = vec![
            self.row("SLO attainment", percent, |run| Some(run.goodput?.request_share)),
            self.row("SLO attainment by prompt tokens", percent, |run| {
                Some(run.goodput?.token_share)
            }),
            self.row("Requests per second", decimal, |run| Some(run.throughput_rps)),
            self.row("Time in which an engine had a request", percent, |run| {
                Some(run.utilisation)
            }),
            self.row("Requests that used a prefill engine", percent, |run| {
                any(run.split_share)
            }),
            self.row("Requests rejected (429)", count, |run| any(run.refused as f64)),
            self.row("Attempts rejected by a full engine", count, |run| {
                any(run.retries as f64)
            }),
            self.row("Requests left out by the interruption", percent, |run| {
                any(1.0 - run.simulated)
            }),
        ];
        self.section("Results on the given fleet", rows);
    }

    fn times(&mut self, title: &str, of: fn(&Run) -> Option<Latency>, curve: fn(&Run) -> &[f64]) {
        if self.report.runs.iter().all(|run| of(run).is_none()) {
            return;
        }
        let rows = vec![
            self.row("p50", milliseconds, |run| Some(of(run)?.p50)),
            self.row("p90", milliseconds, |run| Some(of(run)?.p90)),
            self.row("p99", milliseconds, |run| Some(of(run)?.p99)),
            self.row("Mean", milliseconds, |run| Some(of(run)?.mean)),
        ];
        self.section(title, rows);
        let shares = CURVE_QUANTILES.map(|share| share * 100.0);
        self.page.chart(&Chart {
            x: Axis::new(&format!("{title}, ms"), Scale::Logarithmic),
            y: Axis::new("Requests within a time", Scale::Percent),
            series: self.series("", |run| curve(run).iter().copied().zip(shares).collect()),
        });
    }

    /// The axis for the time of the trace, and the seconds per unit.
    fn clock(&self) -> (Axis, f64) {
        let (unit, unit_s) = if self.report.summary.duration_s < 10_800.0 {
            ("minutes", 60.0)
        } else {
            ("hours", 3_600.0)
        };
        let axis = Axis::new(&format!("{unit} since the start of the trace"), Scale::Linear);
        let changes = self.report.runs.iter().take(1).flat_map(|run| &run.changes_s);
        (
            changes.fold(axis, |axis, at_s| axis.mark(at_s / unit_s, "fleet changes")),
            unit_s,
        )
    }

    fn over_time(&mut self, y: Axis, of: fn(&Window) -> f64) {
        let (x, unit_s) = self.clock();
        let series = self.series("", |run| {
            let windows = run.windows.iter().filter(|window| window.requests > 0);
            windows.map(|window| (window.at_s / unit_s, of(window))).collect()
        });
        self.page.chart(&Chart { x, y, series });
    }

    fn scaling(&mut self) {
        let Some(first) = self.report.runs.iter().find_map(|run| run.scaling.as_ref()) else {
            return;
        };
        let rows = vec![
            self.row("Engine hours", decimal, |run| Some(run.scaling.as_ref()?.engine_hours)),
            self.row("Mean engines", decimal, |run| Some(run.scaling.as_ref()?.mean_engines)),
            self.row("Most engines", count, |run| {
                Some(run.scaling.as_ref()?.most_engines().into())
            }),
            self.row("Time with an SLO out of reach", percent, |run| {
                Some(run.scaling.as_ref()?.unreachable_share)
            }),
        ];
        self.section("Engines over time", rows);
        for (at, role) in first.roles.iter().enumerate() {
            let (x, unit_s) = self.clock();
            let lines = |suffix, of: fn(&ScalingStep) -> f64| {
                self.series(suffix, |run| {
                    let role = run.scaling.iter().filter_map(|scaling| scaling.roles.get(at));
                    let steps = role.flat_map(|role| &role.steps);
                    steps.map(|step| (step.at_s / unit_s, of(step))).collect()
                })
            };
            let mut series = lines(": serving", |step| step.serving.into());
            series.extend(lines(": needed", |step| step.needed));
            let y = match role.role.as_str() {
                "both" => Axis::new("Engines", Scale::Count),
                role => Axis::new(&format!("Engines for {role}"), Scale::Count),
            };
            self.page.chart(&Chart { x, y, series });
        }
    }

    fn caches(&mut self) {
        let Some(repeated) = self.report.summary.repeated else {
            return;
        };
        let title = "Prompt tokens found in a cache";
        self.section("Caches", vec![self.row(title, percent, |run| Some(run.hit))]);
        self.page
            .text(&format!("A cache of unlimited size would find {}.", percent(repeated)));
        self.over_time(Axis::new(title, Scale::Percent), |window| window.hit * 100.0);
    }

    fn work(&mut self) {
        let row = self.row("Busiest engine, times the mean", decimal, |run| {
            Some(run.work_max_over_mean)
        });
        self.section("Work of the engines", vec![row]);
        let shares = |run: &Run| {
            let engines = (1..).map(f64::from);
            engines.zip(run.work_share.iter().map(|share| share * 100.0)).collect()
        };
        self.page.chart(&Chart {
            x: Axis::new("engine", Scale::Count),
            y: Axis::new("Share of the computed prompt tokens (%)", Scale::Linear),
            series: self.series("", shares),
        });
    }

    fn reasons(&mut self) {
        let reasons: BTreeSet<&String> = self.report.runs.iter().flat_map(|run| run.reasons.keys()).collect();
        let row = |reason: &String| {
            self.row(&reason.replace('_', " "), count, |run| {
                Some(*run.reasons.get(reason)? as f64)
            })
        };
        self.section("Reasons for routing decisions", reasons.into_iter().map(row).collect());
    }
}
