//! Reads an engine's `/metrics` page: load per rank, cache size, sleep state and process start time.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::EngineType;

use crate::api::{Api, Effort, Route, is_absent, is_unavailable};
use crate::dialects::dialect;
use crate::prometheus_text::{Reader, Sample};

/// The usual path of the page.
pub(crate) const METRICS: Route = Route::new("/metrics", Effort::Large);
/// NVIDIA NIM's proxy serves the engine's page here, and hides the engine's other routes.
const NIM_METRICS: Route = Route::new("/v1/metrics", Effort::Large);

/// Data-parallel ranks that are read per engine; samples of higher ranks are ignored.
pub const MAX_RANKS: u32 = 256;

/// Scheduler processes that are read per engine; samples of further processes are ignored. A rank has one process for
/// each GPU if the engine exports all schedulers.
const MAX_PROCESSES: usize = 4096;

/// Standard metric of Prometheus client libraries, the same for every engine type.
const START_TIME: &str = "process_start_time_seconds";

/// What the samples of a metric change. A metric can have several samples that differ in other labels, so counts of
/// parts are added up.
#[derive(Clone, Copy)]
pub(crate) enum Update {
    /// The metrics of the scheduler process that the sample belongs to.
    Process(fn(&mut RankMetrics, &Sample)),
    /// The metrics of the whole engine, for samples that name no rank.
    Engine(fn(&mut RankMetrics, &Sample)),
}

/// A scheduler process. All processes of a rank schedule the same requests, so only the first process counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Process {
    /// Data-parallel rank.
    pub rank: u32,
    /// Pipeline-parallel rank.
    pub stage: u32,
    /// Tensor-parallel rank.
    pub shard: u32,
}

/// The metric names of one engine type.
pub(crate) trait MetricNames: Sync {
    /// Names to read, of every supported version, and what their samples change.
    fn updates(&self) -> &'static [(&'static str, Update)];

    /// The process that a sample belongs to.
    fn process(&self, sample: &Sample) -> Process;

    /// Derives the metrics of the ranks from all samples of a page. `engine` has the engine-wide metrics.
    fn complete(&self, ranks: &mut BTreeMap<u32, RankMetrics>, engine: &RankMetrics);

    /// The needed names that a page with these `names` lacks. `None`: there is no page.
    fn missing(&self, names: Option<&BTreeSet<&str>>) -> Vec<&'static str>;
}

fn names_of(engine_type: EngineType) -> Option<&'static dyn MetricNames> {
    dialect(engine_type).metric_names
}

/// Metrics of one data-parallel rank.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RankMetrics {
    /// Running requests.
    pub running: u32,
    /// Queued requests.
    pub waiting: u32,
    /// Share of KV blocks that running requests use, 0 to 1.
    pub kv_usage: f32,
    /// Preemptions since the engine started.
    pub preemptions: u64,
    /// Prompt tokens looked up in the prefix cache since the engine started.
    pub prefix_queries: u64,
    /// Prompt tokens found in the prefix cache since the engine started.
    pub prefix_hits: u64,
    /// Prompt tokens that a KV connector has looked up since the engine started, if the engine has such a counter.
    pub(crate) external_queries: Option<u64>,
    /// Further prompt tokens that a KV connector has loaded since the engine started.
    pub external_hits: u64,
    /// Whether requests reuse cached prefixes, if reported.
    pub prefix_caching: Option<bool>,
    /// Algorithm of the block hashes, if reported.
    pub hash_algorithm: Option<String>,
    /// Prompts computed since the engine started.
    pub prompts: u64,
    /// Total prefill time of these prompts in microseconds, excluding queueing.
    pub prefill_us: u64,
    /// Tokens computed and generated since the engine started, if the engine has such a counter.
    pub processed_tokens: Option<u64>,
    /// Tokens generated since the engine started, if the engine updates the count after each step.
    pub generated_tokens: Option<u64>,
    /// The slots for LoRA adapters.
    pub adapters: AdapterSlots,
    /// The engine sleeps: the KV cache is empty or unavailable.
    pub asleep: bool,
    /// Engine block size in tokens, if reported. With decode context parallelism, the tokens of a block on all GPUs.
    pub block_size: Option<u32>,
    /// Number of KV blocks of that size, if reported.
    pub blocks: Option<u64>,
    /// The ranks that these metrics stand for, if no request can select one; 0 if the page doesn't show them.
    pub(crate) joined_ranks: u32,
    /// Data type of the KV cache, if different from the engine's default.
    pub kv_layout: Option<String>,
    /// How the bytes of a page are arranged, if reported.
    pub(crate) page_order: Option<String>,
    /// The data types of single kinds of layers, where different from the engine's defaults.
    pub(crate) layer_types: String,
    /// The cache holds Mamba states.
    pub(crate) holds_states: bool,
    /// The cache holds tokens of layers with a sliding window.
    pub(crate) holds_windows: bool,
    /// Tokens that fit into the KV cache, if reported.
    pub(crate) capacity_tokens: Option<u64>,
    /// Who can read the CPU cache of the engine's KV connector.
    pub cpu_readers: CpuReaders,
    /// That cache's set-up, if reported.
    pub offloading: Option<crate::Offloading>,
}

