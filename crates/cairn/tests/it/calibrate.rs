//! `cairn calibrate` with long contexts: its forecast, its limits, and what it says about them.

use std::io::{BufRead, BufReader, Read, Write};
use std::time::Duration;

use cairn_fleet::engine_model::{Profile, Timing};
use cairn_testkit::assert_contains;
use serde_json::{Value, json};

use crate::support::{RoleProcess, cairn, items, roles, run, run_error, run_json, words};

/// Runs `cairn calibrate`, which must succeed; returns its standard output and standard error.
fn calibrate(url: &str, options: &str) -> (String, String) {
    let output = cairn(&words(options, &["--engine", url])).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr))
}

/// The engine only sleeps, and long prompts take it seconds. A busy machine adds far less than that.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn forecast_for_long_contexts_is_within_a_quarter() {
    let (profile, speed): (Profile, f64) = ("qwen3-32b-bf16-2xh100".parse().unwrap(), 3.0);
    let folder = tempfile::tempdir().unwrap();
    let config = format!(
        "max_model_len = 131072\n[timing]\nprofile = \"{}\"\nspeed = {speed:?}\n[events]\nenabled = false\n",
        profile.name
    );
    let (_engine, url) = roles::engine(folder.path(), "engine", &config);
    let report = run_json(&words("calibrate --repeat 3 --json --engine", &[&url]));
    assert_eq!(report["max_model_len"], 131_072);
    assert_eq!(report["measured_up_to"]["prompt_tokens"], 131_008);
    assert!(items(&report["points"]).any(|point| point["prefill"]["tokens"] == 131_008 && point["samples"] == 3));
    let fitted: Timing = serde_json::from_value(report["timing"].clone()).unwrap();
    for tokens in [60_000, 120_000_u64] {
        let first_token =
            |costs: Timing| costs.step_base_s * tokens.div_ceil(8_192) as f64 + costs.prefill_s(0, tokens);
        let next_token = |costs: Timing| costs.step_base_s + costs.decode_s(tokens);
        let known = profile.timing.faster(speed);
        let ratios = [
            first_token(fitted) / first_token(known),
            next_token(fitted) / next_token(known),
        ];
        assert!(
            ratios.iter().all(|ratio| (ratio - 1.0).abs() < 0.25),
            "{tokens}: {ratios:?} {report}"
        );
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn time_limit_leaves_out_long_prompts_and_says_so() {
    let folder = tempfile::tempdir().unwrap();
    // The longest prompt would take over three minutes.
    let config = "max_model_len = 1000000\n[timing]\nprofile = \"llama-70b-fp8-4xh100\"\nspeed = 3.0\n[events]\nenabled = false\n";
    let (_engine, url) = roles::engine(folder.path(), "engine", config);
    let (text, errors) = calibrate(&url, "calibrate --repeat 1 --time-limit 15s");
    assert_contains!(errors, "instead of 999936", "--time-limit");
    assert_contains!(
        text,
        "first token after 122 tokens",
        "max_model_len is 1000000",
        "extrapolated"
    );
    let error = run_error(&words("calibrate --time-limit 100ms --engine", &[&url]));
    assert_contains!(error, "too few", "--time-limit");
}

/// An empty wave takes the engine a tenth of a second. A busy machine adds far less than that.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn waves_of_attention_are_measured() {
    let folder = tempfile::tempdir().unwrap();
    let config = "max_model_len = 8256\n[events]\nenabled = false\n[timing]\ncustom = { step_base_s = 0.002, prefill_token_s = 1e-5, \
                  prefill_pair_s = 2e-8, decode_sequence_s = 1e-4, decode_context_s = 1e-8, attention_wave_tokens = 1056 }\n";
    let (_engine, url) = roles::engine(folder.path(), "engine", config);
    let report = run_json(&words("calibrate --repeat 3 --json --engine", &[&url]));
    let wave = report["timing"]["attention_wave_tokens"].as_u64().unwrap_or(0);
    assert!(wave.abs_diff(1_056) < 150 && report["chunk_rounds"] == 3, "{report}");
}

#[test]
fn engine_with_too_short_a_context_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let (_engine, url) = roles::engine(folder.path(), "engine", "max_model_len = 512\n");
    assert_contains!(
        run_error(&["calibrate", "--engine", &url]),
        "max_model_len of 512",
        "1088"
    );
}

