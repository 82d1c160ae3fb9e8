//! A report for people: the same parts as text and as one HTML page.

use cairn_page::Page;

use crate::report::{PoolReport, Report, Saving};
use crate::words::{amount, listed, percent, range, time};

/// Definitions for readers who haven't run the survey.
const TERMS: [(&str, &str); 6] = [
    (
        "prefill",
        "Computing a prompt. Tokens that an engine has cached need none.",
    ),
    (
        "routing",
        "Cairn sends each request to an engine that has its beginning cached, and spreads the load.",
    ),
    (
        "tier",
        "A further cache in CPU memory or a shared store. Its size is for all engines together.",
    ),
    (
        "range",
        "The share with less or more usable memory, with its variation over time, and with all that the survey couldn't read.",
    ),
    (
        "the engines' time",
        "The time of all workers together, whether they were busy or not.",
    ),
    (
        "understood",
        "The share of all computed tokens that the survey could compare with others.",
    ),
];

/// A part of a report.
#[derive(Clone, PartialEq, Debug)]
pub enum Part {
    /// A heading.
    Heading(String),
    /// The conclusion for a pool.
    Verdict(String),
    /// What limits that conclusion.
    Doubts(Vec<String>),
    /// A paragraph.
    Text(String),
    /// The cells of each row, and the row's share. The first row is the header.
    Table(Vec<(Vec<String>, Option<f64>)>),
}

impl Report {
    /// The report's parts, in order.
    #[must_use]
    pub fn parts(&self) -> Vec<Part> {
        let pools = self.pools.iter().flat_map(|pool| pool.parts(self.duration_s));
        let heading = (!self.problems.is_empty()).then(|| Part::Heading("Not read".into()));
        let problems = self
            .problems
            .iter()
            .map(|problem| Part::Text(format!("{}: {}", listed(&problem.places), problem.problem)));
        let nothing = self
            .pools
            .is_empty()
            .then(|| Part::Verdict("There is no result. No engine could be read.".into()));
        pools.chain(nothing).chain(heading).chain(problems).collect()
    }

    /// A page that needs no other file. The page begins with `about`, which says how the survey ran.
    #[must_use]
    pub fn html(&self, about: &str) -> String {
        let mut page = Page::new("Cairn survey");
        page.text(about);
        for part in self.parts() {
            match part {
                Part::Heading(text) => page.heading(&text),
                Part::Verdict(text) => page.verdict(&text),
                Part::Doubts(notes) => page.doubts(&notes),
                Part::Text(text) => page.text(&text),
                Part::Table(rows) => page.table_with_bars(&rows),
            }
        }
        page.heading("Terms");
        page.terms(&TERMS);
        page.finish()
    }
}

impl PoolReport {
    fn parts(&self, duration_s: f64) -> Vec<Part> {
        let workers = format!("{} worker{}", self.workers, if self.workers == 1 { "" } else { "s" });
        let (engine, caches) = (self.engine, amount(self.capacity_tokens));
        let heading = Part::Heading(format!(
            "{}: {workers} of {engine}, with caches of {caches} tokens in all",
            self.model
        ));
        let mut parts = vec![heading, Part::Verdict(self.verdict.clone())];
        parts.extend((!self.notes.is_empty()).then(|| Part::Doubts(self.notes.clone())));
        parts.push(Part::Text(self.next_step.clone()));
        let Some(routing) = &self.routing else { return parts };
        let of_all = self.prompt_tokens.map(|all| format!(" of {}", amount(all)));
        let took = self
            .prefill_s
            .map(|seconds| format!(", which took {} of engine time", time(seconds)));
        let summary = format!(
            "In {}, the engines that were read computed {}{} prompt tokens{}. The survey understood {} of all traffic.",
            time(duration_s),
            amount(self.computed_tokens),
            of_all.unwrap_or_default(),
            took.unwrap_or_default(),
            percent(self.understood),
        );
        let header = ["avoidable by", "share", "range", "tokens", "engine time"];
        let mut rows = vec![
            (header.map(str::to_owned).to_vec(), None),
            row("routing".into(), routing),
        ];
        rows.extend(self.tiers.iter().map(|tier| {
            let name = format!("routing and a tier of {} tokens", amount(tier.size_tokens));
            row(name, &tier.saving)
        }));
        parts.extend([Part::Text(summary), Part::Table(rows)]);
        parts
    }
}

fn row(name: String, saving: &Saving) -> (Vec<String>, Option<f64>) {
    let range = range(saving.low, saving.high);
    let engine_time = saving.engine_s.map_or_else(|| "unknown".into(), time);
    let cells = vec![name, percent(saving.share), range, amount(saving.tokens), engine_time];
    (cells, Some(saving.share))
}
