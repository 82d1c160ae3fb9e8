//! Token ids of chats with tools, documents and other options: the router's ids equal the simulated engines', or the
//! router reports the difference.

use cairn_engine_sim::events::EventFormat;
use cairn_router::{PoolConfig, Running};
use cairn_testkit::http::{ok, post, send};
use serde_json::{Value, json};

use super::cluster::{status, status_when};
use super::router;

const MODEL: &str = "cairn-tiny";

async fn engine(format: EventFormat, scale_out: bool) -> cairn_engine_sim::Running {
    let mut config = cairn_engine_sim::Config {
        listen: ([127, 0, 0, 1], 0).into(),
        scale_out,
        ..cairn_engine_sim::Config::default()
    };
    config.timing.speed = 0.0;
    config.events.event_format = format;
    cairn_engine_sim::start(config).await.unwrap()
}

/// Starts a router for these engines and waits until the tokenizer's state contains `expected`.
async fn router_for(engines: &[&cairn_engine_sim::Running], pool: PoolConfig, expected: &[&str]) -> Running {
    let mut config = super::config_for(engines.iter().map(|engine| format!("http://{}", engine.http)));
    config.pool = vec![pool];
    let router = router(config).await;
    let is_expected = |text: String| expected.iter().all(|part| text.contains(part));
    status_when(&router, |s| is_expected(s["pools"][0]["tokenizer"].to_string())).await;
    router
}

fn pool() -> PoolConfig {
    PoolConfig {
        name: MODEL.into(),
        ..PoolConfig::default()
    }
}

/// Chats with everything that engines render differently.
fn chats() -> Vec<Value> {
    let ask = json!([{"role": "system", "content": "Be brief. ".repeat(20)}, {"role": "user", "content": "Weather?"}]);
    let tools = json!([
        {"type": "function", "function": {"parameters": {"type": "object"}, "name": "weather", "other": 1}},
        {"function": {"description": "The time", "name": "time", "strict": true}, "type": "function"}]);
    let call =
        json!({"id": "c", "type": "function", "function": {"name": "weather", "arguments": "{\"b\": 1, \"a\": 2.0}"}});
    let called = json!([ask[0], ask[1], {"role": "assistant", "content": null, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "c", "content": [{"type": "text", "text": "rain"}, {"type": "text", "text": "12"}]}]);
    let mut chats = vec![
        json!({"messages": ask}),
        json!({"messages": [ask[0], ask[1], {"role": "assistant", "content": "It is"}]}),
        json!({"messages": [ask[0], {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}]}),
        json!({"messages": ask, "tools": tools}),
        json!({"messages": called, "tools": tools}),
        json!({"messages": ask, "documents": [{"title": "a", "text": "b"}]}),
        json!({"messages": ask, "reasoning_effort": "low"}),
        json!({"messages": ask, "thinking": {"type": "disabled"}}),
        json!({"messages": ask, "chat_template_kwargs": {"enable_thinking": false}}),
    ];
    for choice in [
        json!("none"),
        json!("auto"),
        json!("required"),
        json!({"type": "function", "function": {"name": "time"}}),
    ] {
        chats.push(json!({"messages": ask, "tools": tools, "tool_choice": choice}));
    }
    for chat in &mut chats {
        chat["model"] = json!(MODEL);
    }
    chats
}

/// The token ids that an engine makes of a chat completion.
async fn engines_ids(engine: &cairn_engine_sim::Running, chat: &Value) -> Value {
    let mut body = chat.clone();
    body["max_tokens"] = json!(1);
    body["return_token_ids"] = json!(true);
    let response = ok(engine.http, post("/v1/chat/completions", body.to_string())).await;
    response.json()["prompt_token_ids"].clone()
}

