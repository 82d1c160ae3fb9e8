//! Finds classes whose prompts no number of engines would compute within their TTFT SLO.

use cairn_checks::Check;
use cairn_checks::thresholds::{LONG_PROMPTS_MIN, LONG_PROMPTS_PERCENT_MIN};

use super::list::{Findings, NOTE};
use crate::metrics::traffic::Traffic;

/// The finding is a note, because that alert already fires.
pub(super) fn check(traffic: &Traffic, findings: &mut Findings) {
    for group in traffic.groups().iter() {
        let [too_long, judged] = group.too_long_and_judged();
        if too_long < LONG_PROMPTS_MIN || too_long * 100 < judged * LONG_PROMPTS_PERCENT_MIN {
            continue;
        }
        let names = group.names();
        let whose = [(" in the class ", names.class), (" of tenant ", names.tenant)];
        let whose = whose.iter().filter(|(_, name)| !name.is_empty());
        let whose: String = whose.flat_map(|(words, name)| [*words, *name]).collect();
        names.pool.clone_into(&mut findings.pool);
        findings.add(
            NOTE,
            Check::PrefillExceedsSlo,
            format!(
                "the prefill alone takes longer than the TTFT SLO for {too_long} of {judged} recent requests{whose}"
            ),
            "shorten the prompts, let them hit the caches, or raise the SLO; more engines won't shorten a prefill",
        );
    }
    findings.pool.clear();
}
