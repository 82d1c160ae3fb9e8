//! A report as text, JSON and a page. Text and page have the same sentences and tables.

use cairn_page::{Axis, Chart, Page, Scale, Series, grouped, milliseconds, percent};
use serde_json::{Value, json};

use crate::histogram::Percentiles;
use crate::report::{Group, PairResult, Report, Sides};
use crate::tally::Summary;
use crate::words::{counted, range, slo_sentence, slo_words, span};

type Table = Vec<Vec<String>>;

/// Stands for a figure that wasn't measured.
const UNKNOWN: &str = "–";

impl Report {
    /// For a terminal.
    #[must_use]
    pub fn text(&self) -> String {
        let mut parts = vec![self.headlines().join("\n\n")];
        parts.extend(self.explanations().reduce(|a, b| a + "\n" + &b));
        let warnings = self.warnings().into_iter().map(|warning| format!("- {warning}"));
        parts.extend(warnings.reduce(|a, b| a + "\n" + &b));
        parts.extend(
            self.earlier_trial_words()
                .map(|words| format!("The trial before the standby run:\n{words}")),
        );
        parts.extend(self.tables().iter().map(|(_, table)| aligned(table)));
        let settings = self
            .settings()
            .into_iter()
            .map(|(name, text)| format!("{name}: {text}"));
        parts.extend(settings.reduce(|a, b| a + "\n" + &b));
        parts.join("\n\n") + "\n"
    }

    /// All fields, with `sentence`, `conclusion` and `warnings`.
    #[must_use]
    pub fn json(&self) -> Value {
        let mut json =
            json!({ "sentence": self.sentence(), "conclusion": self.conclusion(), "warnings": self.warnings() });
        if let (Some(all), Value::Object(fields)) = (json.as_object_mut(), json!(self)) {
            all.extend(fields);
        }
        json
    }

    /// A page that needs no other file.
    #[must_use]
    pub fn html(&self) -> String {
        let title = match (self.design.simulated, &self.standby) {
            (true, _) => "Simulated trial",
            (false, Some(_)) => "Standby run",
            (false, None) => "Trial",
        };
        let mut page = Page::new(&format!("{title}: Cairn against {}", self.design.rival));
        self.headlines().iter().for_each(|text| page.verdict(text));
        self.explanations().for_each(|text| page.text(&text));
        page.doubts(&self.warnings());
        if let Some(standby) = &self.standby {
            page.heading("The standby run");
            standby.charts().iter().for_each(|chart| page.chart(chart));
        }
        if !self.pairs.is_empty() {
            page.heading("The trial's slices");
            if let Some(words) = self.earlier_trial_words() {
                page.text(&words);
            }
            let mut attainment = Axis::new("SLO attainment in each slice", Scale::Percent);
            if let Some(floor) = self.design.floor {
                attainment = attainment.mark(100.0 * floor, "floor");
            }
            page.chart(&self.chart(attainment, |side| Some(100.0 * side.attainment?)));
            let ttft = Axis::new("TTFT p90 in each slice, in ms", Scale::Linear);
            page.chart(&self.chart(ttft, |side| Some(side.ttft_ms?.p90)));
            let counted_s = self.schedule.counted_ms() as f64 / 1e3;
            let load = Axis::new("Requests per second in each slice", Scale::Linear);
            page.chart(&self.chart(load, |side| {
                (side.requests > 0).then(|| side.requests as f64 / counted_s)
            }));
        }
        for (title, table) in self.tables() {
            page.heading(&title);
            page.table(&table);
        }
        page.heading("How it was measured");
        page.terms(&self.settings());
        page.text(
            "The sides take turns on the same engines, in a random order within each pair of slices. A request counts for the side at which \
             it arrived, with all its waiting. Failed and abandoned requests are misses. The 95 % intervals come from the pairs. The result \
             holds for the load during the trial, and says nothing about a higher peak.",
        );
        page.finish()
    }

    /// The result and the verdict of the last step.
    fn headlines(&self) -> [String; 2] {
        let of_standby = self.standby.as_ref().map(|standby| standby.sentence(self));
        [of_standby.unwrap_or_else(|| self.sentence()), self.conclusion()]
    }

    fn explanations(&self) -> impl Iterator<Item = String> {
        let all = [
            slo_sentence(self.design.slo()),
            self.saving_words(),
            self.next_step_words(),
            self.forecast_words(),
        ];
        all.into_iter().flatten()
    }

    fn earlier_trial_words(&self) -> Option<String> {
        let standby = self.standby.as_ref()?;
        Some(format!("{} {}", self.sentence(), standby.trial_conclusion))
    }

    fn rival_label(&self) -> &str {
        if self.design.rival_is_router {
            "your router"
        } else {
            &self.design.rival
        }
    }