async fn explain(router: &Running, chat: &Value) -> Value {
    let response = ok(router.addr, post("/cairn/explain?token_ids=true", chat.to_string())).await;
    response.json()
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn token_ids_of_all_chats_equal_those_of_each_engine_type() {
    for (format, scale_out, expected) in [
        (
            EventFormat::Vllm0_32,
            false,
            "its token ids match the engine's, not compared: tool_choice",
        ),
        (EventFormat::Vllm0_32, true, "its token ids match the engine's"),
        (EventFormat::Sglang0_5_23, false, "its token ids match the engine's"),
        (EventFormat::Sglang1_0_1, false, "its token ids match the engine's"),
    ] {
        let engine = engine(format, scale_out).await;
        let router = router_for(&[&engine], pool(), &[expected]).await;
        let tokenizer = status(&router).await["pools"][0]["tokenizer"].clone();
        assert!(tokenizer.as_str().unwrap().ends_with(expected), "{tokenizer}");
        for chat in chats() {
            let explained = explain(&router, &chat).await;
            assert_eq!(explained["degraded"], Value::Null, "{format:?}: {chat}");
            assert_eq!(
                explained["token_ids"][0],
                engines_ids(&engine, &chat).await,
                "{format:?}: {chat}"
            );
        }
    }
}

#[tokio::test]
async fn engines_of_two_types_each_have_their_own_tokens() {
    let (vllm, sglang) = (
        engine(EventFormat::Vllm0_32, false).await,
        engine(EventFormat::Sglang0_5_23, false).await,
    );
    let router = router_for(
        &[&vllm, &sglang],
        pool(),
        &["match the engine's, not compared: tool_choice"],
    )
    .await;
    let matches = |status: &Value| {
        status["pools"][0]["tokenizer"]
            .to_string()
            .matches("its token ids match")
            .count()
    };
    status_when(&router, |status| matches(status) == 2).await;
    let mut different = 0;
    for chat in chats() {
        let explained = explain(&router, &chat).await;
        let theirs = [engines_ids(&vllm, &chat).await, engines_ids(&sglang, &chat).await];
        assert!(
            explained["degraded"].is_null() && theirs.contains(&explained["token_ids"][0]),
            "{chat}"
        );
        different += u32::from(theirs[0] != theirs[1]);
    }
    assert!(different >= 3, "{different}");
}

#[tokio::test]
async fn engine_tokenizes_only_what_the_router_renders_differently() {
    let engine = engine(EventFormat::Vllm0_32, true).await;
    let wrong = PoolConfig {
        exclude_tools_when_tool_choice_none: true,
        ..pool()
    };
    let router = router_for(
        &[&engine],
        wrong,
        &["its token ids match the engine's, except for tool_choice"],
    )
    .await;
    // The engine rejects the invalid chat, and still tokenizes others.
    let mut invalid = chats().into_iter().find(|chat| chat["tool_choice"] == "none").unwrap();
    invalid["continue_final_message"] = json!(true);
    assert_eq!(explain(&router, &invalid).await["token_ids"], json!([]));
    for chat in chats() {
        let explained = explain(&router, &chat).await;
        assert_eq!(explained["token_ids"][0], engines_ids(&engine, &chat).await, "{chat}");
    }
}

#[tokio::test]
async fn sglang_shows_tools_of_messages_as_not_strict() {
    let ask = json!([{"role": "user", "content": "Weather?"}]);
    let tool = json!({"name": "time", "description": "The time", "input_schema": {"type": "object"}});
    let body = json!({"model": MODEL, "max_tokens": 1, "messages": ask, "tools": [tool]});
    let function =
        json!({"name": "time", "description": "The time", "parameters": {"type": "object"}, "strict": false});
    let chat = json!({"model": MODEL, "messages": ask, "tools": [{"type": "function", "function": function}]});
    let mut all = Vec::new();
    for format in [EventFormat::Sglang0_5_23, EventFormat::Sglang1_0_1] {
        let engine = engine(format, false).await;
        let router = router_for(&[&engine], pool(), &["its token ids match the engine's"]).await;
        assert_eq!(status(&router).await["pools"][0]["tokens_differ"], json!([]));
        let request = post("/cairn/explain?token_ids=true&endpoint=messages", body.to_string());
        let explained = send(router.addr, request).await.json();
        let theirs = engines_ids(&engine, &chat).await;
        assert_eq!(explained["token_ids"][0], theirs, "{format:?}");
        all.push(theirs);
    }
    assert_ne!(all[0], all[1]);
}

#[tokio::test]
async fn system_messages_in_a_conversation_are_rendered_as_by_the_engine() {
    let system = json!([{"role": "system", "content": "Be brief. ".repeat(20)}]);
    let later = json!([{"role": "user", "content": "Weather?"}, {"role": "system", "content": "It is May."},
        {"role": "user", "content": "In Zurich?"}]);
    let body = json!({"model": MODEL, "max_tokens": 1, "system": system[0]["content"], "messages": later});
    let messages: Vec<Value> = [&system, &later]
        .iter()
        .flat_map(|list| list.as_array().unwrap().clone())
        .collect();
    for format in [EventFormat::Vllm0_32, EventFormat::Sglang0_5_23] {
        let engine = engine(format, false).await;
        let router = router_for(&[&engine], pool(), &["its token ids match the engine's"]).await;
        let request = post("/cairn/explain?token_ids=true&endpoint=messages", body.to_string());
        let explained = send(router.addr, request).await.json();
        let chat = json!({"model": MODEL, "messages": messages});
        assert_eq!(
            explained["token_ids"][0],
            engines_ids(&engine, &chat).await,
            "{format:?}: {explained}"
        );
    }
}
