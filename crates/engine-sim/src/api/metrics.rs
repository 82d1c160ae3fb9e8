//! `/metrics` with the metric names of vLLM or SGLang.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::Failure;
use crate::engine::Engine;
use crate::rank::Snapshot;

/// Returns the response body of `/metrics`.
pub(super) async fn page(engine: &Engine) -> Result<String, Failure> {
    let (incarnation, config) = (engine.incarnation(), &engine.config);
    let mut snapshots = Vec::with_capacity(incarnation.ranks.len());
    for rank in &incarnation.ranks {
        snapshots.push(rank.snapshot().await?);
    }
    // The library writes the values of labels without escapes.
    let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let model = ("model_name", escaped(&config.model));
    let sglang = config.events.event_format.is_sglang();
    let mut page = Page::default();
    // Several processes answer for SGLang and for vLLM with several ranks, and their common page lacks the start time.
    if !sglang && snapshots.len() == 1 {
        let help = "Start time of the process since unix epoch in seconds.";
        page.number("process_start_time_seconds", help, incarnation.started);
    }
    let speculates = config.timing.costs().drafts > 0;
    for (rank, snapshot) in (config.first_rank..).zip(&snapshots) {
        if sglang {
            page.labels = vec![("dp_rank", rank.to_string()), model.clone(), ("tp_rank", "0".into())];
            sglang_scheduler(&mut page, snapshot);
            if speculates {
                sglang_drafts(&mut page, snapshot);
            }
        } else {
            page.labels = vec![("engine", rank.to_string()), model.clone()];
            vllm_load(&mut page, snapshot, engine.sleeping.load(Ordering::Relaxed));
            vllm_tokens(&mut page, snapshot);
            vllm_requests(&mut page, snapshot);
            if speculates {
                vllm_drafts(&mut page, snapshot);
            }
            let (cache, blocks) = (&config.cache, u64::from(config.gpu_blocks()));
            let tokens = blocks * u64::from(cache.block_size);
            let caching = if cache.prefix_caching { "True" } else { "False" };
            // Files have real hashes in their names, and events don't.
            let hash = if cache.directory.is_some() {
                "sha256"
            } else {
                "simulated"
            };
            page.labels = vec![
                ("block_size", cache.block_size.to_string()),
                ("enable_prefix_caching", caching.into()),
                ("engine", rank.to_string()),
                // As in vLLM, the token count is per rank, and the block count covers all ranks.
                ("kv_cache_size_tokens", tokens.to_string()),
                ("num_gpu_blocks", (blocks * snapshots.len() as u64).to_string()),
                ("prefix_caching_hash_algo", hash.into()),
            ];
            page.count("vllm:cache_config_info", "Configuration of the KV cache.", 1);
        }
    }
    if let (false, 1.., Some(last)) = (sglang, config.scheduler.max_loras, snapshots.last()) {
        // vLLM has one sample for all ranks, whose two lists are always equal.
        let adapters = escaped(&last.running_adapters.join(","));
        page.labels = vec![
            ("max_lora", config.scheduler.max_loras.to_string()),
            ("running_lora_adapters", adapters.clone()),
            ("waiting_lora_adapters", adapters),
        ];
        page.number(
            "vllm:lora_requests_info",
            "Running adapters.",
            crate::engine::unix_seconds(),
        );
    }
    if sglang {
        // These metrics come from the HTTP server's process, which doesn't distinguish ranks.
        page.labels = vec![("is_streaming", "False".into()), model.clone()];
        let prompts = snapshots.iter().map(|s| s.counters.prompt_tokens).sum();
        page.count("sglang:prompt_tokens_total", "Prompt tokens.", prompts);
        page.labels = vec![("cache_source", "device".into()), model];
        let cached = snapshots.iter().map(cached_tokens).sum();
        page.count("sglang:cached_tokens_total", "Cached prompt tokens.", cached);
    }
    let (mut registry, mut body) = (Registry::default(), String::with_capacity(16 << 10));
    registry.register_collector(Box::new(page));
    // Writing to a string can't fail.
    let _ = text::encode_registry(&mut body, &registry);
    Ok(body)
}

