//! Metrics pages of real engines, with the labels of each release.

use super::*;

fn read(text: &str) -> EngineMetrics {
    let mut page = Page::default();
    let wanted = wanted_names();
    let prefixes = crate::Connectors::metric_prefixes();
    let mut reader = Reader::new(&wanted).with_prefixes(&prefixes);
    reader.push(text.as_bytes(), &mut |sample| page.read(&sample));
    let skipped = reader.finish(&mut |sample| page.read(&sample));
    page.complete(skipped)
}

#[test]
fn vllm_metrics_are_read_per_rank() {
    let metrics = read(
        "process_start_time_seconds 1.7e9\n\
         vllm:num_requests_running{engine=\"0\",model_name=\"m\"} 3.0\n\
         vllm:num_requests_running{engine=\"1\",model_name=\"m\"} 5.0\n\
         vllm:num_requests_waiting{engine=\"1\",model_name=\"m\"} 2.0\n\
         vllm:kv_cache_usage_perc{engine=\"1\"} 0.25\n\
         vllm:cache_config_info{block_size=\"32\",engine=\"0\",num_gpu_blocks=\"1023\"} 1.0\n\
         vllm:cache_config_info{block_size=\"32\",engine=\"1\",num_gpu_blocks=\"None\"} 1.0\n\
         vllm:engine_sleep_state{engine=\"0\",sleep_state=\"awake\"} 0.0\n\
         vllm:engine_sleep_state{engine=\"0\",sleep_state=\"weights_offloaded\"} 1.0\n\
         vllm:engine_sleep_state{engine=\"1\",sleep_state=\"awake\"} 1.0\n\
         vllm:engine_sleep_state{engine=\"1\",sleep_state=\"discard_all\"} 0.0\n",
    );
    assert_eq!(metrics.engine_type, Some(EngineType::Vllm));
    assert_eq!(metrics.start_time, Some(1.7e9));
    let (first, second) = (&metrics.ranks[&0], &metrics.ranks[&1]);
    assert_eq!((first.running, second.running, second.waiting), (3, 5, 2));
    assert_eq!((first.block_size, first.blocks), (Some(32), Some(1023)));
    assert_eq!(second.blocks, None);
    assert!(first.asleep && !second.asleep);
}

#[test]
fn connector_tells_who_can_read_its_cache() {
    let readers = |page: &str| {
        let metrics = read(&format!("vllm:num_requests_running{{engine=\"1\"}} 0.0\n{page}"));
        (metrics.ranks[&1].cpu_readers, metrics.connectors.announces_writes)
    };
    let lmcache = "vllm:lmcache_mp_kv_events_buffered{model_name=\"m\",worker_id=\"0\"} 0.0\n";
    let mooncake = "vllm:mooncake_store_operation_total{engine=\"1\",operation=\"save_put\",status=\"ok\"} 7.0\n";
    assert_eq!(readers(""), (CpuReaders::Worker, false));
    assert_eq!(readers(lmcache), (CpuReaders::Host, false));
    assert_eq!(readers(mooncake), (CpuReaders::Worker, true));

    let declared = "# TYPE vllm:mooncake_store_operation counter\n";
    assert_eq!(readers(declared), (CpuReaders::Worker, true));
    assert_eq!(readers(&format!("{declared}# EOF\n")), readers(""));
    assert_eq!(readers(&format!("{declared}{mooncake}# EOF\n")), readers(mooncake));
}

/// The labels are from vLLM 0.32, whose API server adds up `num_gpu_blocks` of all ranks.
#[test]
fn capacity_of_vllm_is_that_of_one_rank() {
    let check = |labels: &str, ranks: u32, expected: (u32, u64)| {
        let samples = (2..2 + ranks).map(|rank| format!("vllm:cache_config_info{{engine=\"{rank}\",{labels}}} 1.0\n"));
        let metrics = read(&samples.collect::<String>());
        assert_eq!(metrics.ranks.len(), ranks as usize);
        for rank in metrics.ranks.values() {
            assert_eq!(
                (rank.block_size, rank.blocks),
                (Some(expected.0), Some(expected.1)),
                "{labels}"
            );
        }
    };
    check("block_size=\"16\",num_gpu_blocks=\"4000\"", 1, (16, 4_000));
    check("block_size=\"16\",num_gpu_blocks=\"4000\"", 4, (16, 1_000));
    // Each block of `--decode-context-parallel-size 8` has 16 tokens on each of eight GPUs.
    let dcp = "block_size=\"16\",effective_attention_block_size=\"128\",kv_cache_size_tokens=\"256000\"";
    check(&format!("{dcp},num_gpu_blocks=\"4000\""), 2, (128, 2_000));
    // Layers with sliding windows have separate blocks, so fewer tokens fit.
    let hybrid = "block_size=\"16\",effective_attention_block_size=\"None\",kv_cache_size_tokens=\"48001\"";
    check(&format!("{hybrid},num_gpu_blocks=\"4000\""), 1, (16, 3_001));
    // DeepSeek V4 has blocks of up to 256 tokens, and older versions name the smallest.
    let smallest = "block_size=\"4\",kv_cache_size_tokens=\"512000\"";
    check(&format!("{smallest},num_gpu_blocks=\"8000\""), 1, (4, 128_000));
}

