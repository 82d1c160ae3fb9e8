//! Measures whether vLLM has any KV connector, also one that has no metrics of its own.
//!
//! The scheduler counts `external_prefix_cache_queries` for each prompt if it has a connector, and never otherwise.

use cairn_index::EngineType;
use serde_json::json;

use crate::api::Api;
use crate::connectors::Connectors;
use crate::metrics::{EngineMetrics, RankMetrics};
use crate::settings::Settings;

/// The smallest request of an engine that generates, and of one that doesn't: the path, and the members after the model.
const REQUESTS: [(&str, &str); 2] = [
    ("/v1/completions", r#""prompt":"1","max_tokens":1"#),
    ("/pooling", r#""input":"1""#),
];

/// Whether an engine has a connector through which blocks could leave its process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AnyConnector {
    /// The engine can't show it.
    #[default]
    Unknown,
    /// Its first request will show it.
    Untested,
    /// It has none.
    Absent,
    /// It has one, which may be a store.
    Present,
}

impl AnyConnector {
    /// What vLLM's metrics page shows.
    pub(crate) fn of(page: &EngineMetrics) -> Self {
        let any = |has: fn(&RankMetrics) -> bool| page.ranks.values().any(has);
        let is_used = any(|rank| rank.external_queries > Some(0) || rank.offloading.is_some());
        if is_used || page.connectors != Connectors::default() {
            Self::Present
        } else if !any(|rank| rank.external_queries.is_some()) {
            Self::Unknown
        } else if any(|rank| rank.prefix_queries > 0 || rank.prompts > 0) {
            Self::Absent
        } else if any(|rank| rank.asleep) {
            // A request can kill a sleeping engine.
            Self::Unknown
        } else {
            Self::Untested
        }
    }
}

impl Settings {
    /// Settles whether the engine has a connector, if need be with a request of one token for `model`. The result of the reading
    /// `before` holds for the engine's whole run unless a connector shows, so that no salt ends under a warm cache.
    /// `post` sends a JSON body to a path, and says whether the engine has served it.
    pub async fn test_connector<A: Api, Served: Future<Output = bool>>(
        &mut self,
        api: &A,
        (engine_type, model): (EngineType, &str),
        before: Option<&Self>,
        post: impl Fn(&'static str, String) -> Served,
    ) {
        let found = &mut self.cache.any_connector;
        let of_this_run = before.filter(|before| self.run.is_some() && before.run == self.run);
        if let Some(before) = of_this_run.filter(|_| *found != AnyConnector::Present) {
            *found = before.cache.any_connector;
        }
        if *found != AnyConnector::Untested {
            return;
        }

        *found = AnyConnector::Unknown;
        for (path, members) in REQUESTS {
            if !post(path, format!(r#"{{"model":{},{members}}}"#, json!(model))).await {
                continue;
            }
            let page = EngineMetrics::read(api, engine_type).await.ok().flatten();
            let shown = page.as_ref().map(AnyConnector::of);
            *found = shown
                .filter(|shown| *shown != AnyConnector::Untested)
                .unwrap_or_default();
            return;
        }
    }
}