fn vllm_load(page: &mut Page, snapshot: &Snapshot, asleep: bool) {
    let Snapshot { gauges, counters, .. } = snapshot;
    let (waiting, loading) = (gauges.waiting as u64, gauges.loading as u64);
    page.count("vllm:num_requests_running", "Running requests.", gauges.running as u64);
    page.count("vllm:num_requests_waiting", "Waiting requests.", waiting + loading);
    let by = [("capacity", waiting), ("deferred", loading)];
    page.counts("vllm:num_requests_waiting_by_reason", "Waiting requests.", "reason", by);
    page.number("vllm:kv_cache_usage_perc", "KV cache usage, 0 to 1.", gauges.kv_usage);
    page.count("vllm:num_preemptions_total", "Preemptions.", counters.preemptions);
    let asleep = u64::from(asleep);
    let by = [("awake", 1 - asleep), ("weights_offloaded", asleep), ("discard_all", 0)];
    page.counts("vllm:engine_sleep_state", "1 for the current state.", "sleep_state", by);
}

fn vllm_tokens(page: &mut Page, snapshot: &Snapshot) {
    let c = &snapshot.counters;
    let external = c.cpu_hits + c.remote_hits;
    page.count("vllm:prefix_cache_queries_total", "Tokens looked up.", c.prefix_queries);
    page.count("vllm:prefix_cache_hits_total", "Tokens found.", c.prefix_hits);
    let help = "Tokens looked up in the host-memory tier and on other engines.";
    page.count("vllm:external_prefix_cache_queries_total", help, c.external_queries);
    let help = "Tokens found in the host-memory tier and on other engines.";
    page.count("vllm:external_prefix_cache_hits_total", help, external);
    page.count("vllm:prompt_tokens_total", "Prompt tokens.", c.prompt_tokens);
    page.count("vllm:generation_tokens_total", "Generated tokens.", c.generation_tokens);
    let by = [
        ("local_compute", c.prompt_tokens.saturating_sub(cached_tokens(snapshot))),
        ("local_cache_hit", c.prefix_hits),
        ("external_kv_transfer", external),
    ];
    page.counts("vllm:prompt_tokens_by_source_total", "Prompt tokens.", "source", by);
    let help = "Cached prompt tokens.";
    let by = [("device", c.prefix_hits), ("host", c.cpu_hits), ("p2p", c.remote_hits)];
    page.counts("vllm:prompt_tokens_cached_by_source_total", help, "source", by);
}

fn vllm_drafts(page: &mut Page, snapshot: &Snapshot) {
    let c = &snapshot.counters;
    page.count("vllm:spec_decode_num_drafts_total", "Verified drafts.", c.draft_rounds);
    page.count(
        "vllm:spec_decode_num_draft_tokens_total",
        "Their tokens.",
        c.draft_tokens,
    );
    let help = "Accepted draft tokens.";
    page.count(
        "vllm:spec_decode_num_accepted_tokens_total",
        help,
        c.accepted_draft_tokens,
    );
}

fn vllm_requests(page: &mut Page, snapshot: &Snapshot) {
    let (c, h) = (&snapshot.counters, &snapshot.histograms);
    let by = [
        ("stop", c.finished_stop),
        ("length", c.finished_length),
        ("abort", c.finished_abort),
    ];
    page.counts("vllm:request_success_total", "Ended requests.", "finished_reason", by);
    for (name, help, histogram) in [
        ("vllm:time_to_first_token_seconds", "TTFT.", &h.first_token),
        ("vllm:inter_token_latency_seconds", "ITL.", &h.inter_token),
        ("vllm:request_queue_time_seconds", "Queue time.", &h.queue),
        ("vllm:request_prefill_time_seconds", "Prefill time.", &h.prefill),
        ("vllm:e2e_request_latency_seconds", "End-to-end latency.", &h.request),
    ] {
        page.add(name, help, Value::Histogram(histogram.clone()));
    }
}

