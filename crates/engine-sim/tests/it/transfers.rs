//! Tests of KV transfers between a prefill and a decode engine.

use cairn_engine_sim::{Running, start};
use cairn_testkit::{eventually, http};
use serde_json::{Value, json};

use crate::client::{call, get, instant, post};

fn leg(params: Value) -> Value {
    json!({"prompt": (0..100).collect::<Vec<u32>>(), "max_tokens": 8, "kv_transfer_params": params})
}

async fn prefill(engine: &Running) -> Value {
    let mut body = leg(
        json!({"do_remote_decode": true, "do_remote_prefill": false, "remote_engine_id": null,
        "remote_block_ids": null, "remote_host": null, "remote_port": null}),
    );
    body["max_tokens"] = json!(1);
    let (status, response) = post(engine, "/v1/completions", &body).await;
    assert_eq!(status, 200, "{response}");
    response["kv_transfer_params"].clone()
}

#[tokio::test]
async fn decode_engine_reports_the_hit_of_the_prefill_engine() {
    let (p, d) = (start(instant()).await.unwrap(), start(instant()).await.unwrap());
    let (cold, warm) = (prefill(&p).await, prefill(&p).await);
    let mut unnamed = cold;
    unnamed["remote_prefill_cached_tokens"] = Value::Null;
    for (params, cached) in [(unnamed, 99), (warm, 96)] {
        let (_, response) = post(&d, "/v1/completions", &leg(params)).await;
        assert_eq!(response["usage"]["prompt_tokens_details"]["cached_tokens"], cached);
    }
    for engine in [p, d] {
        engine.stop().await;
    }
}

#[tokio::test]
async fn disaggregated_output_equals_single_engine_output() {
    let (p, d) = (start(instant()).await.unwrap(), start(instant()).await.unwrap());
    let params = prefill(&p).await;
    assert_eq!(params["remote_block_ids"][0].as_array().unwrap().len(), 7);
    assert_eq!(
        (
            params["do_remote_prefill"].as_bool(),
            params["remote_num_tokens"].as_u64()
        ),
        (Some(true), Some(100))
    );
    let (status, disaggregated) = post(&d, "/v1/completions", &leg(params.clone())).await;
    assert_eq!(status, 200, "{disaggregated}");
    assert_eq!(disaggregated["usage"]["prompt_tokens_details"]["cached_tokens"], 0);
    let (_, single) = post(&p, "/v1/completions", &leg(Value::Null)).await;
    assert_eq!(disaggregated["choices"][0]["text"], single["choices"][0]["text"]);
    let (_, state) = get(&p, "/sim/state").await;
    assert_eq!(serde_json::from_str::<Value>(&state).unwrap()["ranks"][0]["held"], 0);
    let (_, page) = get(&d, "/metrics").await;
    assert!(page.contains("source=\"external_kv_transfer\"} 99"), "{page}");
    // The prefill engine released the blocks, so a pull by another decode engine fails.
    let other = start(instant()).await.unwrap();
    let (status, error) = post(&other, "/v1/completions", &leg(params)).await;
    assert_eq!((status, error["error"]["code"].as_u64()), (500, Some(500)));
    for engine in [p, d, other] {
        engine.stop().await;
    }
}

#[tokio::test]
async fn decode_fails_after_prefill_engine_restart_or_exit() {
    let (p, d) = (start(instant()).await.unwrap(), start(instant()).await.unwrap());
    let before = prefill(&p).await;
    assert_eq!(post(&p, "/sim/restart", &json!({})).await.0, 200);
    assert_eq!(post(&d, "/v1/completions", &leg(before)).await.0, 500);
    let last = prefill(&p).await;
    p.stop().await;
    assert_eq!(post(&d, "/v1/completions", &leg(last.clone())).await.0, 500);
    let mut streamed = leg(last);
    streamed["stream"] = json!(true);
    let (_, text) = call(&d, http::post("/v1/completions", streamed.to_string())).await;
    assert!(
        text.contains("\"code\":500") && text.ends_with("data: [DONE]\n\n"),
        "{text}"
    );
    d.stop().await;
}

#[tokio::test]
async fn rejected_decode_request_releases_blocks_only_if_its_body_is_valid() {
    let (p, d) = (start(instant()).await.unwrap(), start(instant()).await.unwrap());
    let held = async || {
        let (_, state) = get(&p, "/sim/state").await;
        serde_json::from_str::<Value>(&state).unwrap()["ranks"][0]["held"].as_u64()
    };
    let params = prefill(&p).await;
    let mut invalid = leg(params.clone());
    invalid["min_tokens"] = json!(-1);
    assert_eq!(post(&d, "/v1/completions", &invalid).await.0, 400);
    assert_eq!(
        held().await,
        Some(1),
        "the engine looked at the parameters of an invalid body"
    );
    let mut unknown = leg(params);
    unknown["model"] = json!("other");
    assert_eq!(post(&d, "/v1/completions", &unknown).await.0, 404);
    eventually("the release of the blocks", async || held().await == Some(0)).await;
    for engine in [p, d] {
        engine.stop().await;
    }
}

#[tokio::test]
async fn incomplete_transfer_params_are_rejected() {
    let engine = start(instant()).await.unwrap();
    let (status, error) = post(&engine, "/v1/completions", &leg(json!({"do_remote_prefill": true}))).await;
    assert_eq!(status, 400);
    assert!(error["error"]["message"].as_str().unwrap().contains("remote_port"));
    engine.stop().await;
}

#[tokio::test]
async fn broken_path_fails_or_recomputes_only_its_transfers() {
    for (recompute, expected) in [(false, 500), (true, 200)] {
        let mut config = instant();
        config.transfer.recompute = recompute;
        let (cut_off, other) = (start(instant()).await.unwrap(), start(instant()).await.unwrap());
        let (d, params) = (start(config).await.unwrap(), prefill(&cut_off).await);
        assert_eq!(post(&d, "/sim/path", &json!({"fault": 0.5})).await.0, 400);
        let fault = json!({"fault": "broken", "from_port": params["remote_port"]});
        assert_eq!(post(&d, "/sim/path", &fault).await.0, 200);
        assert_eq!(post(&d, "/v1/completions", &leg(params)).await.0, expected);
        assert_eq!(post(&d, "/v1/completions", &leg(prefill(&other).await)).await.0, 200);
        for engine in [cut_off, other, d] {
            engine.stop().await;
        }
    }
}
