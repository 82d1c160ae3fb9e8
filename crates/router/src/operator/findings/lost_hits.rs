//! Finds tenants whose prompts change between turns, so that engines compute much of them again.

use std::collections::BTreeMap;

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
        let check = format!("{CHECK_PREFIX}{}", cause.as_str());
        findings.add(WARNING, &check, problem(cause, tenants), cause.remedy());
    }
    findings.pool.clear();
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
    fn problem_names_the_worst_tenants() {
        let tenants = (1..=7).map(|n| (format!("t{n}"), f64::from(n) / 10.0)).collect();
        let text = problem(Cause::Tools, tenants);
        assert!(text.contains("again: 70 % for tenant t7, 60 % for tenant t6"), "{text}");
        assert!(text.ends_with("30 % for tenant t3, less for 2 more"), "{text}");
        assert!(problem(Cause::Tools, vec![(String::new(), 0.5)]).ends_with("again: 50 %"));
    }
}
