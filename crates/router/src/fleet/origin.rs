//! The details of a request that are kept in case of a failure.

use std::sync::Arc;

use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, Plan, Times};
use http::HeaderValue;

use crate::api::Endpoint;
use crate::config::TenantConfig;
use crate::fleet::engines::Engine;

/// A request's sender, kind and engines.
#[derive(Clone)]
pub(crate) struct Origin {
    pub request_id: HeaderValue,
    pub tenant: Option<Arc<TenantConfig>>,
    pub endpoint: Endpoint,
    pub is_streamed: bool,
    /// Whether a gateway carries the request, which hides the cause of an early end.
    pub has_gateway: bool,
    /// The engines of the prefill and of the response.
    pub engines: [Option<Arc<Engine>>; 2],
    /// The times that the decision expects.
    pub predicted: Option<Times>,
}

impl Origin {
    pub(crate) fn engines(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.engines.iter().flatten()
    }

    /// Counts the end of an attempt for its engines. The failure of a split counts only for the `blamed` worker.
    pub(crate) fn count(&self, plan: Plan, ending: AttemptResult, blamed: Option<WorkerId>, paces: [Option<f64>; 2]) {
        let [first, last] = &self.engines;
        let engines = match plan {
            Plan::Whole { .. } => [first, &None],
            Plan::Split { .. } if ending.failure().is_none() => [first, last],
            Plan::Split { prefill, .. } if blamed == Some(prefill) => [first, &None],
            Plan::Split { .. } if blamed.is_some() => [last, &None],
            Plan::Split { .. } => return,
        };
        for (engine, pace) in engines.into_iter().zip(paces) {
            engine.iter().for_each(|engine| engine.outcomes.count(ending, pace));
        }
    }
}