impl RankMetrics {
    pub(crate) fn add_prefill_time(&mut self, sample: &Sample) {
        self.prefill_us = self.prefill_us.saturating_add(to_u64(sample.value * 1e6));
    }

    pub(crate) fn add_generated(&mut self, sample: &Sample) {
        self.add_processed(sample);
        let before = self.generated_tokens.unwrap_or(0);
        self.generated_tokens = Some(before.saturating_add(to_u64(sample.value)));
    }

    pub(crate) fn add_processed(&mut self, sample: &Sample) {
        let before = self.processed_tokens.unwrap_or(0);
        self.processed_tokens = Some(before.saturating_add(to_u64(sample.value)));
    }
}

/// The slots in which a rank runs LoRA adapters.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AdapterSlots {
    /// Number of slots; 0 if unknown.
    pub slots: u32,
    /// Adapters that have running requests.
    pub running: Vec<String>,
    /// Time of the sample that named the running adapters, in Unix seconds.
    pub(crate) at: f64,
}

/// The workers that can read the CPU cache of an engine's KV connector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CpuReaders {
    /// Only the worker itself.
    #[default]
    Worker,
    /// All workers of the pool on the host.
    Host,
}

/// Everything that is read from one metrics page.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EngineMetrics {
    /// Process start in Unix seconds.
    pub start_time: Option<f64>,
    /// Metrics by rank.
    pub ranks: BTreeMap<u32, RankMetrics>,
    /// The engine type whose metric names are on the page.
    pub engine_type: Option<EngineType>,
    /// Whether the page comes from NVIDIA NIM's proxy.
    pub is_nim: bool,
    /// Lines that carry a wanted name and can't be parsed, and samples of ranks from [`MAX_RANKS`] on.
    pub malformed: u64,
    /// The KV connectors that have metrics on the page.
    pub(crate) connectors: crate::Connectors,
    /// The wanted names that the page has.
    pub(crate) names: BTreeSet<&'static str>,
}

/// The samples of one page.
#[derive(Default)]
struct Page {
    metrics: EngineMetrics,
    processes: BTreeMap<Process, RankMetrics>,
    engine: RankMetrics,
}

impl EngineMetrics {
    /// A number for the engine's run, if the page has the start of its process.
    #[must_use]
    pub fn run(&self) -> Option<u64> {
        self.start_time.map(f64::to_bits)
    }