    fn chart(&self, y: Axis, value: impl Fn(&Summary) -> Option<f64>) -> Chart {
        let series = |name: &str, side: fn(&Sides<Summary>) -> &Summary| Series {
            name: name.into(),
            points: (self.pairs.iter())
                .filter_map(|pair| Some((pair.number as f64, value(side(&pair.sides))?)))
                .collect(),
        };
        let is_dropped =
            |pair: &&PairResult| !pair.counts && pair.number as u64 <= self.elapsed_ms / self.schedule.pair_ms();
        let dropped = self.pairs.iter().filter(is_dropped).map(|pair| pair.number as f64);
        Chart {
            x: Axis::new(
                &format!("pair of slices, {} each", span(self.schedule.pair_ms())),
                Scale::Count,
            )
            .shade(dropped.map(|at| (at - 0.5, at + 0.5)), "dropped pair"),
            y,
            series: vec![
                series("Cairn", |sides| &sides.cairn),
                series(self.rival_label(), |sides| &sides.rival),
            ],
        }
    }

    fn tables(&self) -> Vec<(String, Table)> {
        if self.all.cairn.requests + self.all.rival.requests == 0 {
            return Vec::new();
        }
        let mut tables = vec![("All requests".into(), self.overview())];
        if let Some(long) = &self.long_prompts {
            tables.push(("Long prompts".into(), self.groups("", std::slice::from_ref(long))));
        }
        if !self.classes.is_empty() {
            tables.push(("Priority classes".into(), self.groups("priority class", &self.classes)));
        }
        tables
    }

    fn overview(&self) -> Table {
        let row = |name: &str, cell: &dyn Fn(&Summary) -> Option<String>| {
            let cells = [cell(&self.all.cairn), cell(&self.all.rival)];
            let is_known = cells.iter().any(Option::is_some);
            let [cairn, rival] = cells.map(|cell| cell.unwrap_or(UNKNOWN.into()));
            is_known.then(|| vec![name.into(), cairn, rival])
        };
        let engines = [self.design.cairn_engines(), self.design.engines].map(|engines| engines.to_string());
        let mut rows = vec![
            Some(vec![String::new(), "Cairn".into(), self.rival_label().into()]),
            Some(["engines".into()].into_iter().chain(engines).collect()),
            row("requests", &|side| Some(grouped(side.requests))),
            row("SLO attainment", &|side| side.attainment.map(percent)),
            row("late", &|side| {
                Some(grouped(side.requests - side.met - side.failed - side.abandoned))
            }),
            row("failed", &|side| Some(grouped(side.failed))),
            row("abandoned", &|side| Some(grouped(side.abandoned))),
            row("still open", &|side| (side.open > 0).then(|| grouped(side.open))),
            row("cached prompt tokens", &|side| side.cached_share.map(percent)),
        ];
        let mut times = |name: &str, of: fn(&Summary) -> Option<Percentiles>| {
            for (at, percentile) in ["p50", "p90", "p99"].into_iter().enumerate() {
                let cell = |side: &Summary| of(side).map(|ms| milliseconds([ms.p50, ms.p90, ms.p99][at]));
                rows.push(row(&format!("{name} {percentile}"), &cell));
            }
        };
        times("TTFT", |side| side.ttft_ms);
        times("TPOT", |side| side.tpot_ms);
        times("end-to-end", |side| side.end_to_end_ms);
        rows.into_iter().flatten().collect()
    }

    fn groups(&self, title: &str, groups: &[Group]) -> Table {
        let header = [
            title,
            "side",
            "requests",
            "SLO attainment",
            "TTFT p50",
            "TTFT p99",
            "end-to-end p90",
            "difference",
        ];
        let mut rows = vec![header.map(String::from).to_vec()];
        for group in groups {
            let row = |name: &str, label: &str, side: &Summary, difference: Option<String>| {
                let cells = [
                    Some(name.into()),
                    Some(label.into()),
                    Some(grouped(side.requests)),
                    side.attainment.map(percent),
                    side.ttft_ms.map(|ms| milliseconds(ms.p50)),
                    side.ttft_ms.map(|ms| milliseconds(ms.p99)),
                    side.end_to_end_ms.map(|ms| milliseconds(ms.p90)),
                    difference,
                ];
                cells.map(|cell| cell.unwrap_or(UNKNOWN.into())).to_vec()
            };
            rows.push(row(
                &group.name,
                "Cairn",
                &group.sides.cairn,
                group.difference.map(range),
            ));
            rows.push(row("", self.rival_label(), &group.sides.rival, Some(String::new())));
        }
        rows
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let (design, schedule) = (&self.design, &self.schedule);
        let slices = format!(
            "{} each, with a warm-up of {} that doesn't count. The result has {} of {}.",
            span(schedule.slice_ms()),
            span(schedule.warm_up_ms()),
            self.pairs_counted,
            counted(schedule.pairs() as u64, "pair")
        );
        let all = [
            ("Pool", design.pool.clone()),
            ("SLOs", slo_words(design.slo())),
            ("Slices", slices),
            ("Margin", self.margin_words()),
            ("Floor", design.floor_words()),
        ];
        all.into_iter().filter(|(_, text)| !text.is_empty()).collect()
    }
}

/// The first column is aligned to the left, the others to the right.
fn aligned(table: &Table) -> String {
    let width = |column: usize| table.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let lines = table.iter().map(|row| {
        let cells = row.iter().enumerate().map(|(column, cell)| match column {
            0 => format!("{cell:<0$}", width(column)),
            _ => format!("  {cell:>0$}", width(column)),
        });
        cells.collect::<String>().trim_end().to_owned()
    });
    lines.collect::<Vec<_>>().join("\n")
}
