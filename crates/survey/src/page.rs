//! A report for people: the same parts as text and as one HTML page.

use cairn_page::Page;

use crate::report::{PoolReport, Report, SHARE_MIN, Saving};

/// Engines that are named for one problem.
const PLACES_MAX: usize = 3;
/// For readers who haven't run the survey themselves.
const TERMS: [(&str, &str); 5] = [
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
        "The share with less or more usable memory, and with its variation during the survey.",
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
    /// A paragraph.
    Text(String),
    /// The cells of each row, and the share that it shows. The first row is the header.
    Table(Vec<(Vec<String>, Option<f64>)>),
}

impl Report {
    /// Its parts, in their order.
    #[must_use]
    pub fn parts(&self) -> Vec<Part> {
        let pools = self.pools.iter().flat_map(|pool| pool.parts(self.duration_s));
        let heading = (!self.problems.is_empty()).then(|| Part::Heading("Not read".into()));
        let problems = self.problems.iter().map(|problem| {
            let (named, others) = problem.places.split_at(problem.places.len().min(PLACES_MAX));
            let others = (!others.is_empty()).then(|| format!(" and {} more", others.len()));
            let (named, others) = (named.join(", "), others.unwrap_or_default());
            Part::Text(format!("{named}{others}: {}", problem.problem))
        });
        pools.chain(heading).chain(problems).collect()
    }

    /// A page that needs no other file. It begins with `about`, which says how the survey ran.
    #[must_use]
    pub fn html(&self, about: &str) -> String {
        let mut page = Page::new("Cairn survey");
        page.text(about);
        for part in self.parts() {
            match part {
                Part::Heading(text) => page.heading(&text),
                Part::Verdict(text) => page.verdict(&text),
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
        let Some(routing) = &self.routing else {
            let text =
                "No block was stored, so there is no result. The engines were idle, or their KV events didn't arrive.";
            return vec![heading, Part::Verdict(text.into())];
        };
        let of_all = self.prompt_tokens.map(|all| format!(" of {}", amount(all)));
        let took = self
            .prefill_s
            .map(|seconds| format!(", which took {} of engine time", time(seconds)));
        let summary = format!(
            "In {}, the engines computed {}{} prompt tokens{}. The survey understood {} of their traffic.",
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
        let parts = [
            heading,
            Part::Verdict(self.verdict(routing)),
            Part::Text(summary),
            Part::Table(rows),
        ];
        parts
            .into_iter()
            .chain(self.notes.iter().cloned().map(Part::Text))
            .collect()
    }

    fn verdict(&self, routing: &Saving) -> String {
        let most = self.tiers.last().map_or(0.0, |tier| tier.saving.share);
        let is_enough = |share: f64| share >= routing.share + SHARE_MIN && share >= most - SHARE_MIN;
        let tier = self.tiers.iter().find(|tier| is_enough(tier.saving.share)).map(|tier| {
            let (multiple, share) = (tier.multiple, percent(tier.saving.share));
            format!("With a CPU tier or a store of {multiple} times the GPU caches, it would save about {share}.")
        });
        match (routing.share >= SHARE_MIN, tier) {
            (false, None) => {
                "Cairn would save next to no prefill here: the engines hardly compute anything twice.".into()
            }
            (false, Some(tier)) => format!("Cairn's routing alone would save next to no prefill. {tier}"),
            (true, tier) => {
                let tier = tier.unwrap_or_else(|| "A tier would add little.".into());
                format!(
                    "Cairn's routing would save about {} of the prefill. {tier}",
                    percent(routing.share)
                )
            }
        }
    }
}

fn row(name: String, saving: &Saving) -> (Vec<String>, Option<f64>) {
    let range = format!("{:.0} to {}", 100.0 * saving.low, percent(saving.high));
    let engine_time = saving.engine_s.map_or_else(|| "unknown".into(), time);
    let cells = vec![name, percent(saving.share), range, amount(saving.tokens), engine_time];
    (cells, Some(saving.share))
}

fn percent(share: f64) -> String {
    format!("{:.0} %", 100.0 * share)
}

fn amount(count: u64) -> String {
    match count {
        0..1_000 => count.to_string(),
        1_000..1_000_000 => format!("{},{:03}", count / 1_000, count % 1_000),
        1_000_000..1_000_000_000 => format!("{:.1} million", count as f64 / 1e6),
        _ => format!("{:.1} billion", count as f64 / 1e9),
    }
}

fn time(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        ..120.0 => format!("{seconds:.0} s"),
        ..7_200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3_600.0),
    }
}