    /// Reads an engine's metrics page, at the path of its type or else at NIM's; `None` if there is no such page.
    /// The names of all types are read, since they may show that the engine has another one.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn read<A: Api>(api: &A, engine_type: EngineType) -> Result<Option<Self>, A::Error> {
        if let Some(page) = Self::read_known(api, engine_type, false).await? {
            return Ok(Some(page));
        }
        // Other servers answer an unknown path below `/v1` with any status or content.
        match Self::read_known(api, engine_type, true).await {
            Err(error) if is_unavailable::<A>(&error) => Err(error),
            reply => Ok(reply.ok().flatten().filter(|page| page.engine_type.is_some())),
        }
    }

    /// Like [`EngineMetrics::read`] with a single request, for a caller that knows whether the server is a NIM.
    ///
    /// # Errors
    /// When the request fails.
    pub async fn read_known<A: Api>(api: &A, engine_type: EngineType, is_nim: bool) -> Result<Option<Self>, A::Error> {
        let route = if is_nim {
            NIM_METRICS
        } else {
            dialect(engine_type).routes.metrics
        };
        let mut page = Page::default();
        page.metrics.is_nim = is_nim;
        let wanted = wanted_names();
        let prefixes = crate::Connectors::metric_prefixes();
        let mut reader = Reader::new(&wanted).with_prefixes(&prefixes);
        let mut take = |chunk: &[u8]| reader.push(chunk, &mut |sample| page.read(&sample));
        match api.get(route, &mut take).await {
            Err(error) if A::status(&error).is_some_and(is_absent) => return Ok(None),
            sent => sent?,
        }
        let skipped = reader.finish(&mut |sample| page.read(&sample));
        Ok(Some(page.complete(skipped)))
    }
}

/// The metrics for load and cache use that an engine with this page lacks.
#[must_use]
pub fn missing_metrics(engine_type: EngineType, page: Option<&EngineMetrics>) -> Vec<&'static str> {
    names_of(engine_type).map_or_else(Vec::new, |names| names.missing(page.map(|page| &page.names)))
}

impl Page {
    fn read(&mut self, sample: &Sample) {
        if sample.name == START_TIME {
            self.metrics.start_time = Some(sample.value);
            return;
        }
        self.metrics.connectors.add_by_prefix(&sample.name);
        for engine_type in EngineType::ALL {
            let Some(names) = names_of(engine_type) else { continue };
            let Some((name, update)) = names.updates().iter().find(|(name, _)| *name == sample.name) else {
                continue;
            };
            self.metrics.engine_type = Some(engine_type);
            self.metrics.names.insert(name);
            match update {
                Update::Engine(update) => update(&mut self.engine, sample),
                Update::Process(update) => {
                    let process = names.process(sample);
                    let is_full = self.processes.len() >= MAX_PROCESSES && !self.processes.contains_key(&process);
                    if process.rank >= MAX_RANKS || is_full {
                        self.metrics.malformed += 1;
                    } else {
                        update(self.processes.entry(process).or_default(), sample);
                    }
                }
            }
            return;
        }
    }

    fn complete(self, skipped: u64) -> EngineMetrics {
        let mut metrics = self.metrics;
        metrics.malformed += skipped;
        for (process, values) in self.processes {
            // Sorted, so that the first process of each rank comes first.
            metrics.ranks.entry(process.rank).or_insert(values);
        }
        if let Some(names) = metrics.engine_type.and_then(names_of) {
            names.complete(&mut metrics.ranks, &self.engine);
        }
        metrics
    }
}

fn wanted_names() -> Vec<&'static str> {
    let of_engines = EngineType::ALL
        .into_iter()
        .filter_map(names_of)
        .flat_map(MetricNames::updates);
    std::iter::once(START_TIME)
        .chain(of_engines.map(|(name, _)| *name))
        .collect()
}

/// The number in a label; 0 if the label is missing or isn't a number, as with engines of a single rank.
pub(crate) fn rank_label(sample: &Sample, label: &str) -> u32 {
    sample.label(label).and_then(|rank| rank.parse().ok()).unwrap_or(0)
}

/// NaN and infinities become 0, as in the functions below.
pub(crate) fn to_u32(value: f64) -> u32 {
    if value.is_finite() {
        value.clamp(0.0, f64::from(u32::MAX)) as u32
    } else {
        0
    }
}

pub(crate) fn to_u64(value: f64) -> u64 {
    if value.is_finite() && value > 0.0 {
        value as u64
    } else {
        0
    }
}

pub(crate) fn ratio(value: f64) -> f32 {
    if value.is_finite() {
        value.clamp(0.0, 1.0) as f32
    } else {
        0.0
    }
}

#[cfg(test)]
mod tests;