/// Samples of SGLang 0.5.23 with `--enable-priority-scheduling`: the total has an empty priority.
#[test]
fn sglang_priorities_are_not_counted_twice() {
    let sample = |name: &str, priority: &str, value: u32| {
        format!("sglang:{name}{{model_name=\"m\",pp_rank=\"0\",priority=\"{priority}\",tp_rank=\"0\"}} {value}\n")
    };
    let samples = [("", 43), ("0", 38), ("5", 2), ("None", 3)];
    for order in [[0, 1, 2, 3], [3, 2, 1, 0], [1, 0, 3, 2]] {
        let page: String = order
            .iter()
            .map(|at| samples[*at])
            .flat_map(|(priority, n)| {
                [
                    sample("num_running_reqs", priority, n),
                    sample("num_queue_reqs", priority, n),
                ]
            })
            .collect();
        let metrics = read(&page);
        assert_eq!(
            (metrics.ranks[&0].running, metrics.ranks[&0].waiting),
            (43, 43),
            "{page}"
        );
    }
}

/// With `--enable-metrics-for-all-schedulers`, each GPU of a rank repeats the rank's load.
#[test]
fn sglang_metrics_count_one_process_per_rank() {
    let sample = |name: &str, dp: u32, tp: u32, value: u32| {
        format!("sglang:{name}{{dp_rank=\"{dp}\",model_name=\"m\",pp_rank=\"0\",tp_rank=\"{tp}\"}} {value}\n")
    };
    let page = [
        sample("num_running_reqs", 0, 1, 9),
        sample("num_running_reqs", 0, 0, 4),
        sample("num_running_reqs", 1, 2, 5),
        sample("num_running_reqs", 1, 3, 8),
        sample("num_queue_reqs", 1, 2, 1),
        sample("num_decode_prealloc_queue_reqs", 1, 2, 2),
        sample("num_decode_prealloc_queue_reqs", 1, 3, 2),
    ];
    let metrics = read(&page.concat());
    let load = |rank: u32| (metrics.ranks[&rank].running, metrics.ranks[&rank].waiting);
    assert_eq!(
        (metrics.engine_type, metrics.ranks.len()),
        (Some(EngineType::Sglang), 2)
    );
    assert_eq!((load(0), load(1)), ((4, 0), (5, 3)));
}

#[test]
fn prefix_lookups_of_sglang_belong_to_the_rank_that_made_them() {
    let of_engine = "sglang:prompt_tokens_total{is_streaming=\"True\",model_name=\"m\"} 700\n\
         sglang:prompt_tokens_total{is_streaming=\"False\",model_name=\"m\"} 300\n\
         sglang:cached_tokens_total{cache_source=\"device\",model_name=\"m\"} 250\n\
         sglang:cached_tokens_total{cache_source=\"host\",model_name=\"m\"} 50\n";
    let running = "sglang:num_running_reqs{dp_rank=\"0\",tp_rank=\"0\"} 1\n";
    let lookups = |page: &str, rank: u32| {
        let metrics = read(page);
        (metrics.ranks[&rank].prefix_queries, metrics.ranks[&rank].prefix_hits)
    };
    assert_eq!(lookups(of_engine, 0), (1_000, 300));
    assert_eq!(lookups(&format!("{running}{of_engine}"), 0), (1_000, 300));
    // The engine's counters don't say which of two ranks computed the tokens.
    let two = format!("{of_engine}{running}sglang:num_running_reqs{{dp_rank=\"1\",tp_rank=\"1\"}} 1\n");
    assert_eq!((lookups(&two, 0), lookups(&two, 1)), ((0, 0), (0, 0)));
    let tokens = |mode: &str, value: u32| {
        format!("sglang:realtime_tokens_total{{dp_rank=\"1\",mode=\"{mode}\",tp_rank=\"1\"}} {value}\n")
    };
    let parts = [
        tokens("prefill_compute", 600),
        tokens("prefill_cache", 200),
        tokens("decode", 50),
    ];
    assert_eq!(lookups(&format!("{two}{}", parts.concat()), 1), (800, 200));
}

