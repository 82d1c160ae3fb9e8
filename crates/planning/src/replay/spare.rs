//! The batch tokens that the best fleet of a plan has to spare.

use cairn_cli::output::counted;
use cairn_page::grouped;
use cairn_replay::{SpareBatch, spare_batch};

use super::document::Part;
use super::need::Need;
use super::simulator::Simulator;

/// `None` if no fleet is enough, if the trace says nothing about a day, or after an interruption.
pub fn find(simulator: &Simulator, best: Option<&Need>) -> anyhow::Result<Option<SpareBatch>> {
    match best.and_then(|best| Some(best.fleet(best.engines()?))) {
        Some(fleet) if !simulator.interrupt.is_requested() => Ok(spare_batch(simulator.trace, &fleet)?),
        Some(_) | None => Ok(None),
    }
}

pub fn parts(spare: &SpareBatch) -> [Part; 2] {
    let fleet = counted(spare.engines, "engine");
    let text = match spare.output_tokens_per_day.checked_ilog10() {
        None => format!("A fleet of {fleet} has no batch tokens to spare within the SLOs."),
        Some(digits) => {
            // A few windows give about two digits.
            let unit = 10u64.pow(digits.saturating_sub(1));
            format!(
                "With kv and these SLOs, a fleet of {fleet} has about {} batch tokens a day to spare. That is the output of a job in a lower priority class, with {} prompt and {} output tokens in each request. The job needs the policy kv and a class without SLOs: docs/targets.md#a-batch-job-next-to-chat.",
                grouped((spare.output_tokens_per_day + unit / 2) / unit * unit),
                grouped(spare.prompt_tokens.into()),
                grouped(spare.output_tokens.into()),
            )
        }
    };
    [Part::Heading("Spare capacity".into()), Part::Text(text)]
}
