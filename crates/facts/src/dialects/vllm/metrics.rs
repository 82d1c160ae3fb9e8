//! vLLM's metric names: `vllm:*`, with the data-parallel rank in the label `engine`.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::Revision;

use crate::metrics::Update::{Engine as OfEngine, Process as OfProcess};
use crate::metrics::{
    AdapterSlots, CpuReaders, MetricNames, Process, RankMetrics, Update, rank_label, ratio, to_u32, to_u64,
};
use crate::prometheus_text::Sample;

pub(super) struct Vllm;

impl MetricNames for Vllm {
    fn updates(&self) -> &'static [(&'static str, Update)] {
        UPDATES
    }

    fn process(&self, sample: &Sample) -> Process {
        Process {
            rank: rank_label(sample, "engine"),
            stage: 0,
            shard: 0,
        }
    }

    /// An API server reports the blocks of all ranks together, but the tokens that fit into one rank.
    fn complete(&self, ranks: &mut BTreeMap<u32, RankMetrics>, engine: &RankMetrics) {
        let servers = ranks.values().filter(|rank| rank.blocks.is_some()).count().max(1) as u64;
        let is_single = ranks.len() == 1;
        for rank in ranks.values_mut() {
            rank.adapters.slots = engine.adapters.slots;
            // Ranks overwrite each other's list, and an abort leaves the list unchanged.
            if is_single && rank.running > 0 {
                rank.adapters.running.clone_from(&engine.adapters.running);
            }
            rank.cpu_readers = engine.cpu_readers;
            let blocks = rank.blocks.map(|blocks| blocks / servers);
            let holding_tokens = rank
                .capacity_tokens
                .zip(rank.block_size)
                .map(|(tokens, size)| tokens.div_ceil(u64::from(size.max(1))));
            // Models with several kinds of layers need several blocks for the same tokens, and the blocks differ in
            // size.
            rank.blocks = holding_tokens.filter(|blocks| *blocks > 0).or(blocks);
        }
    }

    fn missing(&self, names: Option<&BTreeSet<&str>>) -> Vec<&'static str> {
        let has = |name: &&str| names.is_some_and(|names| names.contains(name));
        let lacking = NEEDED.iter().filter(|versions| !versions.iter().any(has));
        lacking.map(|versions| versions[0]).collect()
    }
}

/// The labels of `cache_config_info` that give some layers another data type.
const LAYER_TYPES: [&str; 4] = [
    "kv_cache_dtype_skip_layers",
    "mamba_cache_dtype",
    "mamba_ssm_cache_dtype",
    "sliding_window_cache_dtype",
];

/// Load and cache use, each under its current and older names.
const NEEDED: [&[&str]; 5] = [
    &["vllm:num_requests_running"],
    &["vllm:num_requests_waiting"],
    &["vllm:kv_cache_usage_perc", "vllm:gpu_cache_usage_perc"],
    &["vllm:prefix_cache_queries_total", "vllm:gpu_prefix_cache_queries_total"],
    &["vllm:prefix_cache_hits_total", "vllm:gpu_prefix_cache_hits_total"],
];

/// Older versions put `gpu_` before the names of cache metrics.
const UPDATES: &[(&str, Update)] = &[
    (
        "vllm:num_requests_running",
        OfProcess(|rank, s| rank.running = to_u32(s.value)),
    ),
    (
        "vllm:num_requests_waiting",
        OfProcess(|rank, s| rank.waiting = to_u32(s.value)),
    ),
    ("vllm:kv_cache_usage_perc", OfProcess(read_usage)),
    ("vllm:gpu_cache_usage_perc", OfProcess(read_usage)),
    (
        "vllm:num_preemptions_total",
        OfProcess(|rank, s| rank.preemptions = to_u64(s.value)),
    ),
    ("vllm:prefix_cache_queries_total", OfProcess(read_queries)),
    ("vllm:gpu_prefix_cache_queries_total", OfProcess(read_queries)),
    ("vllm:prefix_cache_hits_total", OfProcess(read_hits)),
    ("vllm:gpu_prefix_cache_hits_total", OfProcess(read_hits)),
    (
        "vllm:external_prefix_cache_queries_total",
        OfProcess(|rank, s| rank.external_queries = Some(to_u64(s.value))),
    ),
    (
        "vllm:external_prefix_cache_hits_total",
        OfProcess(|rank, s| rank.external_hits = to_u64(s.value)),
    ),
    ("vllm:prompt_tokens_total", OfProcess(RankMetrics::add_processed)),
    ("vllm:generation_tokens_total", OfProcess(RankMetrics::add_generated)),
    (
        "vllm:request_prefill_time_seconds_sum",
        OfProcess(RankMetrics::add_prefill_time),
    ),
    ("vllm:lora_requests_info", OfEngine(read_adapters)),
    ("vllm:engine_sleep_state", OfProcess(read_sleep_state)),
    ("vllm:cache_config_info", OfProcess(read_cache_config)),
    ("vllm:kv_offload_config_info", OfProcess(read_offloading)),
    (
        "vllm:time_to_first_token_seconds_count",
        OfProcess(|rank, s| rank.prompts = rank.prompts.saturating_add(to_u64(s.value))),
    ),
    // The engines of a host share LMCache's server.
    (
        "vllm:lmcache_mp_kv_events_buffered",
        OfEngine(|engine, _| engine.cpu_readers = CpuReaders::Host),
    ),
];

