//! The results of all routers, as JSON and as Markdown tables.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use serde::Serialize;

use super::measurement::{Conditions, Measurement};
use super::results::Results;
use super::sizing::{self, Need, SHARE};
use crate::live::markdown;
use crate::live::targets::Target;

/// The whole report, ordered by load, users and router.
#[derive(Serialize)]
pub struct Report {
    pub measurements: Vec<Entry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub engines_needed: Vec<Need>,
}

/// The run with the median goodput of a router with one setting.
#[derive(Serialize)]
pub struct Entry {
    #[serde(flatten)]
    pub run: Measurement,
    /// See [`Target::row`].
    #[serde(skip)]
    pub row: String,
    /// Goodput of each run, in ascending order.
    pub goodput_rps_runs: Vec<f64>,
    /// Whether no other setting of the router has more goodput under the same conditions.
    pub best: bool,
}

impl Report {
    pub fn new<'a>(points: impl Iterator<Item = &'a Conditions>, targets: &[Target<'_>], results: &Results) -> Self {
        let rps = |run: &Measurement| run.figures.goodput.rps;
        let mut measurements = Vec::new();
        for conditions in points {
            let entries = targets.iter().filter_map(|target| {
                let mut runs: Vec<&Measurement> = results.of(conditions, target).collect();
                runs.sort_by(|a, b| rps(a).total_cmp(&rps(b)));
                Some(Entry {
                    run: (*runs.get(runs.len() / 2)?).clone(),
                    row: target.row.clone(),
                    goodput_rps_runs: runs.into_iter().map(rps).collect(),
                    best: false,
                })
            });
            let mut entries: Vec<Entry> = entries.collect();
            for target in targets {
                let settings = entries.iter_mut().filter(|entry| entry.row == target.row);
                if let Some(best) = settings.max_by(|a, b| rps(&a.run).total_cmp(&rps(&b.run))) {
                    best.best = true;
                }
            }
            measurements.append(&mut entries);
        }
        Self {
            measurements,
            engines_needed: Vec::new(),
        }
    }

    /// One table for each load and number of users.
    pub fn to_markdown(&self) -> String {
        let Some(first) = self.measurements.first() else {
            return "Nothing was measured.".to_owned();
        };
        let conditions = &first.run.conditions;
        let later = match (conditions.slo_tpot_us as f64 / 1e3, conditions.no_stream) {
            (0.0, _) => String::new(),
            (ms, false) => format!(", and each later one within {ms} ms on average"),
            (ms, true) => format!(", plus {ms} ms for each later one: without a stream, all arrive together"),
        };
        let engines = if self.engines_needed.is_empty() {
            conditions.engines.to_string()
        } else {
            "There are".to_owned()
        };
        let mut text = format!(
            "{engines} {} with caches of {} tokens behind each router. A request is good if it is served and has its first \
             token within {} ms{later}. Times to the first token are in s, as p50 / p90 / longest. They include all waiting and repeating; \
             an unanswered request counts with its wait until the end. Times per output token (TPOT) and of whole responses \
             (E2E) are p50 / p90.\n",
            conditions.engine.label(),
            conditions.capacity_tokens,
            conditions.slo_ttft_ms,
        );
        if !self.engines_needed.is_empty() {
            let (percent, table) = (SHARE * 100.0, sizing::table(&self.engines_needed));
            // Writing to a string does not fail.
            let _ = write!(text, "\n### Engines for {percent} % of good requests\n\n{table}");
        }
        for entries in self.measurements.chunk_by(|a, b| a.run.conditions == b.run.conditions) {
            // Writing to a string does not fail.
            let _ = write!(
                text,
                "\n### {}\n\n{}{}",
                entries[0].run.conditions,
                warnings(entries),
                table(entries)
            );
        }
        text.trim_end().to_owned()
    }
}

fn warnings(entries: &[Entry]) -> String {
    let mut text = String::new();
    if entries.iter().any(|entry| entry.run.cpu_too_busy) {
        text += "**Not reliable:** processes waited for a CPU. Run it on an idle machine, or with --one-by-one.\n\n";
    }
    if entries.iter().any(|entry| entry.run.figures.ran_out) {
        text += "**Not reliable:** users found no conversation left. Use a longer trace or a shorter --duration.\n\n";
    }
    for Entry { run, .. } in entries.iter().filter(|entry| !entry.run.figures.is_steady()) {
        let ([first, second], router) = (run.figures.waiting_by_half, &run.router);
        // Writing to a string does not fail.
        let _ = write!(
            text,
            "**Not steady:** behind {router}, {first:.0} requests waited in the first half and {second:.0} in the second. \
             Use a longer --warmup and --duration.\n\n"
        );
    }
    for Entry { run, .. } in entries.iter().filter(|entry| entry.run.requests_by_rank.contains(&0)) {
        let (router, requests) = (&run.router, &run.requests_by_rank);
        // Writing to a string does not fail.
        let _ = write!(
            text,
            "**Idle ranks:** behind {router}, the ranks finished {requests:?} requests. Use more load or another setting.\n\n"
        );
    }
    text
}

fn table(entries: &[Entry]) -> String {
    let groups: BTreeSet<&String> = entries
        .iter()
        .flat_map(|entry| entry.run.figures.ttft_ms.keys())
        .collect();
    let head = [
        "router",
        "good/s",
        "good %",
        "good tokens/s",
        "served",
        "unanswered",
        "cached %",
    ]
    .into_iter();
    let head = head.chain(groups.iter().map(|group| group.as_str()));
    let head = head.chain(["TPOT ms", "E2E s", "waiting", "refusals", "errors"]);
    let mut rows = vec![head.map(str::to_owned).collect()];
    for Entry { run, .. } in entries {
        let figures = &run.figures;
        let mut row = vec![
            run.router.clone(),
            format!("{:.1}", figures.goodput.rps),
            format!("{:.0}", figures.goodput.request_share * 100.0),
            format!("{:.0}", figures.goodput.prompt_tokens_per_s),
            figures.served.to_string(),
            figures.unanswered.to_string(),
            format!("{:.0}", figures.hit * 100.0),
        ];
        row.extend(groups.iter().map(|group| match figures.ttft_ms.get(*group) {
            Some(ms) => format!("{:.2} / {:.2} / {:.1}", ms.p50 / 1e3, ms.p90 / 1e3, ms.max / 1e3),
            None => "-".to_owned(),
        }));
        row.extend(
            [(figures.tpot_ms, 1.0), (figures.e2e_ms, 1e3)].map(|(ms, unit_ms)| match ms {
                Some(ms) => format!("{:.2} / {:.2}", ms.p50 / unit_ms, ms.p90 / unit_ms),
                None => "-".to_owned(),
            }),
        );
        row.push(format!("{:.1}", figures.waiting_mean));
        row.extend([figures.refusals, figures.errors].map(|count| count.to_string()));
        rows.push(row);
    }
    markdown::table(&rows)
}
