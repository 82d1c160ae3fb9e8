//! vLLM's `/kv_event_sources`, and the `/server_info` of the development mode.

use cairn_facts::{Events, Place};
use cairn_index::EngineType;
use serde_json::{Value, json};

use crate::Pages;

const SERVER_INFO: &str = "/server_info?config_format=json";

/// An engine whose metrics page has four ranks.
fn engine() -> Pages {
    let samples = (0..4).map(|rank| format!("vllm:num_requests_running{{engine=\"{rank}\"}} 0\n"));
    Pages::default().with("/metrics", Ok(samples.collect::<String>().into()))
}

fn ranks(engine: &Pages) -> Vec<u32> {
    Vec::from_iter(engine.settings(EngineType::Vllm, None).unwrap().ranks)
}

#[test]
fn engine_behind_an_external_load_balancer_has_only_its_own_ranks() {
    let sources = json!({"3": {"endpoint": "tcp://*:5560"}, "x": {"endpoint": "tcp://*:1"}});
    assert_eq!(ranks(&Pages::default().json("/kv_event_sources", &sources)), [3]);
}

#[test]
fn ranks_removed_by_elastic_scaling_are_left_out() {
    let sources = json!({"0": {"endpoint": "tcp://*:5557"}, "1": {"endpoint": "tcp://*:5558"}});
    assert_eq!(ranks(&engine().json("/kv_event_sources", &sources)), [0, 1]);
    let info = json!({"vllm_config": {"parallel_config": {"data_parallel_size": 3}}});
    assert_eq!(ranks(&engine().json(SERVER_INFO, &info)), [0, 1, 2]);
    // Without either, the metrics page is all there is.
    assert_eq!(ranks(&engine().json("/kv_event_sources", &json!({}))), [0, 1, 2, 3]);
}

#[test]
fn failures_of_the_event_route_are_told_apart() {
    let events = |response| {
        Some(
            engine()
                .with("/kv_event_sources", response)
                .settings(EngineType::Vllm, None)?
                .events,
        )
    };
    assert_eq!(events(Err(404)), Some(Events::Unknown));
    assert_eq!(events(Ok(b"{}".into())), Some(Events::Off));
    assert_eq!(events(Err(503)), None);
    for response in [Err(500), Ok(b"[1]".into()), Ok(b"{".into())] {
        assert!(matches!(events(response), Some(Events::Invalid(_))));
    }
}

#[test]
fn development_route_names_the_stages() {
    let info = json!({"vllm_config": {"parallel_config": {"pipeline_parallel_size": 4}}});
    let settings = engine().json(SERVER_INFO, &info).settings(EngineType::Vllm, None);
    assert_eq!(settings.unwrap().stages, 4);
}

#[test]
fn slots_hold_while_the_development_route_is_slow() {
    let info = json!({"vllm_config": {"scheduler_config": {"max_num_seqs": 48, "max_num_batched_tokens": 4096}}});
    let known = engine()
        .json(SERVER_INFO, &info)
        .settings(EngineType::Vllm, None)
        .unwrap();
    assert_eq!((known.slots, known.max_batched_tokens), (48, 4_096));
    let slots = |status| {
        let engine = engine().with(SERVER_INFO, Err(status));
        engine.settings(EngineType::Vllm, Some(&known)).unwrap().slots
    };
    assert_eq!([0, 404].map(slots), [48, 0]);
}

#[test]
fn development_route_names_the_group() {
    let lockstep = |config: Value| {
        let engine = engine().json(SERVER_INFO, &json!({"vllm_config": config}));
        let place = Place {
            url: "http://10.0.0.7:8000",
            host: "10.0.0.7",
            group: "",
            ranks: 4,
            first_rank: 0,
            is_numbered: true,
        };
        let found = engine
            .settings(EngineType::Vllm, None)
            .unwrap()
            .stepping
            .lockstep(place, 1);
        (found.is_on, found.group)
    };
    let read = |size: u32, has_experts: Value, master: &str| {
        lockstep(
            json!({"parallel_config": {"data_parallel_size": size, "is_moe_model": has_experts,
            "data_parallel_master_ip": master, "data_parallel_rpc_port": 29550}}),
        )
    };
    assert_eq!(read(4, json!(true), "127.0.0.1"), (Some(true), String::new()));
    assert_eq!(read(8, json!(false), "10.0.0.9"), (Some(false), String::new()));
    assert_eq!(read(8, json!(true), "10.0.0.9"), (Some(true), "10.0.0.9:29550".into()));
    assert_eq!(read(8, json!(true), "127.0.0.1"), (Some(true), "10.0.0.7:29550".into()));
    assert_eq!(read(8, Value::Null, "10.0.0.9"), (None, String::new()));
    assert_eq!(
        lockstep(json!("model='m', data_parallel_size=4")),
        (None, String::new())
    );
}
