//! TensorRT-LLM's metric names: `trtllm_*`, from its `metrics/collector.py`.
//!
//! A series exists only after its first value. The counters change when a request ends, so they can't show a step's progress.
//! API processes have copies of a gauge, of which the highest counts.
//!
//! With attention DP, each rank has gauges of its KV cache, with the label `dp_rank`. The gauges of requests are those of rank 0.
//! No request can select a rank, so all ranks are joined into one.

use std::collections::{BTreeMap, BTreeSet};

use crate::metrics::Update::Process as OfProcess;
use crate::metrics::{MetricNames, Process, RankMetrics, Update, rank_label, ratio, to_u32, to_u64};
use crate::prometheus_text::Sample;

pub(super) struct Trtllm;

impl MetricNames for Trtllm {
    fn updates(&self) -> &'static [(&'static str, Update)] {
        UPDATES
    }

    fn process(&self, sample: &Sample) -> Process {
        Process {
            rank: rank_label(sample, RANK),
            stage: 0,
            shard: 0,
        }
    }

    fn complete(&self, ranks: &mut BTreeMap<u32, RankMetrics>, _engine: &RankMetrics) {
        let Some(first) = ranks.values().next() else { return };
        let count = ranks.len() as u32;
        let all = RankMetrics {
            running: running_on_all(first, count),
            kv_usage: ranks.values().map(|rank| rank.kv_usage).sum::<f32>() / count as f32,
            blocks: ranks
                .values()
                .filter_map(|rank| rank.blocks)
                .reduce(u64::saturating_add),
            joined_ranks: ranks.values().map(|rank| rank.joined_ranks).sum(),
            ..first.clone()
        };
        *ranks = [(0, all)].into();
    }

    fn missing(&self, names: Option<&BTreeSet<&str>>) -> Vec<&'static str> {
        let has = |name: &str| names.is_some_and(|names| names.contains(name));
        let awaits_first_request = names.is_some() && !has(PROMPTS);
        let lacking = [RUNNING, WAITING, USAGE].into_iter();
        lacking.filter(|name| !awaits_first_request && !has(name)).collect()
    }
}

const RANK: &str = "dp_rank";
const RUNNING: &str = "trtllm_num_requests_running";
const WAITING: &str = "trtllm_num_requests_waiting";
const USAGE: &str = "trtllm_kv_cache_utilization";
const PROMPTS: &str = "trtllm_time_to_first_token_seconds_count";

const UPDATES: &[(&str, Update)] = &[
    (
        RUNNING,
        OfProcess(|rank, s| rank.running = rank.running.max(to_u32(s.value))),
    ),
    (
        WAITING,
        OfProcess(|rank, s| rank.waiting = rank.waiting.max(to_u32(s.value))),
    ),
    (
        USAGE,
        OfProcess(|rank, s| rank.kv_usage = rank.kv_usage.max(ratio(s.value))),
    ),
    ("trtllm_kv_cache_max_blocks", OfProcess(read_blocks)),
    (
        "trtllm_kv_cache_tokens_per_block",
        OfProcess(|rank, s| rank.block_size = Some(to_u32(s.value)).filter(|size| *size > 0)),
    ),
    (PROMPTS, OfProcess(|rank, s| rank.prompts = to_u64(s.value))),
    (
        "trtllm_prompt_tokens_total",
        OfProcess(|rank, s| rank.prefix_queries = to_u64(s.value)),
    ),
    (
        "trtllm_prompt_cached_tokens_total",
        OfProcess(|rank, s| rank.prefix_hits = to_u64(s.value)),
    ),
    (
        "trtllm_request_prefill_time_seconds_sum",
        OfProcess(RankMetrics::add_prefill_time),
    ),
    ("trtllm_kv_cache_config_info", OfProcess(read_cache_config)),
];

/// The server balances the requests of its ranks. So the others have at most one request less than the `first`, and are as full
/// as the first while requests wait.
fn running_on_all(first: &RankMetrics, ranks: u32) -> u32 {
    let on_another = first.running.saturating_sub(u32::from(first.waiting == 0));
    first.running.saturating_add(on_another.saturating_mul(ranks - 1))
}

/// Without the label, the blocks may be those of one rank among several. They count all the same, because a working set without a
/// size lets an ordinary server lose its cache under overload.
fn read_blocks(rank: &mut RankMetrics, sample: &Sample) {
    rank.blocks = rank.blocks.max(Some(to_u64(sample.value)));
    if sample.label(RANK).is_some() {
        rank.joined_ranks = 1;
    }
}

fn read_cache_config(rank: &mut RankMetrics, sample: &Sample) {
    rank.prefix_caching = sample.label("enable_block_reuse").map(|value| value == "True");
}
