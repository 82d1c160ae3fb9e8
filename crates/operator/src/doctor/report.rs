//! Prints findings as text or JSON.

use cairn_cli::output;
use serde_json::{Value, json};

use super::finding::Finding;
use super::fleet::{Fleet, Skipped};

/// Places that are named; more are counted.
const PLACES_SHOWN: usize = 5;

fn places(places: &[String]) -> String {
    let shown = places[..places.len().min(PLACES_SHOWN)].join(", ");
    match places.len().saturating_sub(PLACES_SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

fn count(number: usize, one: &str) -> String {
    format!("{number} {one}{}", if number == 1 { "" } else { "s" })
}

/// Prints text.
pub fn print(fleet: &Fleet, findings: &[Finding]) {
    for finding in findings {
        output::line(format!(
            "{}: {} [{}]",
            finding.severity.name().to_uppercase(),
            finding.problem,
            finding.check
        ));
        output::line(format!("  where:  {}", places(&finding.places)));
        output::line(format!("  change: {}\n", finding.change));
    }
    for skipped in &fleet.skipped {
        output::line(format!("not checked: {}: {}", places(&skipped.places), skipped.reason));
        output::line(format!("  {}\n", skipped.remedy));
    }
    let checked = [
        count(fleet.members(), "index node"),
        count(fleet.routers.len(), "router"),
        count(fleet.agents.len(), "agent"),
        count(fleet.engines.len(), "engine"),
    ];
    let result = match findings.len() {
        0 => "no findings".to_owned(),
        number => count(number, "finding"),
    };
    output::line(format!("{result} in {}", checked.join(", ")));
}

/// Prints JSON.
pub fn print_json(fleet: &Fleet, findings: &[Finding]) {
    let findings: Vec<Value> = findings
        .iter()
        .map(|finding| {
            json!({"severity": finding.severity.name(), "check": finding.check, "problem": finding.problem,
                   "where": finding.places, "change": finding.change})
        })
        .collect();
    let skipped =
        |skipped: &Skipped| json!({"where": skipped.places, "reason": skipped.reason, "remedy": skipped.remedy});
    let value = json!({
        "findings": findings,
        "not_checked": fleet.skipped.iter().map(skipped).collect::<Value>(),
        "checked": {"index_nodes": fleet.members(), "routers": fleet.routers.len(), "agents": fleet.agents.len(),
                    "engines": fleet.engines.len()},
    });
    output::line(value.to_string());
}