/// The page keeps a sample for each list of adapters that ever ran. A sample's value is the time at which that list
/// last held.
fn read_adapters(engine: &mut RankMetrics, sample: &Sample) {
    if sample.value > engine.adapters.at {
        let names = sample.label("running_lora_adapters").unwrap_or_default().split(',');
        engine.adapters = AdapterSlots {
            slots: rank_label(sample, "max_lora"),
            running: names.filter(|name| !name.is_empty()).map(str::to_owned).collect(),
            at: sample.value,
        };
    }
}

fn read_usage(rank: &mut RankMetrics, sample: &Sample) {
    rank.kv_usage = ratio(sample.value);
}

fn read_queries(rank: &mut RankMetrics, sample: &Sample) {
    rank.prefix_queries = to_u64(sample.value);
}

fn read_hits(rank: &mut RankMetrics, sample: &Sample) {
    rank.prefix_hits = to_u64(sample.value);
}

/// There is one sample for each possible state; the current state's value is 1.
fn read_sleep_state(rank: &mut RankMetrics, sample: &Sample) {
    rank.asleep |= sample.value > 0.0 && sample.label("sleep_state").is_some_and(|state| state != "awake");
}

/// There is one sample for each tier, such as `tier="1:p2p"`. Only the CPU cache's sample has the size of a chunk. No sample
/// has `offload_prompt_only`.
fn read_offloading(rank: &mut RankMetrics, sample: &Sample) {
    let offloading = rank.offloading.get_or_insert_default();
    let chunk_blocks = sample
        .label("cpu_blocks_per_chunk")
        .and_then(|blocks| blocks.parse().ok());
    offloading.chunk_blocks = chunk_blocks.unwrap_or(offloading.chunk_blocks);
    offloading.has_peer_tier |= sample.label("tier").is_some_and(|tier| tier.ends_with(":p2p"));
}

/// The cache configuration is in the labels; the value is always 1. Older versions have fewer labels.
fn read_cache_config(rank: &mut RankMetrics, sample: &Sample) {
    let number = |label: &str| sample.label(label).and_then(|value| value.parse::<u64>().ok());
    let block_size = number("effective_attention_block_size").or_else(|| number("block_size"));
    rank.block_size = block_size.and_then(|size| u32::try_from(size).ok());
    // The Python front end reports the flags, and the Rust front end the values derived from the flags. Both can form a
    // P/D pair, so the revision has neither `kv_cache_layout` nor the format that DeepSeek's attention chooses for
    // `fp8`.
    let layout = Revision::chosen([sample
        .label("cache_dtype")
        .map(|dtype| dtype.trim_end_matches("_ds_mla"))]);
    rank.kv_layout = Some(layout).filter(|layout| !layout.is_empty());
    let chosen = |label| Some(Revision::chosen([sample.label(label)])).filter(|value| !matches!(&**value, "" | "[]"));
    rank.page_order = chosen("kv_cache_layout");
    let layer_types = LAYER_TYPES
        .into_iter()
        .filter_map(|label| Some(format!("{label}={} ", chosen(label)?)));
    rank.layer_types = layer_types.collect();
    rank.blocks = number("num_gpu_blocks");
    rank.prefix_caching = sample
        .label("enable_prefix_caching")
        .and_then(|value| value.to_lowercase().parse().ok());
    rank.hash_algorithm = sample.label("prefix_caching_hash_algo").map(str::to_owned);
    rank.capacity_tokens = number("kv_cache_size_tokens");
}