/// An engine that lists these models, serves one request at a time, and rejects prompts of more than 5,000 tokens. Each
/// response begins after `delay`.
fn small_engine(models: Value, delay: Duration) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serve = move |mut stream: std::net::TcpStream| -> std::io::Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(&stream);
        let head = (&mut reader)
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty());
        let length = head.fold(0, |length, line| {
            line.strip_prefix("content-length: ")
                .map_or(length, |text| text.parse().unwrap())
        });
        let body: Value = serde_json::from_reader(reader.take(length)).unwrap_or_default();
        let head = |status| format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n");
        match body["prompt"].as_array().map(Vec::len) {
            None => write!(stream, "{}{}", head("200 OK"), json!({"data": models})),
            Some(5_001..) => write!(stream, "{}the cache is too small", head("400 Bad Request")),
            Some(_) => {
                std::thread::sleep(delay);
                stream.write_all(head("200 OK").as_bytes())?;
                (0..body["max_tokens"].as_u64().unwrap()).try_for_each(|_| {
                    // The time of a step.
                    std::thread::sleep(Duration::from_millis(2));
                    stream.write_all(b"data: {}\n\n")
                })
            }
        }
    };
    std::thread::spawn(move || listener.incoming().try_for_each(|stream| serve(stream?)));
    url
}

#[test]
fn rejected_prompt_ends_the_lengths_with_a_warning() {
    let url = small_engine(
        json!([{"id": "base", "max_model_len": 32_064}, {"id": "sql", "parent": "base"}]),
        Duration::ZERO,
    );
    let (text, errors) = calibrate(&url, "calibrate --repeat 1 --model sql");
    assert_contains!(
        errors,
        "prompts of 8000 tokens or more are left out",
        "the cache is too small"
    );
    assert_contains!(text, "prompts of 4000 tokens (max_model_len is 32064)");
    assert!(!errors.contains("--time-limit"), "{errors}");
}

#[test]
fn unlisted_limit_is_named_in_a_warning() {
    let url = small_engine(json!([{"id": "base"}]), Duration::ZERO);
    let (text, errors) = calibrate(&url, "calibrate --repeat 1");
    assert_contains!(errors, "lists no max_model_len", "--max-prompt-tokens");
    assert_contains!(
        text,
        "prompts of 4096 tokens (max_model_len is unknown)",
        "no prompt was long and quick enough"
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn costs_that_explain_too_little_are_written_with_a_warning() {
    // As behind a slow network.
    let url = small_engine(
        json!([{"id": "base", "max_model_len": 1_088}]),
        Duration::from_millis(200),
    );
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("timing.json");
    let (_, errors) = calibrate(&url, &format!("calibrate --repeat 1 --output {}", file.display()));
    assert_contains!(errors, "explain only", "no two requests decoded at the same time");
    assert!(file.exists());
}

#[test]
#[ignore = "needs an idle CPU, because it measures times"]
fn fitted_costs_are_those_of_the_engine_needs_idle_cpu() {
    let folder = tempfile::tempdir().unwrap();
    let costs = [
        ("step_base_s", 0.01, 0.5),
        ("prefill_token_s", 8e-5, 0.2),
        ("prefill_pair_s", 2e-8, 0.4),
        ("decode_sequence_s", 2e-3, 0.5),
        ("decode_context_s", 2e-6, f64::INFINITY),
    ];
    let own = costs
        .map(|(name, seconds, _)| format!("{name} = {seconds:e}"))
        .join(", ");
    let config = format!(
        "listen = \"127.0.0.1:0\"\n[timing]\ncustom = {{ {own}, host_load_base_s = 0.001, host_load_token_s = 6.6e-6, \
         transfer_base_s = 0.003, transfer_token_s = 3.3e-6 }}\n[events]\nenabled = false\n"
    );
    let engine = RoleProcess::start(folder.path(), "engine", "engine", &config);
    // The median of three samples leaves out one that a stall has delayed.
    let calibrate = "calibrate --repeat 3 --max-prompt-tokens 4096 --json";
    let fitted = run_json(&words(calibrate, &["--engine", &engine.url()]));
    for (name, known, within) in costs {
        let found = fitted["timing"][name].as_f64().unwrap();
        assert!((found / known - 1.0).abs() < within, "{name} is {found}, not {known}");
    }
}

#[test]
fn replay_accepts_the_costs_that_calibrate_fitted() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("timing.json").display().to_string();
    let (_engine, url) = roles::engine(folder.path(), "engine", "max_model_len = 1088\n");
    run(&words("calibrate --repeat 1 --engine", &[&url, "--output", &file]));
    let replay = "replay --trace synthetic:sagemaker-8k --requests 20 --seeds 1 --json";
    let args = words(replay, &["--timing", &file]);
    run(&args);
    std::fs::write(&file, "{\"step_base_s\": 1}").unwrap();
    assert_contains!(run_error(&args), "--timing", "cairn calibrate --output");
}