#[test]
fn invalid_values_and_ranks_are_clamped_or_ignored() {
    let metrics = read(
        "vllm:num_requests_running{engine=\"4000000\"} 1\nvllm:num_requests_running NaN\n\
         vllm:num_requests_waiting 1e300\nvllm:kv_cache_usage_perc -4\n",
    );
    assert_eq!(metrics.ranks.len(), 1);
    let rank = &metrics.ranks[&0];
    assert_eq!((rank.running, rank.waiting), (0, u32::MAX));
    assert_eq!(metrics.malformed, 1);
}

#[test]
fn every_metric_name_belongs_to_one_engine_type() {
    let mut names = wanted_names();
    let count = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), count);
}

#[test]
fn progress_and_the_latest_adapters_are_read() {
    let metrics = read(
        "vllm:num_requests_running{engine=\"0\"} 2.0\n\
         vllm:prompt_tokens_total{engine=\"0\"} 100.0\n\
         vllm:generation_tokens_total{engine=\"0\"} 7.0\n\
         vllm:lora_requests_info{max_lora=\"2\",running_lora_adapters=\"a\",waiting_lora_adapters=\"a\"} 1.70e9\n\
         vllm:lora_requests_info{max_lora=\"2\",running_lora_adapters=\"b,c\",waiting_lora_adapters=\"b,c\"} 1.72e9\n\
         vllm:lora_requests_info{max_lora=\"2\",running_lora_adapters=\"\",waiting_lora_adapters=\"\"} 1.71e9\n",
    );
    let rank = &metrics.ranks[&0];
    assert_eq!((rank.processed_tokens, rank.adapters.slots), (Some(107), 2));
    assert_eq!(rank.adapters.running, ["b", "c"]);
    let decoding = read("sglang:realtime_tokens_total{mode=\"decode\"} 9.0\n");
    assert_eq!(decoding.ranks[&0].processed_tokens, Some(9));
    assert!(rank.generated_tokens.is_some_and(|generated| generated < 107));
}

#[test]
fn load_is_that_of_a_rank_or_of_the_whole_engine() {
    let page = "# HELP vllm:prompt_tokens_total 5\nvllm:prompt_tokens_total{model_name=\"a b\"} 10.0\n\
                vllm:generation_tokens_total{engine=\"1\"} 2e1\nvllm:generation_tokens_total_x 1\n\
                vllm:kv_cache_usage_perc 0.5\nvllm:generation_tokens_total oops\n";
    let whole = read(page).load(0, 1).unwrap();
    assert_eq!((whole.processed_tokens, whole.kv_usage), (Some(30), 0.25));
    let without_tokens = read("vllm:kv_cache_usage_perc 0.5\n").load(0, 1).unwrap();
    assert_eq!((without_tokens.processed_tokens, read("").load(0, 1)), (None, None));
    let ranks =
        [(4, 1), (5, 2), (6, 4)].map(|(rank, n)| format!("vllm:prompt_tokens_total{{engine=\"{rank}\"}} {n}\n"));
    let ranks = read(&ranks.concat());
    let tokens = |(rank, count)| ranks.load(rank, count).unwrap().processed_tokens.unwrap();
    assert_eq!([(0, 3), (1, 3), (1, 2), (1, 4)].map(tokens), [1, 2, 2, 7]);
}

#[test]
fn trtllm_ranks_are_joined_and_api_processes_are_not() {
    let server = |running: u32, waiting: u32| {
        let mut page = format!("trtllm_num_requests_running {running}\ntrtllm_num_requests_waiting {waiting}\n");
        for (rank, usage) in [0.5, 0.25, 0.25, 0.0].into_iter().enumerate() {
            for pid in [7, 8] {
                let labels = format!("{{dp_rank=\"{rank}\",pid=\"{pid}\"}}");
                page +=
                    &format!("trtllm_kv_cache_max_blocks{labels} 100\ntrtllm_kv_cache_utilization{labels} {usage}\n");
            }
        }
        let ranks = read(&page).ranks;
        assert_eq!(ranks.len(), 1);
        ranks[&0].clone()
    };
    let full = server(8, 3);
    assert_eq!((full.joined_ranks, full.blocks, full.kv_usage), (4, Some(400), 0.25));
    assert_eq!((full.running, full.waiting), (32, 3));
    assert_eq!([0, 1, 8].map(|running| server(running, 0).running), [0, 1, 29]);
}
