//! The load of an engine's ranks, from the route that needs no flag of the engine.

use std::collections::BTreeMap;

use cairn_index::EngineType;
use serde_json::Value;

use crate::api::{Api, Effort, ReadError, Route};
use crate::metrics::{EngineMetrics, MAX_RANKS, RankMetrics};

/// Unlike SGLang's metrics page, this route needs no `--enable-metrics`.
const LOADS: Route = Route::new("/v1/loads?include=core", Effort::Small);

/// The load of one rank.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Load {
    /// Running requests.
    pub running: u32,
    /// Queued requests.
    pub waiting: u32,
    /// Share of the KV cache that running requests use, 0 to 1.
    pub kv_usage: f32,
    /// Tokens computed and generated since the engine started, if the engine has such a counter.
    pub processed_tokens: Option<u64>,
    /// Tokens generated since the engine started, if the engine updates the count after each step.
    pub generated_tokens: Option<u64>,
}

/// One reading of all ranks.
#[derive(Clone, Debug, PartialEq)]
pub struct Loads(Reading);

#[derive(Clone, Debug, PartialEq)]
enum Reading {
    Metrics(EngineMetrics),
    ByRank(BTreeMap<u64, Load>),
}

impl Loads {
    /// Asks an engine.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn read<A: Api>(api: &A, engine_type: EngineType) -> Result<Self, ReadError<A::Error>> {
        Ok(Self(match engine_type {
            EngineType::Vllm => {
                let page = EngineMetrics::read(api).await.map_err(ReadError::Request)?;
                Reading::Metrics(page.unwrap_or_default())
            }
            EngineType::Sglang => {
                let reply = LOADS.json(api).await?;
                let loads = reply["loads"].as_array().into_iter().flatten();
                Reading::ByRank(loads.filter_map(of_sglang).collect())
            }
        }))
    }

    /// The load of `rank`, numbered as in requests. `ranks` is the number of ranks.
    #[must_use]
    pub fn of_rank(&self, rank: u32, ranks: u32) -> Option<Load> {
        match &self.0 {
            Reading::Metrics(metrics) => metrics.load(rank, ranks),
            // A port of the Rust front end has one rank, under the engine's own rank number.
            Reading::ByRank(loads) if (ranks, loads.len()) == (1, 1) => loads.values().next().copied(),
            Reading::ByRank(loads) => loads.get(&rank.into()).copied(),
        }
    }
}

fn of_sglang(load: &Value) -> Option<(u64, Load)> {
    let read = Load {
        running: load["num_running_reqs"].as_f64()? as u32,
        waiting: load["num_waiting_reqs"].as_f64()? as u32,
        kv_usage: load["token_usage"].as_f64()?.clamp(0.0, 1.0) as f32,
        processed_tokens: None,
        generated_tokens: None,
    };
    Some((load["dp_rank"].as_u64().unwrap_or(0), read))
}

impl EngineMetrics {
    /// Queries the rank's load from a port of SGLang's Rust front end that has no metrics page.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn read_loads_of_sglang<A: Api>(api: &A) -> Result<Self, ReadError<A::Error>> {
        let reply = LOADS.json(api).await?;
        let loads = reply["loads"].as_array().into_iter().flatten().filter_map(of_sglang);
        let of_rank = |(rank, load): (u64, Load)| {
            let metrics = RankMetrics {
                running: load.running,
                waiting: load.waiting,
                kv_usage: load.kv_usage,
                ..RankMetrics::default()
            };
            Some((u32::try_from(rank).ok().filter(|rank| *rank < MAX_RANKS)?, metrics))
        };
        Ok(Self {
            ranks: loads.filter_map(of_rank).collect(),
            ..Self::default()
        })
    }

    /// The load of `rank`, numbered as in requests. `ranks` is the number of ranks. Returns the load of the whole
    /// engine if the caller knows only one rank, or the page doesn't distinguish ranks. `None` if the page has no
    /// ranks.
    #[must_use]
    pub fn load(&self, rank: u32, ranks: u32) -> Option<Load> {
        let mut loads = self.ranks.values().map(|rank| Load {
            running: rank.running,
            waiting: rank.waiting,
            kv_usage: rank.kv_usage,
            processed_tokens: rank.processed_tokens,
            generated_tokens: rank.generated_tokens,
        });
        // Ranks that elastic scaling has removed stay at the end of the page.
        if (2..=self.ranks.len()).contains(&(ranks as usize)) {
            return loads.nth(rank as usize);
        }
        let both = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).reduce(u64::saturating_add);
        let mut sum = loads.reduce(|a, b| Load {
            running: a.running.saturating_add(b.running),
            waiting: a.waiting.saturating_add(b.waiting),
            kv_usage: a.kv_usage + b.kv_usage,
            processed_tokens: both(a.processed_tokens, b.processed_tokens),
            generated_tokens: both(a.generated_tokens, b.generated_tokens),
        })?;
        sum.kv_usage /= self.ranks.len() as f32;
        Some(sum)
    }
}
