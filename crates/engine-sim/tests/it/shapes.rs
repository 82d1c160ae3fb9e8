//! Ranks in lockstep, speculation, and the tokens in the events of a stream.

use cairn_engine_sim::{Config, Running, check, start};
use cairn_testkit::http::With;
use cairn_testkit::{assert_contains, http, write_file};
use serde_json::{Value, json};

use crate::client::{call, get};

const SGLANG: &str = "[events]\nevent_format = \"sglang-0.5.23\"";
const GROUP: &str = "[timing]\nprofile = \"glm-5.2-8xb200\"\nspeed = 0";

async fn engine(toml: &str) -> Running {
    let config = Config::from_toml(&format!("listen = \"127.0.0.1:0\"\n{toml}"));
    start(config.unwrap()).await.unwrap()
}

async fn json_at(engine: &Running, path: &str) -> Value {
    serde_json::from_str(&get(engine, path).await.1).unwrap()
}

/// The `completion_tokens` in the events of the first choice of a chat with two choices of ten tokens.
async fn counts(engine: &Running, include_usage: bool, interval: u32) -> Value {
    let body = json!({
        "messages": [{"role": "user", "content": "count"}], "n": 2, "max_tokens": 10, "ignore_eos": true, "stream": true,
        "stream_interval": interval, "stream_options": {"include_usage": include_usage, "continuous_usage_stats": true},
    });
    let (_, text) = call(engine, http::post("/v1/chat/completions", body.to_string())).await;
    let events = text
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    let own = events.filter(|event| event["choices"][0]["index"] == 0);
    own.map(|event| event["usage"]["completion_tokens"].clone()).collect()
}

#[tokio::test]
async fn event_has_the_accepted_tokens_of_a_step_and_the_usage_of_its_choice() {
    let vllm = engine(GROUP).await;
    assert_eq!(counts(&vllm, true, 1).await, json!([0, 1, 4, 7, 10]));
    let (page, labels) = (
        get(&vllm, "/metrics").await.1,
        "{engine=\"0\",model_name=\"cairn-tiny\"}",
    );
    assert_contains!(page, &format!("vllm:generation_tokens_total{labels} 20"));
    assert_contains!(page, &format!("vllm:spec_decode_num_accepted_tokens_total{labels} 12"));
    assert_eq!(counts(&vllm, true, 5).await, json!([0, 1, 7, 10]));
    assert_eq!(counts(&vllm, false, 1).await, json!([null, null, null, null, null]));
    let sglang = engine(&format!("{GROUP}\n{SGLANG}\n[responses]\nstream_interval = 4")).await;
    assert_eq!(counts(&sglang, false, 1).await, json!([null, 1, 7, 10]));
    assert_contains!(get(&sglang, "/metrics").await.1, "sglang:spec_accept_length");
}

/// The engine's own clock is exact, however busy the machine is.
#[tokio::test]
#[ignore = "depends on real time; `cargo xtask verify` runs it"]
async fn prefill_on_one_rank_delays_the_other_only_in_lockstep() {
    let folder = tempfile::tempdir().unwrap();
    let costs = json!({
        "step_base_s": 0.001, "prefill_token_s": 0.001, "prefill_pair_s": 0, "decode_sequence_s": 0, "decode_context_s": 0,
        "ranks": 2, "tokens": 64_000,
    });
    let timing = format!(
        "[timing]\nfile = \"{}\"",
        write_file(&folder, "costs.json", costs.to_string())
    );
    for (setting, is_delayed) in [("", true), ("lockstep = false", false)] {
        let engine = engine(&format!("{setting}\n{timing}")).await;
        let send = async |rank, tokens| {
            let body = json!({"prompt": vec![7; tokens], "max_tokens": 1}).to_string();
            call(
                &engine,
                http::post("/v1/completions", body).with("x-data-parallel-rank", rank),
            )
            .await
        };
        let short = async {
            cairn_testkit::eventually("the long prefill runs", async || {
                (json_at(&engine, "/sim/state").await["ranks"][0]["running"] == 1).then_some(())
            })
            .await;
            send("1", 1).await;
            json_at(&engine, "/sim/state").await["ranks"][0]["steps"].take()
        };
        // The long prompt takes two seconds.
        let steps = tokio::select! {
            steps = short => steps,
            () = async { send("0", 2_000).await; std::future::pending().await } => unreachable!(),
        };
        assert_eq!(steps, u32::from(is_delayed), "{setting}");
        assert_contains!(get(&engine, "/metrics").await.1, "kv_cache_size_tokens=\"64016\"");
    }
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn server_info_shows_the_group_as_the_engines_do() {
    for (setting, expected) in [("", [1, 8, 2_048]), ("lockstep = false", [8, 1, 256])] {
        let info = json_at(&engine(&format!("{setting}\n{GROUP}\n{SGLANG}")).await, "/server_info").await;
        let shown = ["dp_size", "attn_dp_size", "max_running_requests"].map(|name| &info[name]);
        assert_eq!(json!(shown), json!(expected));
        assert_eq!(info["internal_states"][7]["effective_max_running_requests_per_dp"], 256);
    }
    assert_eq!(get(&engine(GROUP).await, "/server_info").await.0, 404);
    let vllm = engine(&format!("server_info = true\nranks = 4\n{GROUP}")).await;
    let parallel = &json_at(&vllm, "/server_info?config_format=json").await["vllm_config"]["parallel_config"];
    assert_eq!(
        json!([parallel["data_parallel_size"], parallel["is_moe_model"]]),
        json!([4, true])
    );
}

#[test]
fn impossible_shape_is_refused() {
    let error = |toml: &str| check(&toml::from_str(toml).unwrap()).unwrap_err().to_string();
    assert_contains!(error("ranks = 2\n[scheduler]\nprefill_hold = true"), "lockstep = true");
    assert_contains!(
        error("[timing]\nfile = \"missing.json\""),
        "can't use the costs in timing.file, missing.json"
    );
    assert_contains!(error("[responses]\nstream_interval = 0"), "1 or more tokens");
}
