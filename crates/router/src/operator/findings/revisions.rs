//! Findings about revisions that are worse than others, and about the revisions and transfer domains of engines that exchange KV blocks.

use cairn_checks::Check;
use cairn_facts::SplitKind;
use cairn_index::{Revision, Role};

use super::list::{Findings, NOTE, WARNING};
use crate::fleet::pool::{Pool, Worker};
use crate::operator::revisions::Summary;
use crate::operator::{Operator, pool_summaries};

/// A pool misses its SLOs if more than this number of the last minute's requests do, and more than one in ten.
const MISSES_BY_CHANCE: u64 = 3;

/// Names one revision of a pool that is clearly worse than another one. A faster successor is good news.
///
/// Slower GPUs look like a slower revision, and a pool may have them for good. So slowness alone is a note.
pub(super) fn check_worse(operator: &Operator, pool: &Pool, findings: &mut Findings) {
    let revisions = operator.recent.revisions.lock().of(&pool.name);
    let misses_slos = || {
        let (judged, missed) = pool_summaries::judged_and_missed(operator, &pool.name);
        missed > MISSES_BY_CHANCE.max(judged / 10)
    };
    let describe = |(own, other): (&Summary, &Summary)| {
        let slower = if own.is_incumbent { None } else { own.slower_than(other) };
        let slower = slower.map(|factor| format!("takes {factor:.2} times as long for equal work"));
        let fails = own.fails_more_than(other).then(|| {
            format!(
                "failed {} of its {} requests at one router, against {} of {}",
                own.failures, own.requests, other.failures, other.requests
            )
        });
        let costs_slos = || own.misses_more_than(other) && misses_slos();
        let does_harm = fails.is_some() || (slower.is_some() && (other.is_being_replaced || costs_slos()));
        let faults = Vec::from_iter(slower.into_iter().chain(fails)).join(", and ");
        let (own, other) = (&own.revision, &other.revision);
        let problem = format!("the revision `{own}` is worse than `{other}`: it {faults}");
        (!faults.is_empty()).then_some((does_harm, problem))
    };
    let running = revisions.iter().filter(|own| own.engines > 0);
    let pairs = running.flat_map(|own| revisions.iter().map(move |other| (own, other)));
    let worse = pairs.filter(|(own, other)| own.role == other.role).filter_map(describe);
    let Some((does_harm, problem)) = worse.min_by_key(|(does_harm, _)| !does_harm) else {
        return;
    };
    let change = "pause its rollout or roll it back, unless its GPUs are slower; `cairn status` compares the revisions";
    findings.add(
        if does_harm { WARNING } else { NOTE },
        Check::RevisionWorse,
        problem,
        change,
    );
}

/// Finds nothing in a pool whose engines exchange no KV blocks.
pub(super) fn check(pool: &Pool, findings: &mut Findings) {
    if !pool.exchanges_kv() {
        return;
    }
    check_domains(pool, findings);
    let with_role = |role| {
        let serving = pool
            .workers
            .iter()
            .filter(move |worker| !worker.draining && worker.spec.role == role);
        // One worker for each revision and domain.
        let key = |worker: &Worker| (worker.revision_id(), worker.transfer_domain.clone());
        let mut all: Vec<&Worker> = serving.collect();
        all.sort_by_key(|worker| key(worker));
        all.dedup_by_key(|worker| key(worker));
        all
    };
    let (prefills, decodes) = (with_role(Role::Prefill), with_role(Role::Decode));
    let pairs = || {
        let all = prefills
            .iter()
            .flat_map(|prefill| decodes.iter().map(move |decode| (*prefill, *decode)));
        all.filter(|(prefill, decode)| prefill.shares_domain(decode))
    };
    let has_pair = pairs().any(|(prefill, decode)| prefill.shares_revision(decode));
    let first = pairs().find_map(|(prefill, decode)| prefill.revision.as_ref().zip(decode.revision.as_ref()));
    if let (false, Some((prefill, decode))) = (has_pair, first) {
        let (prefill, decode) = (&prefill.text, &decode.text);
        let problem = format!(
            "no request is split, because the revisions differ: prefill has `{prefill}`, and decode `{decode}`"
        );
        let change = "start prefill and decode engines of one revision; if these can exchange KV, give them the same `revision` \
                      and `revision_only = true` in the agents' configuration. If they differ in tensor parallelism, only \
                      one role may then have a store";
        findings.add(WARNING, Check::NoEqualPair, problem, change);
    }
    let revisions = || pool.workers.iter().map(Worker::revision_parts);
    if revisions().any(|revision| revision.is_none()) {
        let problem = "the revision of some engines is unknown, so KV may move between unequal engines";
        findings.add(
            NOTE,
            Check::RevisionUnknown,
            problem,
            "run an agent of this release for each engine",
        );
    } else if pool.workers.iter().any(|worker| worker.caches.per_run.is_some()) {
        // The finding `weights_unnamed` has the same remedy.
    } else if !revisions().flatten().all(Revision::identifies_weights) {
        let problem = "its engines exchange KV, and new weights under the same model name would go unnoticed";
        let change = "name the weights: `revision` in the agent's [[engine]], or the label cairn/revision of the Pods";
        findings.add(NOTE, Check::RevisionUnknown, problem, change);
    }
}

fn check_domains(pool: &Pool, findings: &mut Findings) {
    let without_decode = pool.domains_without_decoders().into_iter();
    let without_prefill = pool.domains_without(&[Role::Decode], &[Role::Prefill]).into_iter();
    let lacks: Vec<String> = without_decode
        .map(|domain| format!("{domain} has no decode engine"))
        .chain(without_prefill.map(|domain| format!("{domain} has no prefill engine")))
        .collect();
    if !lacks.is_empty() {
        let fate = if pool.split.is_some_and(SplitKind::halves_serve_whole) {
            "serve whole requests"
        } else {
            "get no requests"
        };
        let problem = format!("the engines of some transfer domains {fate}: {}", lacks.join(", "));
        let change = "start an engine of the missing role in each of these domains, or end a drain";
        findings.add(WARNING, Check::DomainUnpaired, problem, change);
    }
    let has_domain = |worker: &&Worker| worker.transfer_domain.is_some();
    if pool.workers.iter().any(|worker| has_domain(&worker))
        && let Some(without) = pool.workers.iter().find(|worker| !has_domain(worker))
    {
        let url = &without.engine.url;
        let problem =
            format!("some engines have no transfer domain, such as {url}, so their KV may move to any domain");
        let change = "set `transfer_domain` in their [[engine]], or label their Pods or nodes: docs/disaggregation.md#transfer-domains";
        findings.add(WARNING, Check::DomainUnknown, problem, change);
    }
}
