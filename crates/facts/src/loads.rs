//! The load of an engine's ranks, from the route that needs no flag of the engine.

use std::collections::BTreeMap;
use std::time::Instant;

use cairn_index::EngineType;

use crate::api::{Api, ReadError};
use crate::dialects;
use crate::metrics::{EngineMetrics, MAX_RANKS, RankMetrics};
use crate::stale_load::StaleLoad;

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
        dialects::read_loads(api, engine_type).await
    }

    /// Asks an engine for the number of requests that all its ranks run; `None` if it reports no load.
    pub async fn read_running<A: Api>(api: &A, engine_type: EngineType) -> Option<u32> {
        let loads = match Self::read(api, engine_type).await.ok() {
            Some(loads) => loads,
            // A proxy may hide the family's own route.
            None => Self::read_page(api, engine_type).await.ok()?,
        };
        match loads.0 {
            Reading::Metrics(page) => page.load(0, 1).map(|load| load.running),
            Reading::ByRank(loads) => loads.values().map(|load| load.running).reduce(u32::saturating_add),
        }
    }

    /// Reads the loads on the metrics page.
    pub(crate) async fn read_page<A: Api>(api: &A, engine_type: EngineType) -> Result<Self, ReadError<A::Error>> {
        let page = EngineMetrics::read(api, engine_type)
            .await
            .map_err(ReadError::Request)?;
        Ok(Self(Reading::Metrics(page.unwrap_or_default())))
    }

    pub(crate) fn by_rank(loads: BTreeMap<u64, Load>) -> Self {
        Self(Reading::ByRank(loads))
    }

    /// See [`StaleLoad::clear`].
    pub fn clear_stale(&mut self, now: Instant, engine_type: EngineType, stale: &mut StaleLoad) {
        if let Reading::Metrics(page) = &mut self.0 {
            stale.clear(now, engine_type, page);
        }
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

impl EngineMetrics {
    /// Reads only the loads, from an API server that has no metrics page.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn read_loads<A: Api>(api: &A, engine_type: EngineType) -> Result<Self, ReadError<A::Error>> {
        let loads = match Loads::read(api, engine_type).await?.0 {
            Reading::Metrics(metrics) => return Ok(metrics),
            Reading::ByRank(loads) => loads,
        };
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
            ranks: loads.into_iter().filter_map(of_rank).collect(),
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
