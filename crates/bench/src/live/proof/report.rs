//! The report of a proof, as text, JSON and a page.

use std::path::Path;

use cairn_cli::output;
use cairn_fleet::engine_model::Timing;
use cairn_page::{Axis, Chart, Page, Scale, Series, grouped, milliseconds, percent};
use cairn_replay::{Latency, Options};
use cairn_trial::Interval;
use serde::Serialize;
use serde_json::{Value, json};

use super::figures::{Figures, RequestTimes, Runs};
use super::fleet::Fleet;
use super::forecast::Load;
use super::play::Played;
use crate::live::targets::Target;

const INTERVALS: &str = "Intervals have a confidence of 95 %, and come from the differences between twelve periods of the load. \
                         They don't cover other traffic, or the variation between runs that weren't repeated.";

/// What is the same for all routers.
#[derive(Debug, Serialize)]
pub struct Conditions {
    load: String,
    /// The requests of one run, including those of the warm-up.
    requests: usize,
    requests_per_s: f64,
    rate_is_given: bool,
    duration_s: f64,
    warmup_s: f64,
    prompt_tokens_mean: u64,
    /// Share of the prompt tokens that a cache of unlimited size would serve.
    oracle_hit: f64,
    slo_ttft_ms: f64,
    slo_tpot_ms: f64,
    fleet: String,
    engines: u32,
    routers: u32,
    capacity_tokens: u64,
    block_size: u32,
    max_num_seqs: u32,
    step_tokens: u32,
    pub timing: Timing,
}

impl Conditions {
    pub fn new(fleet: &Fleet, load: &Load, options: &Options, step_tokens: u32, rate_is_given: bool) -> Self {
        let trace = &load.trace;
        Self {
            load: trace.name.clone(),
            requests: trace.rows.len(),
            requests_per_s: load.rate(),
            rate_is_given,
            duration_s: load.duration.as_secs_f64(),
            warmup_s: load.warmup.as_secs_f64(),
            prompt_tokens_mean: trace.prompt_tokens() / trace.rows.len() as u64,
            oracle_hit: trace.oracle_hit(),
            slo_ttft_ms: load.slos.ttft.ms(),
            slo_tpot_ms: load.slos.tpot.ms(),
            fleet: fleet.to_string(),
            engines: options.engines,
            routers: options.routers,
            capacity_tokens: options.capacity_tokens,
            block_size: options.block_size,
            max_num_seqs: options.max_num_seqs,
            step_tokens,
            timing: options.default_timing(),
        }
    }

    fn terms(&self) -> Vec<(&'static str, String)> {
        let costs = format!(
            "{} a step, {:.1} µs a prompt token, and at most {} tokens in a step",
            milliseconds(self.timing.step_base_s * 1e3),
            self.timing.prefill_token_s * 1e6,
            grouped(self.step_tokens.into())
        );
        let load = format!(
            "{} requests of {} in {:.0} s, with prompts of {} tokens on average, of which {} repeat; the first {:.0} s don't count",
            grouped(self.requests as u64),
            self.load,
            self.duration_s,
            grouped(self.prompt_tokens_mean),
            percent(self.oracle_hit),
            self.warmup_s
        );
        let source = match self.rate_is_given {
            true => "as given",
            false => "near the first router's limit in replay",
        };
        let (ttft, tpot) = (milliseconds(self.slo_ttft_ms), milliseconds(self.slo_tpot_ms));
        vec![
            ("Engines", self.fleet.clone()),
            ("Costs", costs),
            ("Load", load),
            (
                "Rate",
                format!("{:.2} requests a second, {source}", self.requests_per_s),
            ),
            ("SLOs", format!("TTFT {ttft}, TPOT {tpot}")),
        ]
    }
}

/// One router.
pub struct Entry {
    /// The router with all its options.
    setting: String,
    /// The router and its policy.
    name: String,
    version: String,
    /// No runs for another router, which replay doesn't simulate.
    predicted: Runs,
    measured: Runs,
}

impl Entry {
    pub fn new(target: &Target<'_>, predicted: Runs) -> Self {
        Self {
            setting: target.name.clone(),
            name: target.short_name().to_owned(),
            version: target.version.clone(),
            predicted,
            measured: Runs::default(),
        }
    }
}

