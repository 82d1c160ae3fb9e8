//! Tells the operator what would change for clients, before `cairn trial` or `cairn policy` lets Cairn route.

use anyhow::ensure;
use cairn_cli::output;
use cairn_router::trial::ClientChange;

/// Prints the changes. Fails if clients would notice a change at once, unless the operator has accepted that.
pub fn confirm(changes: &[ClientChange], are_accepted: bool) -> anyhow::Result<()> {
    for change in changes {
        let severity = if change.is_immediate { "warning" } else { "note" };
        output::note(format!("{severity}: {}", in_words(change)));
    }
    ensure!(
        are_accepted || changes.iter().all(|change| !change.is_immediate),
        "nothing was switched, because clients would notice. Follow the warnings above, or add --accept-changes"
    );
    Ok(())
}

pub fn in_words(change: &ClientChange) -> String {
    format!("{}. What to do: {}.", change.problem, change.remedy)
}
