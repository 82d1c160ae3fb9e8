//! Doubts about policies that stand in for another router, and may do worse than that router.

use cairn_replay::{LLM_D_TAU_TOKENS, Options, SplitRule, grid};
use cairn_routing::PolicyConfig;

use super::args::PolicyArg;

/// The sentences for a comparison of `kv` with `rival`. `is_tuned` says that the replay searches the parameters.
pub fn doubts(rival: &PolicyArg, options: &Options, is_tuned: bool) -> Vec<String> {
    let PolicyArg { label, config } = rival;
    let mut doubts = Vec::new();
    if *config == PolicyConfig::default() {
        return doubts;
    }
    if !is_tuned && !label.contains(':') && grid(config).len() > 1 {
        let example = match config {
            PolicyConfig::Sticky(_) => format!(" llm-d's are sticky:tau_tokens={LLM_D_TAU_TOKENS}."),
            _ => String::new(),
        };
        doubts.push(format!(
            "The policy {label} has its default parameters, and others may do far better. Give those of your router, or \
             find the best with --policies {label} --tune.{example}"
        ));
    }
    if options.prefill > 0 && options.split == SplitRule::Auto && options.rival_split.is_none() {
        doubts.push(
            "Only kv chooses which requests to disaggregate; other policies disaggregate all. A router with a threshold \
             may do far better. --rival-split sets one."
                .into(),
        );
    }
    doubts
}
