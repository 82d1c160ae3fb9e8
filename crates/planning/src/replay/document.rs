//! The parts of a report, which the terminal and the HTML page show alike.

use std::time::{SystemTime, UNIX_EPOCH};

use cairn_cli::output;
use cairn_page::{Chart, Page};
use chrono::DateTime;

/// A part of a report.
pub enum Part {
    Heading(String),
    Verdict(String),
    Doubts(Vec<String>),
    Text(String),
    /// Pairs of name and value.
    Terms(Vec<(&'static str, String)>),
    /// The first row is the header.
    Table(Vec<Vec<String>>),
    Code(String),
    /// A chart, shown only on the HTML page.
    Chart(Box<Chart>),
}

impl Part {
    /// Sentences with numbers of engines. With a caveat, only that stands out.
    pub fn answer(caveat: Option<String>, sentences: impl IntoIterator<Item = String>) -> Vec<Self> {
        let part = if caveat.is_some() { Self::Text } else { Self::Verdict };
        caveat
            .map(Self::Verdict)
            .into_iter()
            .chain(sentences.into_iter().map(part))
            .collect()
    }

    pub fn print(&self) {
        match self {
            Self::Heading(text) => output::line(format!("\n{text}")),
            Self::Verdict(text) | Self::Text(text) => output::line(text),
            Self::Doubts(doubts) => doubts.iter().for_each(|doubt| output::line(format!("  ! {doubt}"))),
            Self::Terms(terms) => terms
                .iter()
                .for_each(|(name, text)| output::line(format!("  {name}: {text}"))),
            Self::Table(rows) => output::table(rows),
            Self::Code(text) => text.lines().for_each(|line| output::line(format!("    {line}"))),
            Self::Chart(_) => {}
        }
    }

    pub fn add_to(&self, page: &mut Page) {
        match self {
            Self::Heading(text) => page.heading(text),
            Self::Verdict(text) => page.verdict(text),
            Self::Doubts(doubts) => page.doubts(doubts),
            Self::Text(text) => page.text(text),
            Self::Terms(terms) => page.terms(terms),
            Self::Table(rows) => page.table(rows),
            Self::Code(text) => page.code(text),
            Self::Chart(chart) => page.chart(chart),
        }
    }
}

/// A page with `parts`, then the `details`, and then the words that readers may not know.
pub fn page(title: &str, parts: &[Part], details: impl FnOnce(&mut Page)) -> String {
    let mut page = Page::new(title);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    if let Some(date) = DateTime::from_timestamp(now.as_secs() as i64, 0) {
        page.text(&format!(
            "Made on {} (UTC) by Cairn {}.",
            date.date_naive(),
            env!("CARGO_PKG_VERSION")
        ));
    }
    parts.iter().for_each(|part| part.add_to(&mut page));
    details(&mut page);
    page.heading("Terms");
    page.terms(&[
        (
            "Engine",
            "One running copy of the model, with its GPUs. A data-parallel (DP) group is one engine.",
        ),
        ("Policy", "The rule by which a router chooses an engine for a request."),
        (
            "kv",
            "Cairn's policy. It prefers engines that have the beginning of a prompt cached, and spreads the load.",
        ),
        (
            "Without SLOs",
            "The routers have no SLOs in their settings, so they don't route by them.",
        ),
        (
            "CPU tier, store",
            "Further caches, in the memory of each host or shared by all engines.",
        ),
        (
            "P/D split",
            "Prefill/decode disaggregation: some engines compute the prompts, and others generate the responses. Aggregated engines do both.",
        ),
        (
            "TTFT, TPOT",
            "Time to first token, and time per output token after the first.",
        ),
        (
            "p50, p90, p99",
            "The time that 50, 90 or 99 % of the requests don't exceed.",
        ),
        (
            "SLO attainment",
            "The share of the requests that meet the service level objectives (SLOs) for TTFT and TPOT.",
        ),
    ]);
    page.finish()
}
