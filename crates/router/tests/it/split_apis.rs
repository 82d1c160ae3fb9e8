//! Splits at the endpoints of coding agents, and with vLLM's `MooncakeConnector`.

use std::sync::Arc;

use cairn_index::{EngineType, Role};
use cairn_router::{Config, EngineConfig, Running};
use cairn_testkit::engine::{Engine, Mode, Seen};
use cairn_testkit::eventually;
use cairn_testkit::http::{get, ok, post, send};
use cairn_testkit::index::Index;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::cluster::TestCluster;
use super::disaggregation::{pool, set_address, set_type};

const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";

fn body(path: &str, more: Value) -> String {
    let mut body = match path {
        RESPONSES => json!({"model": "m", "input": "a question", "max_output_tokens": 2_000}),
        _ => json!({"model": "m", "messages": [{"role": "user", "content": "a question"}], "max_tokens": 2_000}),
    };
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body.to_string()
}

/// The test's requests that an engine has received, without the routers' own requests for token ids.
fn requests(engine: &Engine) -> Vec<Seen> {
    let is_of_test = |seen: &Seen| seen.body.contains("tokens\":2000") || seen.body.contains("do_remote_decode");
    let all = engine.seen().into_iter().filter(is_of_test);
    all.filter(|seen| [CHAT, MESSAGES, RESPONSES].contains(&&*seen.path))
        .collect()
}

fn counts(cluster: &TestCluster) -> Vec<usize> {
    cluster.engines.iter().map(|engine| requests(engine).len()).collect()
}

fn last(engine: &Engine) -> Value {
    requests(engine).last().unwrap().json()
}

#[tokio::test]
async fn messages_and_responses_are_split() {
    let cluster = pool(1, 1, |_, _| ()).await;
    let (router, prefill, decode) = (cluster.router().await, &cluster.engines[0], &cluster.engines[1]);

    // vLLM accepts a budget above `max_tokens` in a prefill, and both engines must make the same prompt.
    let thinking = json!({"type": "enabled", "budget_tokens": 1_024});
    ok(
        router.addr,
        post(MESSAGES, body(MESSAGES, json!({"thinking": thinking}))),
    )
    .await;
    assert_eq!(
        (&last(prefill)["max_tokens"], &last(prefill)["thinking"]),
        (&json!(1), &thinking)
    );
    assert_eq!(last(decode)["kv_transfer_params"]["remote_engine_id"], "p1");

    let more = json!({"store": true, "tools": [{"type": "function", "name": "f"}, {"type": "web_search"}]});
    ok(router.addr, post(RESPONSES, body(RESPONSES, more))).await;
    for (engine, tokens, stores) in [(prefill, 1, false), (decode, 2_000, true)] {
        let sent = last(engine);
        assert_eq!(
            (&sent["max_output_tokens"], &sent["store"]),
            (&json!(tokens), &json!(stores))
        );
    }
    assert_eq!(last(decode)["kv_transfer_params"]["remote_engine_id"], "p1");
}

#[tokio::test]
async fn responses_that_need_one_engine_are_not_split() {
    let cluster = pool(1, 1, |_, _| ()).await;
    let router = cluster.router().await;
    for more in [
        json!({"previous_response_id": "resp_1"}),
        json!({"background": true}),
        json!({"tools": [{"type": "function", "name": "f"}, {"type": "mcp", "server_label": "python"}]}),
    ] {
        // This pool has no engine for whole requests.
        let response = send(router.addr, post(RESPONSES, body(RESPONSES, more))).await;
        assert_eq!(
            (response.status.as_u16(), counts(&cluster)),
            (503, vec![0, 0]),
            "{response:?}"
        );
    }
}

#[tokio::test]
async fn endpoint_that_ignores_the_parameters_is_no_longer_split() {
    let cluster = pool(1, 1, |_, _| ()).await;
    let (router, prefill) = (cluster.router().await, &cluster.engines[0]);
    prefill.state.lock().transfers = false;
    ok(router.addr, post(MESSAGES, body(MESSAGES, json!({})))).await;
    prefill.state.lock().transfers = true;
    for path in [MESSAGES, RESPONSES, CHAT] {
        send(router.addr, post(path, body(path, json!({})))).await;
    }
    let paths: Vec<_> = requests(prefill).into_iter().map(|seen| seen.path).collect();
    assert_eq!(paths, [MESSAGES, RESPONSES, CHAT]);
}