fn sglang_scheduler(page: &mut Page, snapshot: &Snapshot) {
    let (gauges, c) = (&snapshot.gauges, &snapshot.counters);
    page.count("sglang:num_running_reqs", "Running requests.", gauges.running as u64);
    let waiting = (gauges.waiting + gauges.loading) as u64;
    page.count("sglang:num_queue_reqs", "Waiting requests.", waiting);
    page.number("sglang:token_usage", "KV cache usage, 0 to 1.", gauges.kv_usage);
    page.count("sglang:num_retracted_requests_total", "Preemptions.", c.preemptions);
    let by = [
        ("prefill_compute", c.computed_tokens),
        ("prefill_cache", cached_tokens(snapshot)),
        ("decode", c.generation_tokens),
    ];
    page.counts("sglang:realtime_tokens_total", "Processed tokens.", "mode", by);
}

fn sglang_drafts(page: &mut Page, snapshot: &Snapshot) {
    let c = &snapshot.counters;
    let length = (c.accepted_draft_tokens + c.draft_rounds) as f64 / c.draft_rounds.max(1) as f64;
    page.number("sglang:spec_accept_length", "Mean tokens of a step.", length);
    let rate = c.accepted_draft_tokens as f64 / c.draft_tokens.max(1) as f64;
    page.number("sglang:spec_accept_rate", "Accepted share of the draft tokens.", rate);
}

fn cached_tokens(s: &Snapshot) -> u64 {
    s.counters.prefix_hits + s.counters.cpu_hits + s.counters.remote_hits
}

type Text = &'static str;
type Labels = Vec<(Text, String)>;

#[derive(Debug)]
enum Value {
    /// A counter if the name ends with `_total`, otherwise a gauge.
    Number(f64),
    Histogram(Histogram),
}

/// The samples of one scrape.
#[derive(Debug, Default)]
struct Page {
    /// Labels of the samples that are added next.
    labels: Labels,
    /// By name and help text.
    samples: BTreeMap<(Text, Text), Vec<(Labels, Value)>>,
}

impl Page {
    fn add(&mut self, name: Text, help: Text, value: Value) {
        let samples = self.samples.entry((name, help)).or_default();
        samples.push((self.labels.clone(), value));
    }

    fn number(&mut self, name: Text, help: Text, number: f64) {
        self.add(name, help, Value::Number(number));
    }

    fn count(&mut self, name: Text, help: Text, count: u64) {
        self.number(name, help, count as f64);
    }

    /// Adds one sample for each value of `label`.
    fn counts(&mut self, name: Text, help: Text, label: Text, counts: impl IntoIterator<Item = (Text, u64)>) {
        for (value, count) in counts {
            self.labels.push((label, value.into()));
            self.count(name, help, count);
            self.labels.pop();
        }
    }
}

impl Collector for Page {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for ((name, help), samples) in &self.samples {
            let kind = match samples[0].1 {
                Value::Histogram(_) => MetricType::Histogram,
                Value::Number(_) if name.ends_with("_total") => MetricType::Counter,
                Value::Number(_) => MetricType::Gauge,
            };
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in samples {
                // Engines serve the text format 0.0.4, in which a counter's `# TYPE` has the sample's whole name. `encode_counter`
                // would append another `_total`, as OpenMetrics requires.
                match value {
                    Value::Number(number) if labels.is_empty() => family.encode_gauge(number)?,
                    Value::Number(number) => family.encode_family(labels)?.encode_gauge(number)?,
                    Value::Histogram(histogram) => histogram.encode(family.encode_family(labels)?)?,
                }
            }
        }
        Ok(())
    }
}