/// The prediction, and the runs so far.
pub struct Report {
    pub conditions: Conditions,
    /// The first is compared with the others.
    entries: Vec<Entry>,
    pub doubts: Vec<String>,
}

impl Report {
    pub fn new(conditions: Conditions, mut entries: Vec<Entry>, doubts: Vec<String>) -> Self {
        // Only their options tell two settings of one policy apart.
        let names = Vec::from_iter(entries.iter().map(|entry| entry.name.clone()));
        for entry in &mut entries {
            if names.iter().filter(|name| **name == entry.name).count() > 1 {
                entry.name.clone_from(&entry.setting);
            }
        }
        Self {
            conditions,
            entries,
            doubts,
        }
    }

    /// Adds a run of the router at this position.
    pub fn add(&mut self, at: usize, played: Played) {
        self.entries[at].measured.0.push(played.requests);
        self.doubts.extend(played.doubts);
    }

    /// The SLO attainment of the router at this position, for the progress.
    pub fn result_of(&self, at: usize) -> String {
        let measured = self.entries[at].measured.figures();
        format!(
            "SLO attainment {}",
            cell(&measured, |own| percent(own.attainment.value))
        )
    }

    /// Shows the prediction as progress.
    pub fn announce(&self, folder: &Path) {
        for (name, text) in &self.conditions.terms()[1..] {
            output::note(format!("{name}: {text}"));
        }
        for entry in &self.entries {
            if let Some(figures) = entry.predicted.figures() {
                let share = percent(figures.attainment.value);
                output::note(format!(
                    "replay predicts an SLO attainment of {share} for {}",
                    entry.name
                ));
            }
        }
        output::note(format!("the prediction is saved in {}", folder.display()));
    }

    pub fn document(&self) -> Value {
        let routers = self.entries.iter().enumerate().map(|(at, entry)| {
            json!({
                "router": entry.setting,
                "version": entry.version,
                "predicted": entry.predicted.figures(),
                "measured": entry.measured.figures(),
                "lead_of_first": if at == 0 { None } else { self.lead_over(entry) },
            })
        });
        json!({
            "conditions": self.conditions,
            "routers": Vec::from_iter(routers),
            "verdicts": self.verdicts(),
            "doubts": self.doubts,
        })
    }

    pub fn print(&self) {
        for (name, text) in self.conditions.terms() {
            output::line(format!("{name}: {text}"));
        }
        for table in [self.attainments(), self.times()] {
            output::line("");
            output::table(&table);
        }
        output::line("");
        self.verdicts().iter().for_each(output::line);
        output::line(INTERVALS);
        for doubt in &self.doubts {
            output::line(format!("warning: {doubt}"));
        }
    }

    pub fn html(&self) -> String {
        let mut page = Page::new("Routers on running engines");
        for verdict in self.verdicts() {
            page.verdict(&verdict);
        }
        page.doubts(&self.doubts);
        page.table(&self.attainments());
        page.text(&format!(
            "The predictions were saved before the first run. Replay simulates only Cairn's policies. {INTERVALS}"
        ));

        page.heading("Times and cache hits");
        page.table(&self.times());
        page.chart(&self.chart("TTFT", self.conditions.slo_ttft_ms, |request| Some(request.wait_ms)));
        page.chart(&self.chart("TPOT", self.conditions.slo_tpot_ms, |request| request.tpot_ms));

        page.heading("Conditions");
        let mut terms: Vec<(&str, String)> = self.conditions.terms();
        let routers = self.entries.iter();
        terms.extend(routers.map(|entry| (&*entry.name, format!("{}, {}", entry.version, entry.setting))));
        page.terms(&terms);
        page.finish()
    }

    fn lead_over(&self, other: &Entry) -> Option<Interval> {
        let first = self.entries[0].measured.attainment();
        first.lead_over(&other.measured.attainment())
    }

    fn verdicts(&self) -> Vec<String> {
        let first = &self.entries[0].name;
        let of = |other: &Entry| Some(verdict(first, &other.name, self.lead_over(other)?));
        self.entries[1..].iter().filter_map(of).collect()
    }

