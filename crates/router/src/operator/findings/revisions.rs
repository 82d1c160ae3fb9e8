//! Findings about the revisions of engines that exchange KV blocks.

use cairn_index::{Revision, Role};

use super::list::{Findings, NOTE, WARNING};
use crate::fleet::pool::{Pool, Worker};

/// Finds nothing in a pool whose engines exchange no KV blocks.
pub(super) fn check(pool: &Pool, findings: &mut Findings) {
    if !pool.exchanges_kv() {
        return;
    }
    let with_role = |role| {
        let serving = pool
            .workers
            .iter()
            .filter(move |worker| !worker.draining && worker.spec.role == role);
        // One worker for each revision.
        let mut all: Vec<&Worker> = serving.collect();
        all.sort_by_key(|worker| worker.revision_id());
        all.dedup_by_key(|worker| worker.revision_id());
        all
    };
    let (prefills, decodes) = (with_role(Role::Prefill), with_role(Role::Decode));
    let has_pair = prefills
        .iter()
        .any(|prefill| decodes.iter().any(|decode| decode.shares_revision(prefill)));
    let first = |workers: &[&Worker]| Some(workers.first()?.revision.as_ref()?.text.clone());
    if let (false, Some(prefill), Some(decode)) = (has_pair, first(&prefills), first(&decodes)) {
        let problem = format!(
            "no request is split, because the revisions differ: prefill has `{prefill}`, and decode `{decode}`"
        );
        let change = "start prefill and decode engines of one revision; if these can exchange KV, give them the same `revision` \
                      and `revision_only = true` in the agents' configuration";
        findings.add(WARNING, "no_equal_pair", problem, change);
    }
    let texts = || {
        pool.workers
            .iter()
            .map(|worker| worker.revision.as_ref().map(|revision| &*revision.text))
    };
    if texts().any(|text| text.is_none()) {
        let problem = "the revision of some engines is unknown, so KV may move between unequal engines";
        findings.add(
            NOTE,
            "revision_unknown",
            problem,
            "run an agent of this release for each engine",
        );
    } else if !texts().flatten().all(Revision::identifies_weights) {
        let problem = "its engines exchange KV, and new weights under the same model name would go unnoticed";
        let change = "name the weights: `revision` in the agent's [[engine]], or the label cairn/revision of the Pods";
        findings.add(NOTE, "revision_unknown", problem, change);
    }
}
