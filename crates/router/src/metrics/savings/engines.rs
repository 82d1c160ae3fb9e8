//! Adds up the engines' own counters of cache hits.

use std::collections::HashMap;

use cairn_index::WorkerId;
use cairn_proto::v1;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// Maximum number of engine ranks whose counters are remembered: as many as index nodes know.
const RANKS_MAX: usize = 65_536;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PoolLabel {
    pool: String,
}

/// The counters in a load report.
struct Reported {
    /// Name of the source. A restored index may give the worker's id to another source.
    source: String,
    /// Start time of the agent, and number of the report.
    version: (u64, u64),
    /// Queried and cached tokens.
    tokens: [u64; 2],
}

#[derive(Default)]
struct Engines {
    /// The last counters of each worker.
    last: HashMap<WorkerId, Reported>,
    /// The increase of queried and cached tokens since this router's start, by pool.
    pools: HashMap<String, [u64; 2]>,
}

/// The counters of all engines, by pool.
#[derive(Default)]
pub(crate) struct EngineCounters {
    engines: Mutex<Engines>,
    queried: Family<PoolLabel, Counter>,
    cached: Family<PoolLabel, Counter>,
}

impl EngineCounters {
    /// Registers the metrics.
    pub(super) fn new(registry: &mut Registry) -> Self {
        let counters = Self::default();
        let mut add = |name: &str, help: &str, family: &Family<PoolLabel, Counter>| {
            registry.register(name, help, family.clone());
        };
        add(
            "engine_queried_tokens",
            "Prompt tokens that engines looked up in their GPU caches, by their own counters, since this router's start. \
             Each router counts all engines",
            &counters.queried,
        );
        add(
            "engine_cached_tokens",
            "The tokens among them that were cached",
            &counters.cached,
        );
        counters
    }

    /// The queried and the cached tokens since this router's start.
    pub(super) fn by_pool(&self) -> HashMap<String, [u64; 2]> {
        self.engines.lock().pools.clone()
    }

    /// Takes over a worker's counters of queried and cached tokens, which count from the start of the engine.
    pub(crate) fn on_load_report(&self, worker: WorkerId, pool: &str, load: &v1::LoadReport) {
        // The report about an engine that doesn't respond has no counters.
        if !load.healthy {
            return;
        }
        let counters = [load.prefix_queries, load.prefix_hits];
        let reported = Reported {
            source: load.source.clone(),
            version: (load.boot, load.n),
            tokens: counters,
        };
        let mut engines = self.engines.lock();
        let Some(last) = engines.last.get_mut(&worker).filter(|last| last.source == load.source) else {
            if engines.last.len() >= RANKS_MAX {
                engines.last.clear();
            }
            engines.last.insert(worker, reported);
            // Counters that stay 0 mean that the engine doesn't report cache queries.
            if load.prefix_queries > 0 {
                engines.pools.entry(pool.to_owned()).or_default();
            }
            return;
        };
        // After a switch to another index node, an older report may arrive again.
        if reported.version <= last.version {
            return;
        }
        let before = std::mem::replace(last, reported).tokens;
        if before == counters {
            return;
        }
        // Lower counters come from a restarted engine.
        let restarted = counters.iter().zip(before).any(|(now, before)| *now < before);
        let since = |at: usize| {
            if restarted {
                counters[at]
            } else {
                counters[at] - before[at]
            }
        };
        let added = [since(0), since(1)];
        let total = engines.pools.entry(pool.to_owned()).or_default();
        *total = [total[0] + added[0], total[1] + added[1]];
        drop(engines);
        let label = PoolLabel { pool: pool.to_owned() };
        self.queried.get_or_create(&label).inc_by(added[0]);
        self.cached.get_or_create(&label).inc_by(added[1]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_counters_survive_a_restart_of_the_engine() {
        let counted = counted(&[
            (1, true, 500, 100),
            (2, true, 700, 250),
            (3, true, 40, 30),
            (4, true, 50, 40),
        ]);
        assert_eq!(counted, (250, 190));
    }

    #[test]
    fn outage_and_repeated_reports_add_nothing() {
        let outage = [(1, true, 500, 100), (2, false, 0, 0), (3, true, 510, 105)];
        assert_eq!(counted(&outage), (10, 5));
        let repeated = [
            (1, true, 500, 100),
            (3, true, 700, 250),
            (2, true, 600, 200),
            (4, true, 710, 255),
        ];
        assert_eq!(counted(&repeated), (210, 155));
    }

    /// The queried and cached tokens after load reports of one engine: each report's number, whether the engine
    /// responded, and the counters. Another engine has no counters.
    fn counted(reports: &[(u64, bool, u64, u64)]) -> (u64, u64) {
        let counters = EngineCounters::default();
        for &(n, healthy, prefix_queries, prefix_hits) in reports {
            let load = v1::LoadReport {
                n,
                healthy,
                prefix_queries,
                prefix_hits,
                ..v1::LoadReport::default()
            };
            counters.on_load_report(WorkerId(1), "m", &load);
            let without = v1::LoadReport {
                n,
                healthy,
                ..v1::LoadReport::default()
            };
            counters.on_load_report(WorkerId(2), "without-counters", &without);
        }
        let pools = counters.by_pool();
        assert_eq!(pools.len(), 1);
        pools["m"].into()
    }
}