#[tokio::test]
async fn sglang_gets_the_room_of_a_message_in_headers() {
    let cluster = pool(1, 1, |i, worker| {
        set_type(worker, EngineType::Sglang);
        set_address(worker, (i == 0).then_some("127.0.0.1:8765"));
    })
    .await;
    let router = cluster.router().await;
    // A real decode engine can't respond before the prefill engine has the request.
    cluster.engines[1].set(Mode::Hang);
    tokio::select! {
        _ = send(router.addr, post(MESSAGES, body(MESSAGES, json!({})))) => panic!("a response without a decode"),
        _ = eventually("both requests", async || counts(&cluster) == [1, 1]) => {}
    }
    let [prefill, decode] = [0, 1].map(|i| {
        let headers = &requests(&cluster.engines[i])[0].headers;
        ["host", "port", "room"].map(|part| headers[format!("x-override-bootstrap-{part}")].clone())
    });
    assert_eq!(prefill, decode);
    assert!(prefill[0] == "127.0.0.1" && prefill[1] == "8765", "{prefill:?}");
}

/// A prefill and a decode engine with `MooncakeConnector`.
struct Mooncake {
    router: Running,
    prefill: Engine,
    decode: Engine,
    bootstrap: Engine,
    /// The response bodies to override, by path.
    replies: Arc<Mutex<Value>>,
    _others: TestCluster,
}

impl Mooncake {
    async fn start(ranks: u32) -> Self {
        Self::start_version(ranks, "0.36.0").await
    }

    async fn start_version(ranks: u32, version: &str) -> Self {
        let [prefill, decode] = Engine::several("m").await;
        prefill.state.lock().transfers = false;
        let listed = (0..ranks).map(|rank| (rank.to_string(), json!({"engine_id": format!("first_dp{rank}")})));
        let replies = json!({"/query": listed.collect::<Value>(), "prefill/version": {"version": version}});
        let replies = Arc::new(Mutex::new(replies));
        let relay = async |to: &Engine, prefix: &'static str| {
            let replies = Arc::clone(&replies);
            Engine::relaying(to.addr, move |seen, response| {
                if let Some(reply) = replies.lock().get(format!("{prefix}{}", seen.path)) {
                    response.body = reply.to_string();
                }
            })
            .await
        };
        let server = Engine::start("m").await;
        let (bootstrap, index) = (relay(&server, "").await, Index::start().await);
        let engines = vec![relay(&prefill, "prefill").await, relay(&decode, "decode").await, server];
        let register = |rank| {
            index.register_as(&engines[0].url(), Role::Prefill, rank, ranks, |worker| {
                set_address(worker, Some(&bootstrap.addr.to_string()));
            })
        };
        let mut workers: Vec<_> = (0..ranks).map(register).collect();
        // The decode engine serves no whole requests, so every request is split.
        workers.push(index.register_as(&engines[1].url(), Role::Decode, 0, 1, |worker| {
            set_type(worker, EngineType::Sglang);
        }));
        let others = TestCluster {
            index,
            engines,
            workers,
        };
        Self {
            router: others.router().await,
            prefill,
            decode,
            bootstrap,
            replies,
            _others: others,
        }
    }

    /// Sends a request, and returns the `kv_transfer_params` of the prefill and decode requests.
    async fn split(&self, path: &str) -> [Value; 2] {
        ok(self.router.addr, post(path, body(path, json!({})))).await;
        [&self.prefill, &self.decode].map(|engine| last(engine)["kv_transfer_params"].take())
    }
}

#[tokio::test]
async fn mooncake_requests_share_a_new_transfer_id() {
    let pair = Mooncake::start(1).await;
    let mut ids = std::collections::HashSet::new();
    for path in [CHAT, MESSAGES, RESPONSES] {
        let [prefill, decode] = pair.split(path).await;
        let expected = json!({
            "do_remote_decode": false, "do_remote_prefill": true, "transfer_id": prefill["transfer_id"],
            "remote_bootstrap_addr": pair.bootstrap.url(), "remote_engine_id": "first_dp0",
            "remote_prefill_cached_tokens": 0,
        });
        assert_eq!(decode, expected);
        assert!(ids.insert(prefill["transfer_id"].as_str().unwrap().to_owned()));
        assert_eq!(last(&pair.prefill)["ignore_eos"] == true, path != MESSAGES);
        assert!(last(&pair.decode)["ignore_eos"].is_null());
    }
    pair.replies.lock()["/query"]["0"]["engine_id"] = json!("restarted");
    eventually("the new id", async || {
        pair.split(CHAT).await[1]["remote_engine_id"] == "restarted"
    })
    .await;
}

