//! Random input: valid pages are read back unchanged, and damaged responses never cause a panic.

use cairn_facts::prometheus_text::{Reader, Sample};
use cairn_facts::{Activity, Loads, MAX_RANKS, Models, Present};
use cairn_index::EngineType;
use cairn_testkit::damage::{each_damaged, parts};
use cairn_testkit::heap::{self, memory_for};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::{Pages, now};

const WANTED: [&str; 2] = ["vllm:num_requests_running", "process_start_time_seconds"];

fn metrics(parts: &[&[u8]]) -> (Vec<Sample>, u64) {
    let mut samples = Vec::new();
    let mut reader = Reader::new(&WANTED);
    for part in parts {
        reader.push(part, &mut |sample| samples.push(sample));
    }
    let skipped = reader.finish(&mut |sample| samples.push(sample));
    (samples, skipped)
}

/// A metrics page, with the expected samples.
fn random_page(random: &mut SmallRng) -> (String, Vec<Sample>) {
    const LETTERS: [char; 12] = [
        'a',
        ' ',
        '"',
        '\\',
        '\n',
        '{',
        '}',
        ',',
        '=',
        '#',
        '\u{d7}',
        '\u{1f642}',
    ];
    let (mut page, mut samples) = (String::from("# HELP vllm:num_requests_running 1\n"), Vec::new());
    for _ in 0..random.random_range(0..20) {
        let name = ["vllm:num_requests_running", "process_start_time_seconds", "vllm:num"][random.random_range(0..3)];
        let labels: Vec<(String, String)> = (0..random.random_range(0..4))
            .map(|number| {
                let letters = (0..random.random_range(0..9)).map(|_| LETTERS[random.random_range(0..12)]);
                (format!("label_{number}"), letters.collect())
            })
            .collect();
        let value = f64::from(random.random::<i32>()) / 64.0;
        page.push_str(name);
        if !labels.is_empty() {
            let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let pairs = labels
                .iter()
                .map(|(name, value)| format!("{name}=\"{}\"", escaped(value)));
            page.push_str(&format!("{{{}}}", pairs.collect::<Vec<_>>().join(",")));
        }
        page.push_str(&format!(" {value}{}\n", [" 1700000000", ""][random.random_range(0..2)]));
        if WANTED.contains(&name) {
            let name = name.to_owned();
            samples.push(Sample { name, labels, value });
        }
    }
    (page, samples)
}

#[test]
fn random_metrics_are_read_from_any_parts() {
    for seed in 0..3_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (page, expected) = random_page(&mut random);
        let parts = parts(page.as_bytes(), &mut random);
        assert_eq!(metrics(&parts), (expected, 0), "seed {seed}:\n{page}");
    }
}

#[test]
fn damaged_metrics_are_read_equally_from_any_parts() {
    let pages: Vec<String> = (0..20)
        .map(|seed| random_page(&mut SmallRng::seed_from_u64(seed)).0)
        .collect();
    let samples: Vec<&[u8]> = pages.iter().map(String::as_bytes).collect();
    let mut random = SmallRng::seed_from_u64(1);
    each_damaged(&samples, 300, |bytes| {
        let parts = parts(bytes, &mut random);
        let in_parts = heap::within(memory_for(bytes), || metrics(&parts));
        // As text, because NaN is unequal to itself.
        assert_eq!(format!("{in_parts:?}"), format!("{:?}", metrics(&[bytes])));
    });
}

#[test]
fn damaged_responses_give_an_error_or_bounded_facts() {
    let samples: [&[u8]; 5] = [
        br#"{"dp_size":4294967295,"attn_dp_size":8,"page_size":64,"max_total_num_tokens":18446744073709551615,
            "max_running_requests":3,"kv_events_config":"{}","internal_states":[{"max_running_requests_cap":1}]}"#,
        br#"{"3":{"endpoint":"tcp://*:1"},"vllm_config":{"parallel_config":{"data_parallel_size":2,"is_moe_model":true}}}"#,
        br#"{"data":[{"id":"m","root":"/m"},{"id":"a","parent":"m"}],"disaggregation_mode":"decode","is_paused":true}"#,
        br#"{"loads":[{"dp_rank":1,"num_running_reqs":1e99,"num_waiting_reqs":-2,"token_usage":7}]}"#,
        b"vllm:cache_config_info{engine=\"255\",block_size=\"16\",num_gpu_blocks=\"18446744073709551615\"} 1\n\
          vllm:kv_cache_usage_perc 1e9\nvllm:prompt_tokens_total 1e30\nvllm:prompt_tokens_total{engine=\"1\"} 1e30\n",
    ];
    each_damaged(&samples, 300, |bytes| {
        let engine = Pages::default().with("", Ok(bytes.to_vec()));
        let _ = now(Models::read(&engine));
        for engine_type in EngineType::ALL {
            if let Some(settings) = engine.settings(engine_type, None) {
                assert!(settings.ranks.last().is_some_and(|last| *last < MAX_RANKS));
                let _ = settings.cache.capacity_tokens();
            }
            let loads = now(Loads::read(&engine, engine_type)).ok();
            let load = loads.and_then(|loads| loads.of_rank(1, 1));
            assert!(load.is_none_or(|load| (0.0..=1.0).contains(&load.kv_usage)));
            assert!(now(Present::read(&engine, engine_type)).is_ok());
            now(Activity::read(&engine, engine_type));
        }
    });
}
