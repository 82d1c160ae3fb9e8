//! Finds tenants whose prompts change between turns, so that engines compute much of them again.

use std::collections::BTreeMap;

use cairn_checks::Check;
use cairn_misses::Cause;

use super::list::{Findings, WARNING};
use crate::metrics::savings::Savings;

/// The names of these findings are this, and a cause.
const CHECK_PREFIX: &str = "lost_hits_";
/// Maximum number of tenants that a finding names, the worst first.
const TENANTS_MAX: usize = 5;

/// Whether a finding is one of these. Only clients can correct them, so they fire no alert.
pub(super) fn is_check(check: &str) -> bool {
    check.starts_with(CHECK_PREFIX)
}

pub(super) fn check(savings: &Savings, is_training: bool, findings: &mut Findings) {
    let mut found = BTreeMap::<(String, Cause), Vec<(String, f64)>>::new();
    for (account, loss) in savings.large_losses() {
        // A trainer changes the salt or the adapter with each update of the weights.
        if !is_training || loss.cause != Cause::Settings {
            let tenants = found.entry((account.pool().to_owned(), loss.cause)).or_default();
            tenants.push((account.tenant().to_owned(), loss.share));
        }
    }
    for ((pool, cause), tenants) in found {
        findings.pool = pool;
        if let Some(check) = check_of(cause) {
            findings.add(WARNING, check, problem(cause, tenants), cause.remedy());
        }
    }
    findings.pool.clear();
}

/// `None` for the causes that are no change of a prompt, and so no loss.
fn check_of(cause: Cause) -> Option<Check> {
    match cause {
        Cause::SystemPrompt => Some(Check::LostHitsSystemPrompt),
        Cause::Tools => Some(Check::LostHitsTools),
        Cause::ToolsOrder => Some(Check::LostHitsToolsOrder),
        Cause::History => Some(Check::LostHitsHistory),
        Cause::Settings => Some(Check::LostHitsSettings),
        Cause::Template => Some(Check::LostHitsTemplate),
        Cause::New | Cause::OtherWorker | Cause::Evicted | Cause::Unknown => None,
    }
}

fn problem(cause: Cause, mut tenants: Vec<(String, f64)>) -> String {
    tenants.sort_by(|a, b| b.1.total_cmp(&a.1));
    let share = |(tenant, share): &(String, f64)| match tenant.as_str() {
        "" => format!("{:.0} %", 100.0 * share),
        _ => format!("{:.0} % for tenant {tenant}", 100.0 * share),
    };
    let mut shares: Vec<String> = tenants.iter().take(TENANTS_MAX).map(share).collect();
    if tenants.len() > TENANTS_MAX {
        shares.push(format!("less for {} more", tenants.len() - TENANTS_MAX));
    }
    let shares = shares.join(", ");
    format!(
        "{}, so engines computed recent prompt tokens again: {shares}",
        cause.text()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_has_the_check_with_its_name() {
        for cause in Cause::ALL {
            let expected = cause.is_change().then(|| format!("{CHECK_PREFIX}{}", cause.as_str()));
            assert_eq!(check_of(cause).map(Check::name), expected.as_deref());
        }
    }

    #[test]
    fn problem_names_the_worst_tenants() {
        let tenants = (1..=7).map(|n| (format!("t{n}"), f64::from(n) / 10.0)).collect();
        let text = problem(Cause::Tools, tenants);
        assert!(text.contains("again: 70 % for tenant t7, 60 % for tenant t6"), "{text}");
        assert!(text.ends_with("30 % for tenant t3, less for 2 more"), "{text}");
        assert!(problem(Cause::Tools, vec![(String::new(), 0.5)]).ends_with("again: 50 %"));
    }
}
