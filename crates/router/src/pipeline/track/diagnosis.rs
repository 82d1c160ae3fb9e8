//! Finds out why an engine computed a request's prompt tokens. Routing reads nothing of the result.

use std::sync::{Arc, OnceLock};

use cairn_index::{SyncState, WorkerOverlap};
use cairn_misses::{Causes, Comparison, Detector, Hits, Prompt};
use cairn_routing::{DecisionRecord, KeySource, ViewState};
use parking_lot::Mutex;

use crate::fleet::Fleet;
use crate::fleet::view::View;
use crate::pipeline::prepare::routing_request::RoutingRequest;

/// What the whole pool has cached of a prompt, in tokens.
#[derive(Clone, Copy, Default)]
pub(crate) struct PoolHit {
    /// The longest hit of any worker.
    best: u32,
    /// What some cache has kept, even if no hit can end there.
    kept: u32,
}

impl PoolHit {
    pub(crate) fn new(overlaps: &[WorkerOverlap], kept: u32) -> Self {
        let best = overlaps.iter().map(|found| found.overlap.total()).max().unwrap_or(0);
        Self { best, kept }
    }
}

/// The router's memory of the prompts that it has served.
pub(crate) struct Diagnoser(Arc<Mutex<Detector>>);

impl Default for Diagnoser {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Detector::new(rand::random()))))
    }
}

impl Diagnoser {
    /// Compares a decided request with earlier ones. `None` if its keys don't show what engines can reuse.
    pub(crate) fn begin(
        &self,
        routing: &RoutingRequest,
        tenant: &str,
        fleet: &Fleet,
        view: &View,
        record: &DecisionRecord,
        pool_hit: PoolHit,
    ) -> Option<Diagnosis> {
        let request = routing.at(record.chosen);
        let block_tokens = request.pool.block_size.tokens();
        let lacks_keys = request.keys.is_empty() && request.prompt_tokens > block_tokens;
        if lacks_keys || request.prompts > 1 {
            return None;
        }
        let has_exact_keys = request.key_source == KeySource::Exact;
        let worker = fleet.worker(record.chosen);
        let mut hits = Hits {
            best: pool_hit.best,
            kept: pool_hit.kept,
            is_exact: has_exact_keys
                && view.state() == ViewState::Current
                && worker.is_some_and(|(_, worker)| worker.sync_state == SyncState::Exact),
            ..Hits::default()
        };
        for candidate in &record.candidates {
            let inputs = &candidate.inputs;
            let cached = inputs.gpu_tokens + inputs.cpu_tokens + inputs.peer_tokens + inputs.shared_tokens;
            // The index doesn't list yet what requests in flight are computing.
            hits.best = hits.best.max(inputs.speculative_tokens);
            if candidate.worker == record.chosen {
                hits.cached = cached;
                hits.predicted = cached.max(inputs.speculative_tokens);
            }
        }
        let comparison = self.0.lock().compare(&Prompt {
            tenant,
            pool: &request.pool.name,
            outline: request.outline.as_ref(),
            root: request.root,
            keys: &request.keys,
            has_exact_keys,
            block_tokens,
            tokens: request.prompt_tokens,
            best_tokens: hits.best,
        });
        Some(Diagnosis {
            detector: Arc::clone(&self.0),
            comparison,
            hits,
            has_unindexed_store: worker.is_some_and(|(_, worker)| worker.caches.unindexed_store.is_some()),
            shown: Arc::clone(&routing.computed),
        })
    }
}

/// A request that has been compared with earlier ones, and awaits the engine's number of cached tokens.
pub(crate) struct Diagnosis {
    detector: Arc<Mutex<Detector>>,
    comparison: Comparison,
    hits: Hits,
    has_unindexed_store: bool,
    /// Where the request's decisions read the result.
    shown: Arc<OnceLock<Causes>>,
}

impl Diagnosis {
    /// Shows the causes that the predicted hit would leave, for a request that is only explained.
    pub(crate) fn predict(self) {
        let hits = self.hits(self.hits.cached, false);
        self.shown.get_or_init(|| self.comparison.causes(hits));
    }

    /// An engine has completed the request, and has reused `cached` tokens. Unless `is_reported`, that is the prediction.
    pub(super) fn finish(self, cached: u32, is_reported: bool) -> Causes {
        let hits = self.hits(cached, is_reported);
        self.detector.lock().remember(&self.comparison, hits);
        *self.shown.get_or_init(|| self.comparison.causes(hits))
    }

    /// Only an engine's report shows that a store outside of the index lacks a block too.
    fn hits(&self, cached: u32, is_reported: bool) -> Hits {
        Hits {
            cached,
            is_exact: self.hits.is_exact && (is_reported || !self.has_unindexed_store),
            ..self.hits
        }
    }
}