    fn attainments(&self) -> Vec<Vec<String>> {
        let head = [
            "router",
            "SLO attainment",
            "interval",
            "predicted",
            "runs",
            "requests",
            "unserved",
        ];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        for entry in &self.entries {
            let (measured, predicted) = (entry.measured.figures(), entry.predicted.figures());
            rows.push(vec![
                entry.name.clone(),
                cell(&measured, |own| percent(own.attainment.value)),
                cell(&measured, |own| {
                    format!("{:.1} to {}", own.attainment.low * 100.0, percent(own.attainment.high))
                }),
                cell(&predicted, |own| percent(own.attainment.value)),
                entry.measured.0.len().to_string(),
                cell(&measured, |own| grouped(own.requests as u64)),
                cell(&measured, |own| grouped(own.unserved as u64)),
            ]);
        }
        rows
    }

    fn times(&self) -> Vec<Vec<String>> {
        let head = ["router", "", "TTFT p50", "TTFT p90", "TPOT p50", "TPOT p90", "cached"];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        for entry in &self.entries {
            for (source, runs) in [("measured", &entry.measured), ("predicted", &entry.predicted)] {
                let Some(figures) = runs.figures() else { continue };
                let mut row = vec![entry.name.clone(), source.to_owned()];
                for time in [figures.ttft_ms, figures.tpot_ms] {
                    let percentiles = |ms: Latency| [ms.p50, ms.p90].map(milliseconds);
                    row.extend(time.map_or_else(|| ["-"; 2].map(str::to_owned), percentiles));
                }
                row.push(percent(figures.hit));
                rows.push(row);
            }
        }
        rows
    }

    /// The distribution of a time, over the requests that have it.
    fn chart(&self, name: &str, slo_ms: f64, time: fn(&RequestTimes) -> Option<f64>) -> Chart {
        let series = self.entries.iter().filter_map(|entry| {
            let mut times = entry.measured.times(time);
            times.sort_by(f64::total_cmp);
            let point = |percent: f64| Some((cairn_numbers::quantile_of_sorted(&times, percent / 100.0)?, percent));
            Some(Series {
                name: entry.name.clone(),
                points: (1..=100).map(f64::from).map(point).collect::<Option<_>>()?,
            })
        });
        Chart {
            x: Axis::new(&format!("{name} in ms"), Scale::Logarithmic).mark(slo_ms, "SLO"),
            y: Axis::new(&format!("Requests within a {name}"), Scale::Percent),
            series: series.collect(),
        }
    }
}

fn cell(figures: &Option<Figures>, text: impl Fn(&Figures) -> String) -> String {
    figures.as_ref().map_or_else(|| "-".to_owned(), text)
}

fn verdict(first: &str, other: &str, lead: Interval) -> String {
    let [value, low, high] = [lead.value, lead.low, lead.high].map(|share| share * 100.0);
    if low > 0.0 {
        format!("{first} leads {other} by {value:.1} points of SLO attainment (interval {low:.1} to {high:.1}).")
    } else if high < 0.0 {
        let [value, low, high] = [-value, -high, -low];
        format!("{other} leads {first} by {value:.1} points of SLO attainment (interval {low:.1} to {high:.1}).")
    } else {
        format!(
            "{first} and {other} don't differ clearly: {value:+.1} points for {first} (interval {low:+.1} to {high:+.1})."
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_names_a_leader_only_if_the_interval_excludes_zero() {
        for ([value, low, high], expected) in [
            (
                [0.1, 0.05, 0.15],
                "a leads b by 10.0 points of SLO attainment (interval 5.0 to 15.0).",
            ),
            (
                [-0.1, -0.15, -0.05],
                "b leads a by 10.0 points of SLO attainment (interval 5.0 to 15.0).",
            ),
            (
                [0.1, -0.01, 0.21],
                "a and b don't differ clearly: +10.0 points for a (interval -1.0 to +21.0).",
            ),
        ] {
            assert_eq!(verdict("a", "b", Interval { value, low, high }), expected);
        }
    }
}
