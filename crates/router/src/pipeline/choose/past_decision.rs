//! One routing decision, as it is kept for operators.

use std::sync::{Arc, OnceLock};

use cairn_index::WorkerId;
use cairn_routing::{Candidate, CandidateTerms, DecisionRecord, Times};
use serde_json::json;

use crate::fleet::Fleet;
use crate::pages::decisions as page;
use crate::pipeline::choose::explain::{Misses, explain, times_page, worker_name};
use crate::pipeline::choose::fetch::FetchSummary;
use crate::pipeline::track::targets::{RequestClass, TargetedRequest};
use crate::tokenize::Degraded;

/// Candidates of a decision that stay with its request.
const BRIEF_CANDIDATES: usize = 8;

/// A past decision.
#[derive(Clone)]
pub(crate) struct PastDecision {
    /// Time of the decision in ms since the Unix epoch.
    pub at_ms: u64,
    /// For how long and why the request waited in the queue.
    pub waited: Option<(std::time::Duration, &'static str)>,
    /// The request's endpoint.
    pub endpoint: &'static str,
    /// Why token ids were missing or incomplete.
    pub degraded: Option<Degraded>,
    /// Log index of the view at the decision.
    pub applied: u64,
    /// Duration of the decision in µs.
    pub took_us: u64,
    /// The worker that the shadow policy would have chosen.
    pub shadow: Option<WorkerId>,
    /// The real times, once the response is complete.
    pub times: Arc<OnceLock<Times>>,
    /// The request's priority class, if that matters.
    pub class: Option<RequestClass>,
    /// The request's SLOs and the outcome.
    pub targets: Option<Arc<TargetedRequest>>,
    /// The peer fetch that the request has asked for.
    pub fetch: Option<FetchSummary>,
    /// Why candidates had no cache hit.
    pub misses: Misses,
    /// The inputs of the decision; in a large pool mostly only for the best candidates.
    pub record: DecisionRecord,
    /// Number of all candidates.
    pub workers: usize,
}

impl PastDecision {
    pub(super) fn is_complete(&self) -> bool {
        self.record.candidates.len() == self.workers
    }

    /// The decision with only its best candidates, so that its size doesn't depend on the pool's.
    pub(super) fn brief(self: &Arc<Self>) -> Arc<Self> {
        let record = &self.record;
        if record.candidates.len() <= BRIEF_CANDIDATES {
            return Arc::clone(self);
        }
        let rank = |candidate: &Candidate| {
            let is_chosen = candidate.worker == record.chosen || Some(candidate.worker) == record.decode;
            (
                !is_chosen,
                candidate.ineligible_reason.is_some(),
                candidate.terms.cost(),
            )
        };
        let mut ranked: Vec<_> = record.candidates.iter().map(rank).zip(0usize..).collect();
        ranked.select_nth_unstable(BRIEF_CANDIDATES);
        let mut best = Vec::from_iter(ranked[..BRIEF_CANDIDATES].iter().map(|(_, at)| *at));
        best.sort_unstable();
        Arc::new(Self {
            times: Arc::clone(&self.times),
            class: self.class.clone(),
            fetch: self.fetch.clone(),
            targets: self.targets.clone(),
            misses: self.misses.only(&best),
            record: DecisionRecord {
                pool: record.pool.clone(),
                policy: record.policy.clone(),
                avoided: Vec::new(),
                slow: Vec::from_iter(
                    record
                        .slow
                        .iter()
                        .filter(|pair| Some(pair.decode) == record.decode)
                        .copied(),
                ),
                candidates: best.iter().map(|at| record.candidates[*at]).collect(),
                ..*record
            },
            ..**self
        })
    }

    /// About how much memory the decision takes.
    pub(super) fn bytes(&self) -> usize {
        // The reasons for a miss take less than a candidate.
        size_of::<Self>() + 2 * size_of_val(self.record.candidates.as_slice())
    }

    /// The decision without its candidates.
    pub(super) fn summary(&self, fleet: &Fleet, ids: page::Ids) -> page::Summary {
        let record = &self.record;
        let chosen = record.candidates.iter().find(|c| c.worker == record.chosen);
        let terms = chosen.map(CandidateTerms::from);
        page::Summary {
            pool: record.pool.to_string(),
            tokens: record.prompt_tokens,
            new_tokens: terms.as_ref().map(|terms| terms.new_tokens),
            cost_ms: terms.as_ref().map(|terms| terms.cost_ms),
            chosen: worker_name(fleet, record.chosen),
            decode: record.decode.map(|id| worker_name(fleet, id)),
            reason: record.reason.as_str().into(),
            degraded: self.degraded.map(|cause| cause.as_str().into()),
            candidates: self.workers,
            circumstances: self.circumstances(),
            ids,
        }
    }

    /// The decision with its candidates.
    pub(super) fn explained(&self, fleet: &Fleet) -> page::Decision {
        page::Decision {
            explanation: explain(fleet, &self.misses, &self.record, self.degraded),
            circumstances: self.circumstances(),
            applied_index: self.applied,
            shadow: self.shadow.map(|id| worker_name(fleet, id)),
            real: self.times.get().map(times_page),
            workers: self.workers,
            record: self.is_complete().then(|| json!(self.record)),
        }
    }

    fn circumstances(&self) -> page::Circumstances {
        let class = self.class.as_ref();
        page::Circumstances {
            at_ms: self.at_ms,
            endpoint: self.endpoint.into(),
            peer: self.fetch.as_ref().map(FetchSummary::page),
            took_us: self.took_us,
            wait_ms: self.waited.map(|(time, _)| time.as_millis() as u64),
            wait_reason: self.waited.map(|(_, reason)| reason.into()),
            class: class.map(|class| class.number),
            class_name: class.and_then(|class| class.name.as_deref()).map(Into::into),
            targets: self.targets.as_deref().map(TargetedRequest::page),
        }
    }
}
