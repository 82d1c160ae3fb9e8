//! SGLang's `/server_info` and `/model_info`.

use cairn_facts::{Events, Present, Settings, Stepping};
use cairn_index::{EngineType, Role};
use serde_json::{Value, json};

use crate::{Pages, now};

fn settings(info: &Value) -> Settings {
    let engine = Pages::default().json("/server_info", info);
    engine.settings(EngineType::Sglang, None).unwrap()
}

#[test]
fn slots_are_those_of_one_rank() {
    let state = |slots: u32, cap: Option<u32>| json!({"effective_max_running_requests_per_dp": slots, "max_running_requests_cap": cap});
    for (info, slots) in [
        (json!({}), 0),
        (json!({"max_running_requests": 32, "attn_dp_size": 4}), 8),
        (json!({"max_running_requests": 2, "attn_dp_size": 4}), 1),
        (
            json!({"max_running_requests": 32, "attn_dp_size": 4, "dwdp_size": 4}),
            8,
        ),
        (
            json!({"max_running_requests": 32, "dp_size": 4, "enable_dp_attention": true}),
            8,
        ),
        // Each replica has all slots.
        (json!({"max_running_requests": 32, "dp_size": 4}), 32),
        // Memory for Mamba states can allow fewer than the flag.
        (
            json!({"max_running_requests": 32, "attn_dp_size": 2, "internal_states": [state(7, None), state(6, None)]}),
            6,
        ),
        // `/set_internal_state` has set a cap, and has lifted the startup cap.
        (json!({"attn_dp_size": 2, "internal_states": [state(16, Some(8))]}), 4),
        (
            json!({"max_running_requests_cap": 8, "internal_states": [state(16, None)]}),
            16,
        ),
    ] {
        assert_eq!(settings(&info).slots, slots, "{info}");
    }
}

#[test]
fn attention_ranks_count_as_data_parallel_ranks() {
    for (info, ranks, together) in [
        (json!({}), 1, 1),
        (
            json!({"dp_size": 1, "attn_dp_size": 8, "kv_events": {"dp_size": 8}}),
            8,
            8,
        ),
        (
            json!({"server_args": {"dp_size": 2, "enable_dp_attention": true}}),
            2,
            2,
        ),
        (json!({"dp_size": 2}), 2, 1),
        (json!({"attn_dp_size": 4, "dwdp_size": 4}), 4, 1),
    ] {
        let settings = settings(&info);
        assert_eq!(
            (settings.ranks.len(), settings.stepping),
            (ranks, Stepping::Together(together)),
            "{info}"
        );
    }
}

#[test]
fn elastic_engine_has_the_ranks_whose_schedulers_answer() {
    for ranks in [2, 6] {
        let info = json!({"attn_dp_size": 4, "internal_states": vec![json!({"effective_ep_size": ranks}); ranks]});
        let page = b"sglang:num_running_reqs{dp_rank=\"3\"} 0\n".to_vec();
        let engine = Pages::default().json("/server_info", &info).with("/metrics", Ok(page));
        let settings = engine.settings(EngineType::Sglang, None).unwrap();
        assert_eq!(
            (settings.ranks.len(), settings.stepping),
            (ranks, Stepping::Together(ranks as u32))
        );
    }
}

#[test]
fn role_is_the_present_one() {
    let started = json!({"disaggregation_mode": "prefill", "internal_states": [{}]});
    let switched = json!({"disaggregation_mode": "prefill", "internal_states": [{"disaggregation_mode": "decode"}]});
    let role = |info: &Value, present: &Present| settings(info).complete(present).role;
    assert_eq!(role(&started, &Present::default()), Some(Role::Prefill));
    assert_eq!(role(&switched, &Present::default()), Some(Role::Decode));
    let engine = Pages::default().json("/model_info", &json!({"disaggregation_mode": "decode"}));
    let present = now(Present::read(&engine, EngineType::Sglang)).unwrap();
    assert_eq!(role(&started, &present), Some(Role::Decode));
    assert_eq!(present.role_instead_of(Role::Prefill), Role::Decode);
    assert_eq!(present.role_instead_of(Role::Both), Role::Both);
}

#[test]
fn busy_engine_differs_from_one_without_the_route() {
    let read = |status| {
        now(Present::read(
            &Pages::default().with("", Err(status)),
            EngineType::Sglang,
        ))
        .ok()
    };
    assert_eq!([0, 503, 404].map(read), [None, None, Some(Present::default())]);
    let older = Pages::default().json("/get_server_info", &json!({"dp_size": 2}));
    assert_eq!(older.settings(EngineType::Sglang, None).unwrap().ranks.len(), 2);
}

#[test]
fn event_config_is_json_in_a_string() {
    let events = |config: Value| settings(&json!({"server_args": {"kv_events_config": config}})).events;
    let text = r#"{"publisher":"zmq","replay_endpoint":"tcp://*:7000","topic":"kv-events"}"#;
    let Events::FromFirst(sockets) = events(text.into()) else {
        panic!("the engine publishes events");
    };
    let expected = ("tcp://*:5557", Some("tcp://*:7000"), "kv-events");
    assert_eq!(
        (&*sockets.endpoint, sockets.replay.as_deref(), &*sockets.topic),
        expected
    );
    assert_eq!(events(Value::Null), Events::Off);
    assert_eq!(events(r#"{"publisher":"null"}"#.into()), Events::Off);
    assert!(matches!(events("{".into()), Events::Invalid(_)));
}

#[test]
fn states_and_windows_show_in_the_settings_or_the_metrics() {
    let memory = |usage: Value| json!({"internal_states": [{"memory_usage": usage}]});
    for (info, page, expected) in [
        (
            memory(json!({"token_capacity_swa": null})),
            "sglang:mamba_usage 0\nsglang:swa_token_usage 0",
            (false, false),
        ),
        (json!({"uses_mamba_radix_cache": true}), "", (true, false)),
        (memory(json!({"token_capacity_swa": 4096})), "", (false, true)),
        (
            memory(json!({"token_capacity_window": {"128": 4096}})),
            "",
            (false, true),
        ),
        (
            json!({}),
            "sglang:mamba_evictable_tokens 3\nsglang:swa_used_tokens 5",
            (true, true),
        ),
    ] {
        let engine = Pages::default()
            .json("/server_info", &info)
            .with("/metrics", Ok(page.into()));
        let cache = engine.settings(EngineType::Sglang, None).unwrap().cache;
        assert_eq!((cache.has_states, cache.has_windows), expected, "{info} {page}");
    }
}
