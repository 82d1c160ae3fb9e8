//! What Cairn's turns change for clients, as all routers have reported during one run.

use std::collections::BTreeMap;

use cairn_router::trial::{ClientChange, Page, Request, Side};

use crate::client_changes;

/// Findings about requests that always pass through, and so may reach the spare engines.
const UNCOUNTED: [&str; 2] = ["switch_models", "switch_paths"];
/// The report names key checks if more than one of Cairn's requests in this many has waited for one.
const CHECKED_ONE_IN: u64 = 100;

/// The latest change of each kind.
#[derive(Default)]
pub struct Changes {
    by_check: BTreeMap<String, ClientChange>,
    are_accepted: bool,
    /// The ended requests of Cairn's turns, those that waited for a key check, and the sum of their waits.
    requests: u64,
    checked: u64,
    checks_ms: f64,
}

impl Changes {
    pub fn add(&mut self, pages: &[Page]) {
        for change in pages.iter().flat_map(|page| &page.changes) {
            let known = self
                .by_check
                .entry(change.check.clone())
                .or_insert_with(|| change.clone());
            if change.is_immediate || !known.is_immediate {
                known.clone_from(change);
            }
        }
    }

    /// Call once for each ended request that counts.
    pub fn count(&mut self, request: &Request) {
        if request.side == Some(Side::Cairn) {
            self.requests += 1;
            self.checked += u64::from(request.key_check_ms.is_some());
            self.checks_ms += request.key_check_ms.unwrap_or(0.0);
        }
    }

    /// Prints the changes. Fails if the run shouldn't begin.
    pub fn confirm(&mut self, are_accepted: bool, is_standby: bool) -> anyhow::Result<()> {
        self.are_accepted = are_accepted;
        client_changes::confirm(&Vec::from_iter(self.by_check.values().cloned()), are_accepted)?;
        anyhow::ensure!(
            !(is_standby && self.may_use_spare_engines()),
            "in the last day, requests for models or paths that Cairn lacks have passed through, and such requests may use the engines on \
             standby. The notes above name them. Add --accept-changes if they have stopped, or don't reach this pool's engines"
        );
        Ok(())
    }

    /// Whether requests outside of the run may reach its spare engines.
    pub fn may_use_spare_engines(&self) -> bool {
        !self.are_accepted && UNCOUNTED.iter().any(|check| self.by_check.contains_key(*check))
    }

    pub fn notes(&self) -> impl Iterator<Item = String> {
        let checks = (self.checked * CHECKED_ONE_IN > self.requests).then(|| {
            format!(
                "{} of Cairn's {} requests first waited for a key check at the other router, {:.0} ms on average. That time counts \
                 against Cairn, and ends with pass_through_url. A trial behind that router needs no key checks (docs/switching.md).",
                self.checked,
                self.requests,
                self.checks_ms / self.checked as f64
            )
        });
        self.by_check.values().map(client_changes::in_words).chain(checks)
    }
}

/// Whether clients would notice a change at once.
pub fn has_immediate(pages: &[Page]) -> bool {
    pages
        .iter()
        .flat_map(|page| &page.changes)
        .any(|change| change.is_immediate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_stops_only_a_standby_run() {
        let alias = ClientChange {
            check: "switch_models".into(),
            is_immediate: false,
            problem: String::new(),
            remedy: String::new(),
        };
        let mut changes = Changes::default();
        changes.by_check.insert(alias.check.clone(), alias);
        let begins = [(false, false), (false, true), (true, true)]
            .map(|(accepts, is_standby)| changes.confirm(accepts, is_standby).is_ok());
        assert_eq!(begins, [true, false, true]);
    }
}
