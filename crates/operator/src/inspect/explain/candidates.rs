//! Prints the candidates of a decision with their costs, and why tokens weren't cached.

use cairn_cli::output;
use cairn_router::pages::explanation::{Candidate, Explanation};
use cairn_routing::IneligibleReason;

/// Candidates that are shown without `--all`.
const SHOWN_MAX: usize = 16;
/// Explains the terms of the cost that are no times of the request itself.
const LEGEND: &str = "The lowest cost wins. The penalty is the price of delaying other requests, and the risk is the price of expected SLO misses.";
/// Width of the output in columns.
const WIDTH: usize = 120;

/// The two lines of a column's head, whether the column is shown even if 0 for all candidates, and a candidate's cell.
type Column = (&'static str, &'static str, bool, fn(&Candidate) -> String);

const COLUMNS: [Column; 22] = [
    ("WORKER", "", true, |c| c.terms.worker.clone()),
    ("GPU", "TOKENS", true, |c| c.terms.gpu_tokens.to_string()),
    ("CPU", "TOKENS", false, |c| c.terms.cpu_tokens.to_string()),
    ("PEER", "TOKENS", false, |c| c.terms.peer_tokens.to_string()),
    ("SHARED", "TOKENS", false, |c| c.terms.shared_tokens.to_string()),
    ("OF THAT", "INFERRED", false, |c| c.terms.inferred_tokens.to_string()),
    ("QUEUE", "ms", true, |c| decimal(c.terms.queue_ms)),
    ("PREFILL", "ms", true, |c| decimal(c.terms.prefill_ms)),
    ("FETCH", "ms", false, |c| decimal(c.terms.fetch_ms)),
    ("TRANSFER", "ms", false, |c| decimal(c.terms.transfer_ms)),
    ("PENALTY", "ms", true, |c| decimal(c.terms.load_penalty_ms)),
    ("BATCH", "ms", false, |c| decimal(c.terms.batch_ms)),
    ("MEMORY", "ms", false, |c| decimal(c.terms.memory_ms)),
    ("SLOW", "ms", false, |c| decimal(c.terms.slowdown_ms)),
    ("OTHERS", "AT RISK", false, |c| decimal(c.terms.others_at_risk)),
    ("OWN", "RISK", false, |c| decimal(c.terms.own_risk)),
    ("RISK", "ms", false, |c| decimal(c.terms.risk_ms)),
    ("CREDIT", "ms", false, |c| decimal(c.terms.replication_credit_ms)),
    ("COST", "ms", true, |c| decimal(c.terms.cost_ms)),
    ("WAITS", "FOR", false, obstacle),
    ("INELIGIBLE", "", false, |c| {
        c.terms.ineligible_reason.clone().unwrap_or_default()
    }),
    ("NO CACHE HIT", "", false, no_hit_reasons),
];

/// `workers` is the number of all candidates, of which the explanation may have only the best.
pub(super) fn print(explanation: &Explanation, workers: usize, ttft_slo_ms: Option<u64>, shows_all: bool) {
    let is_chosen = |candidate: &Candidate| candidate.terms.worker == explanation.chosen;
    let mut candidates = explanation.candidates.clone();
    if workers > SHOWN_MAX {
        candidates.sort_by_key(|candidate| {
            let terms = &candidate.terms;
            let is_named = is_chosen(candidate) || explanation.decode.as_ref() == Some(&terms.worker);
            (!is_named, !terms.eligible, (terms.cost_ms * 1e3) as u64)
        });
        candidates.truncate(if shows_all { usize::MAX } else { SHOWN_MAX });
    }
    if explanation.decode.is_some() {
        // The role only keeps a worker from whole requests.
        for candidate in &mut candidates {
            let reason = &mut candidate.terms.ineligible_reason;
            reason.take_if(|reason| reason == IneligibleReason::Role.as_str());
        }
    }

    for rows in table(&candidates) {
        output::line("");
        output::table(&rows);
    }
    if workers > candidates.len() {
        output::line(format!("these are the best {} of {workers} workers", candidates.len()));
    }
    if !candidates.is_empty() {
        wrapped(LEGEND);
    }

    print_causes(explanation, ttft_slo_ms);
    let has_hit = explanation
        .chosen_candidate()
        .is_some_and(|chosen| chosen.why_zero.is_none());
    let place = if has_hit { " on other workers" } else { "" };
    for advice in advice(&candidates) {
        wrapped(&format!("no cache hit{place}: {advice}"));
    }
}

