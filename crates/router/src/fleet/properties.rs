//! Reads the properties of an engine's current run: names, adapters, limits, and how it makes tokens of prompts.

use std::time::Duration;

use cairn_index::EngineType;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fleet::engines::{Engine, Served};
use crate::fleet::own_requests::{get, send};
use crate::pipeline::send::engine_request::EngineRequest;
use crate::proxy::upstream::Upstream;

/// Longest time for one request.
const TIMEOUT: Duration = Duration::from_secs(4);

/// A text whose token ids differ between most tokenizers.
pub(crate) const SAMPLE_TEXT: &str =
    "Check: naïve façade \u{1f642} 漢字, 12345.678; def f(x):\n\treturn x**2  # it's  spaced\r\n";

#[derive(Deserialize)]
struct ModelList {
    data: Vec<ModelCard>,
}

#[derive(Deserialize)]
struct ModelCard {
    id: String,
    #[serde(default)]
    owned_by: Option<String>,
    #[serde(default)]
    root: Option<String>,
    #[serde(default)]
    parent: Option<String>,
    #[serde(default)]
    max_model_len: Option<u32>,
}

/// SGLang's `/model_info`, which older versions lack.
#[derive(Deserialize)]
struct ModelInfo {
    model_path: String,
}

/// Reads `/v1/models`. Returns whether the models changed.
pub(crate) async fn read_models(engine: &Engine, upstream: &Upstream) -> bool {
    let Ok((status, body)) = get(engine, upstream, "/v1/models", TIMEOUT).await else {
        return false;
    };
    let refused = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if engine.set_refuses_key(refused) {
        tracing::warn!(
            engine = engine.url,
            "the engine rejects the router's requests; set `api_key_file` under its [[engine]], or `engine_api_key_file`"
        );
    }
    if status != StatusCode::OK {
        return false;
    }
    let Ok(list) = serde_json::from_slice::<ModelList>(&body) else {
        tracing::debug!(
            engine = engine.url,
            "the engine's /v1/models isn't a valid list of models"
        );
        return false;
    };
    let mut served = Served::default();
    for card in list.data {
        if card.parent.is_some() {
            served.adapters.push(card.id);
        } else {
            let owner = card.owned_by.unwrap_or_default();
            if let Some(known) = EngineType::ALL.into_iter().find(|known| known.as_str() == owner) {
                engine.set_type(known);
            }
            served.root = served.root.or(card.root);
            served.max_model_len = served.max_model_len.or(card.max_model_len);
            served.models.push(card.id);
        }
    }
    if engine.engine_type() == EngineType::Sglang {
        // In SGLang's list, the root is the served name.
        match get(engine, upstream, "/model_info", TIMEOUT).await {
            Ok((StatusCode::OK, body)) => {
                if let Ok(ModelInfo { model_path }) = serde_json::from_slice(&body) {
                    served.root = Some(model_path);
                }
            }
            Ok((status, _)) if status.is_client_error() => {}
            // What is known stays until the engine responds again.
            Ok(_) | Err(_) if engine.served().is_some() => return false,
            Ok(_) | Err(_) => {}
        }
    }
    engine.set_served(served)
}

/// Reads what only changes with a restart. Returns whether the engine makes other tokens than before. What the engine
/// doesn't answer stays as it is.
pub(crate) async fn read_run(engine: &Engine, upstream: &Upstream) -> bool {
    let (fingerprint, ()) = tokio::join!(fingerprint(engine, upstream), read_default_usage(engine, upstream));
    fingerprint.is_some_and(|fingerprint| engine.set_fingerprint(fingerprint))
}

/// Reads SGLang's `--stream-response-default-include-usage`.
async fn read_default_usage(engine: &Engine, upstream: &Upstream) {
    if engine.engine_type() == EngineType::Sglang
        && let Ok((StatusCode::OK, body)) = get(engine, upstream, "/server_info", TIMEOUT).await
    {
        let info: Value = serde_json::from_slice(&body).unwrap_or_default();
        engine.set_default_usage(info["stream_response_default_include_usage"] == true);
    }
}

/// A hash of the token ids that the engine makes of a text, a chat and a chat with tools. 0 if it tokenizes none of them.
async fn fingerprint(engine: &Engine, upstream: &Upstream) -> Option<u64> {
    let user = |content| json!({"role": "user", "content": content});
    let turns = json!([user("Hello"), {"role": "assistant", "content": "Hi."}, user("Weather?")]);
    let tools = json!([{"type": "function", "function": {"name": "weather", "description": "The weather",
        "parameters": {"type": "object", "properties": {}}}}]);
    let with_system = json!([{"role": "system", "content": "Be brief."}, user("Hello")]);
    let samples = [
        json!({"prompt": SAMPLE_TEXT}),
        json!({"messages": turns}),
        json!({"messages": with_system, "tools": tools}),
    ];
    let answers = samples.map(|mut body| {
        if let Some(model) = engine.model() {
            body["model"] = model.into();
        }
        send(
            upstream,
            EngineRequest::own(engine, "/tokenize", body.to_string().into()),
            TIMEOUT,
        )
    });
    let (mut hash, mut has_ids) = (Sha256::new(), false);
    for answer in futures::future::join_all(answers).await {
        let (status, body) = answer.ok()?;
        if status == StatusCode::SERVICE_UNAVAILABLE {
            return None;
        }
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        has_ids |= answer["tokens"].is_array();
        hash.update(answer["tokens"].to_string());
    }
    let first = hash.finalize().into_iter().take(8);
    Some(u64::from(has_ids) * first.fold(0, |number, byte| number << 8 | u64::from(byte)))
}