#[tokio::test]
async fn mooncake_decode_request_names_the_rank_of_the_prefill() {
    let pair = Mooncake::start(4).await;
    eventually("a prefill on a later rank", async || {
        let question = json!({"messages": [{"role": "user", "content": rand::random::<u64>().to_string()}]});
        ok(pair.router.addr, post(CHAT, body(CHAT, question))).await;
        let decision = send(pair.router.addr, get("/cairn/decisions?limit=1")).await.json();
        let (_, rank) = decision["decisions"][0]["chosen"]
            .as_str()
            .unwrap()
            .rsplit_once('#')
            .unwrap();
        assert_eq!(
            last(&pair.decode)["kv_transfer_params"]["remote_engine_id"],
            format!("first_dp{rank}")
        );
        rank != "0"
    })
    .await;
}

#[tokio::test]
async fn mooncake_splits_responses_only_if_vllm_reads_their_rank() {
    for (version, status) in [("0.32.0", 503), ("0.33.0", 200)] {
        let pair = Mooncake::start_version(2, version).await;
        eventually("the version to count", async || {
            send(pair.router.addr, post(RESPONSES, body(RESPONSES, json!({}))))
                .await
                .status
                == status
        })
        .await;
    }
}

#[tokio::test]
async fn prefills_keep_no_blocks_while_the_bootstrap_server_fails() {
    let pair = Mooncake::start(1).await;
    let ranks = std::mem::replace(&mut pair.replies.lock()["/query"], json!({"detail": "Not Found"}));
    assert!(pair.split(CHAT).await[1].is_null());
    let [prefill, decode] = pair.split(CHAT).await;
    assert!(
        prefill["transfer_id"].is_null() && decode.is_null(),
        "{prefill} {decode}"
    );
    pair.replies.lock()["/query"] = ranks;
    eventually("transfers to resume", async || pair.split(CHAT).await[1].is_object()).await;
}

#[tokio::test]
async fn decode_engine_never_waits_for_blocks_that_mooncake_has_freed() {
    let pair = Mooncake::start(1).await;
    let ended = json!({"type": "message", "stop_reason": "end_turn", "usage": {"input_tokens": 0, "output_tokens": 1}});
    pair.replies.lock()["prefill/v1/messages"] = ended;
    assert!(pair.split(MESSAGES).await[1].is_null());

    // vLLM's responses to aborted requests.
    for (path, mut aborted) in [
        (MESSAGES, json!({"type": "message"})),
        (RESPONSES, json!({"status": "completed"})),
    ] {
        aborted["usage"] = json!({"input_tokens": 0, "output_tokens": 0});
        pair.replies.lock()[format!("prefill{path}")] = aborted;
        let response = send(pair.router.addr, post(path, body(path, json!({})))).await;
        assert_eq!(
            (response.status.as_u16(), requests(&pair.decode).len()),
            (502, 1),
            "{response:?}"
        );
    }
}

#[tokio::test]
async fn mooncake_blocks_are_released_only_if_vllm_does_not() {
    let pair = Mooncake::start(1).await;
    pair.decode.set(Mode::Status(400));
    for message in [
        "min_tokens must be less than or equal to max_tokens",
        "1 validation error:\n",
    ] {
        pair.replies.lock()[format!("decode{CHAT}")] = json!({"error": {"message": message, "code": 400}});
        assert_eq!(
            send(pair.router.addr, post(CHAT, body(CHAT, json!({})))).await.status,
            400
        );
    }
    let released = || {
        let releases = pair
            .decode
            .seen()
            .into_iter()
            .filter(|seen| seen.path == "/v1/completions");
        Vec::from_iter(releases.map(|seen| seen.json()["kv_transfer_params"]["transfer_id"].take()))
    };
    let unparsed = last(&pair.prefill)["kv_transfer_params"]["transfer_id"].take();
    eventually("the release", async || released().contains(&unparsed)).await;
    assert_eq!(released(), [unparsed]);
}

#[tokio::test]
async fn connector_with_parameters_of_its_own_gets_no_query() {
    let pair = Mooncake::start(1).await;
    pair.prefill.state.lock().transfers = true;
    assert_eq!(pair.split(CHAT).await[1]["remote_engine_id"], "p1");
    assert_eq!(pair.bootstrap.requests("/query"), 0);
}

#[test]
fn bootstrap_setting_needs_a_port_and_a_prefill_engine() {
    for (role, bootstrap, is_valid) in [
        ("prefill", "localhost:8998", true),
        ("prefill", "localhost", false),
        ("decode", "localhost:8998", false),
    ] {
        let engine = EngineConfig {
            role: role.into(),
            bootstrap: bootstrap.into(),
            ..EngineConfig::at("http://localhost:8000")
        };
        let config = Config {
            engine: vec![engine],
            ..super::config(&[])
        };
        assert_eq!(config.validate().is_ok(), is_valid, "{role} {bootstrap}");
    }
}