/// Prints why prompt tokens are computed. Each cause has its tokens' share of the chosen worker's estimated prefill.
fn print_causes(explanation: &Explanation, ttft_slo_ms: Option<u64>) {
    let causes = explanation.computed.as_deref().unwrap_or_default();
    let all_tokens = causes.iter().map(|cause| cause.tokens).sum::<u64>().max(1) as f64;
    let prefill_ms = explanation.chosen_candidate().map(|chosen| chosen.terms.prefill_ms);
    if !causes.is_empty() {
        output::line("");
    }
    if let (Some(prefill_ms), Some(slo_ms)) = (prefill_ms, ttft_slo_ms)
        && prefill_ms > slo_ms as f64
    {
        output::line(format!(
            "the prefill alone takes about {prefill_ms:.0} ms, which exceeds the TTFT SLO"
        ));
    }
    for cause in causes {
        let time = prefill_ms.map(|ms| format!(" (about {:.0} ms)", ms * cause.tokens as f64 / all_tokens));
        let separator = if cause.remedy.is_empty() { "" } else { "; " };
        wrapped(&format!(
            "computed {} tokens{}: {}{separator}{}",
            cause.tokens,
            time.unwrap_or_default(),
            cause.text,
            cause.remedy
        ));
    }
}

/// The candidates as rows. Columns that don't fit go into further tables below.
fn table(candidates: &[Candidate]) -> Vec<Vec<Vec<String>>> {
    let column = |(top, bottom, is_fixed, cell): Column| {
        let cells: Vec<String> = candidates.iter().map(cell).collect();
        let is_used = cells.iter().any(|cell| !["", "0", "0.00"].contains(&cell.as_str()));
        (is_fixed || is_used).then(|| [vec![top.to_owned(), bottom.to_owned()], cells].concat())
    };
    let width = |column: &Vec<String>| column.iter().map(|cell| cell.chars().count() + 2).max().unwrap_or(0);
    let mut columns = COLUMNS.into_iter().filter_map(column);
    let names = columns.next().unwrap_or_default();
    let mut tables = vec![vec![names.clone()]];
    for column in columns {
        match tables.last_mut() {
            Some(last) if last.iter().map(width).sum::<usize>() + width(&column) <= WIDTH + 2 => last.push(column),
            Some(_) | None => tables.push(vec![names.clone(), column]),
        }
    }
    let rows = |columns: Vec<Vec<String>>| {
        let rows = (0..names.len()).map(|row| columns.iter().map(|column| column[row].clone()).collect::<Vec<_>>());
        rows.filter(|row| row.iter().any(|cell| !cell.is_empty())).collect()
    };
    tables.into_iter().map(rows).collect()
}

fn decimal(number: f64) -> String {
    format!("{number:.2}")
}

/// What the request would have to wait for on this worker.
fn obstacle(candidate: &Candidate) -> String {
    let later = candidate.fits.iter().flatten().find(|fit| fit.when == "later");
    later.and_then(|fit| fit.why.clone()).unwrap_or_default()
}

fn no_hit_reasons(candidate: &Candidate) -> String {
    let reasons = candidate.why_zero.iter().flatten();
    Vec::from_iter(reasons.map(|reason| reason.why.as_str())).join(", ")
}

/// The reasons why candidates have no cache hit, each once, with what to check.
fn advice(candidates: &[Candidate]) -> Vec<String> {
    let mut lines = Vec::new();
    for reason in candidates.iter().flat_map(|candidate| &candidate.why_zero).flatten() {
        let text = format!("{}: {}", reason.why, reason.advice);
        if !lines.contains(&text) {
            lines.push(text);
        }
    }
    lines
}

/// Prints a text in lines that fit.
fn wrapped(text: &str) {
    let mut line = String::new();
    for word in text.split(' ') {
        if line.chars().count() + word.chars().count() > WIDTH {
            output::line(std::mem::replace(&mut line, "  ".to_owned()).trim_end());
        }
        line.extend([word, " "]);
    }
    output::line(line.trim_end());
}
