//! Finds workers whose cache hits aren't known exactly, or whose cache has another size than the engine names.

use cairn_checks::Check;
use cairn_index::{Inexact, SyncState};
use cairn_routing::Contradictions;

use super::list::{Findings, NOTE, WARNING};
use crate::fleet::pool::Worker;

pub(super) fn check(worker: &Worker, findings: &mut Findings) {
    let notes = &worker.spec.description.notes;
    if let Some(named) = notes.named_tokens {
        let used = worker
            .spec
            .capacity_blocks
            .saturating_mul(worker.spec.engine_block_size.into());
        let problem =
            format!("it names a cache of {named} tokens, but its KV events show about {used}; routers use that size");
        let change = "nothing; for models with window or state layers, the size depends on the length of the prompts";
        findings.add(NOTE, Check::CacheSize, problem, change);
    }
    let (problem, change) = match &notes.inexact {
        Some(Inexact::UnknownGroup(kind)) => (
            format!("it has a cache group of the kind `{kind}`, whose rule for hits Cairn doesn't know"),
            "nothing; its hits may be shorter than predicted",
        ),
        Some(Inexact::BlockSize) => (
            "its cache hits can end inside of the pool's blocks, where routers don't see them".to_owned(),
            "set the agents' block_size to a divisor of the engine's block size and of its --prefix-match-unit",
        ),
        // The worker's state names the other causes, which belong to the model or the engine.
        Some(
            Inexact::UndescribedGroup
            | Inexact::NoFullAttention
            | Inexact::DroppedBlock
            | Inexact::HiddenStates
            | Inexact::Connector
            | Inexact::OptionalWindow,
        )
        | None => return,
    };
    findings.add(NOTE, Check::CacheGroups, problem, change);
}

/// Finds a worker that the index calls exact, although the worker's reports contradict that.
pub(super) fn check_hits(worker: &Worker, hits: Contradictions, findings: &mut Findings) {
    if worker.sync_state != SyncState::Exact || !hits.is_mispredicted() {
        return;
    }
    let problem = format!(
        "of its last {} cache hits, {} were shorter than the router predicted, and {} were longer",
        Contradictions::HITS,
        hits.shorter(),
        hits.longer()
    );
    let check = match hits.shorter() >= hits.longer() {
        true => "check that its prefix caching is on, and that no KV events are lost",
        false => {
            "check that the router has the engine's tokenizer, and that all its caches publish KV events; \
             for a store that can't, set `unindexed_store = true` in the agent's [[engine]]"
        }
    };
    let change = format!("{check}; otherwise the engine has a rule for cache hits that Cairn doesn't know");
    findings.add(WARNING, Check::Prediction, problem, &change);
}
