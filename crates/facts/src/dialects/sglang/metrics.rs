//! SGLang's metric names: `sglang:*`, with the data-parallel rank in the label `dp_rank`.

use std::collections::{BTreeMap, BTreeSet};

use crate::metrics::Update::{Engine, Process as OfProcess};
use crate::metrics::{MetricNames, Process, RankMetrics, Update, rank_label, ratio, to_u32, to_u64};
use crate::prometheus_text::Sample;

pub(super) struct Sglang;

impl MetricNames for Sglang {
    fn updates(&self) -> &'static [(&'static str, Update)] {
        UPDATES
    }

    fn process(&self, sample: &Sample) -> Process {
        Process {
            rank: rank_label(sample, "dp_rank"),
            stage: rank_label(sample, "pp_rank"),
            shard: rank_label(sample, "tp_rank"),
        }
    }

    /// Versions without `realtime_tokens_total` count prefix lookups for the engine as a whole, which is of use only
    /// with a single rank.
    fn complete(&self, ranks: &mut BTreeMap<u32, RankMetrics>, engine: &RankMetrics) {
        if ranks.is_empty() {
            ranks.insert(0, RankMetrics::default());
        }
        // Prompts aren't counted by rank, so each rank gets an upper bound.
        ranks.values_mut().for_each(|rank| rank.prompts = engine.prompts);
        let is_single = ranks.len() == 1;
        if let Some(rank) = ranks.values_mut().next().filter(|r| is_single && r.prefix_queries == 0) {
            rank.prefix_queries = engine.prefix_queries;
            rank.prefix_hits = engine.prefix_hits;
        }
    }

    /// SGLang's metrics appear with the first request, so only the page's existence shows whether metrics are enabled.
    fn missing(&self, names: Option<&BTreeSet<&str>>) -> Vec<&'static str> {
        match names {
            Some(_) => Vec::new(),
            None => vec!["sglang:num_running_reqs", "sglang:num_queue_reqs", "sglang:token_usage"],
        }
    }
}

/// SGLang has no counter of cache lookups, but looks up every prompt token.
const UPDATES: &[(&str, Update)] = &[
    (
        "sglang:num_running_reqs",
        OfProcess(|rank, s| rank.running = rank.running.saturating_add(total(s))),
    ),
    ("sglang:num_queue_reqs", OfProcess(add_waiting)),
    // With disaggregation, requests also wait in these queues: for the other engine, for memory, and for the KV.
    ("sglang:num_prefill_bootstrap_queue_reqs", OfProcess(add_waiting)),
    ("sglang:num_decode_prealloc_queue_reqs", OfProcess(add_waiting)),
    ("sglang:num_decode_transfer_queue_reqs", OfProcess(add_waiting)),
    (
        "sglang:token_usage",
        OfProcess(|rank, s| rank.kv_usage = ratio(s.value)),
    ),
    (
        "sglang:num_retracted_requests_total",
        OfProcess(|rank, s| rank.preemptions = to_u64(s.value)),
    ),
    ("sglang:realtime_tokens_total", OfProcess(add_tokens)),
    ("sglang:mamba_usage", OfProcess(note_states)),
    ("sglang:mamba_used_tokens", OfProcess(note_states)),
    ("sglang:mamba_evictable_tokens", OfProcess(note_states)),
    ("sglang:swa_token_usage", OfProcess(note_windows)),
    ("sglang:swa_used_tokens", OfProcess(note_windows)),
    ("sglang:swa_evictable_tokens", OfProcess(note_windows)),
    (
        "sglang:per_stage_req_latency_seconds_sum",
        OfProcess(|rank, s| {
            if s.label("stage") == Some("prefill_forward") {
                rank.add_prefill_time(s);
            }
        }),
    ),
    (
        "sglang:lora_pool_slots_total",
        OfProcess(|rank, s| rank.adapters.slots = to_u32(s.value)),
    ),
    (
        "sglang:prompt_tokens_total",
        Engine(|engine, s| add(&mut engine.prefix_queries, to_u64(s.value))),
    ),
    (
        "sglang:cached_tokens_total",
        Engine(|engine, s| add(&mut engine.prefix_hits, to_u64(s.value))),
    ),
    (
        "sglang:time_to_first_token_seconds_count",
        Engine(|engine, s| add(&mut engine.prompts, to_u64(s.value))),
    ),
];

/// The number of requests in a queue. With priorities, the sample with an empty priority is the total of all others.
fn total(sample: &Sample) -> u32 {
    match sample.label("priority") {
        None | Some("") => to_u32(sample.value),
        Some(_) => 0,
    }
}

fn note_states(rank: &mut RankMetrics, sample: &Sample) {
    rank.holds_states |= sample.value > 0.0;
}

fn note_windows(rank: &mut RankMetrics, sample: &Sample) {
    rank.holds_windows |= sample.value > 0.0;
}

fn add_waiting(rank: &mut RankMetrics, sample: &Sample) {
    rank.waiting = rank.waiting.saturating_add(total(sample));
}

fn add_tokens(rank: &mut RankMetrics, sample: &Sample) {
    rank.add_processed(sample);
    let tokens = to_u64(sample.value);
    match sample.label("mode") {
        Some("prefill_compute") => add(&mut rank.prefix_queries, tokens),
        Some("prefill_cache") => {
            add(&mut rank.prefix_queries, tokens);
            add(&mut rank.prefix_hits, tokens);
        }
        _ => {}
    }
}

fn add(sum: &mut u64, value: u64) {
    *sum = sum.saturating_add(value);
}
