//! Reads the properties of an engine's current run: names, adapters, limits, and how it makes tokens of prompts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_index::EngineType;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fleet::engines::Loaded;
use crate::fleet::engines::{Engine, Served};
use crate::fleet::own_requests::{get, send};
use crate::fleet::settings::Settings;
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

/// SGLang's `/model_info`, or vLLM's `/weight_info`. Older versions lack them, and vLLM has it only in its development mode.
#[derive(Default, Deserialize)]
struct Weights {
    model_path: Option<String>,
    weight_version: Option<String>,
}

/// Reads all that can change while an engine runs. Returns whether it has. What is known stays until the engine responds again.
pub(crate) async fn read_models(engine: &Engine, upstream: &Upstream) -> bool {
    let Some(served) = served(engine, upstream).await else {
        engine.set_models_outdated();
        return false;
    };
    engine.set_served(served)
}

async fn served(engine: &Engine, upstream: &Upstream) -> Option<Served> {
    let (status, body) = get(engine, upstream, "/v1/models", TIMEOUT).await.ok()?;
    let refused = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if engine.set_refuses_key(refused) {
        tracing::warn!(
            engine = engine.url,
            "the engine rejects the router's requests; set `api_key_file` under its [[engine]], or `engine_api_key_file`"
        );
    }
    if status != StatusCode::OK {
        return None;
    }
    let Ok(list) = serde_json::from_slice::<ModelList>(&body) else {
        tracing::debug!(
            engine = engine.url,
            "the engine's /v1/models isn't a valid list of models"
        );
        return None;
    };
    let mut served = Served::default();
    for card in list.data {
        if card.parent.is_some() {
            let path = card
                .root
                .filter(|root| *root != card.id)
                .map(|root| root.trim_end_matches('/').to_owned());
            served.adapters.insert(card.id, Loaded { path, since_ms: 0 });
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
    let path = match engine.engine_type() {
        EngineType::Sglang => "/model_info",
        EngineType::Vllm if engine.exchanges_kv.load(Ordering::Relaxed) => "/weight_info",
        EngineType::Vllm => return Some(served),
    };
    let weights = match get(engine, upstream, path, TIMEOUT).await {
        Ok((StatusCode::OK, body)) => serde_json::from_slice(&body).unwrap_or_default(),
        Ok((status, _)) if status.is_client_error() => Weights::default(),
        Ok(_) | Err(_) => engine.served().map_or_else(Weights::default, |known| Weights {
            model_path: known.root.clone(),
            weight_version: known.weights.clone(),
        }),
    };
    // In SGLang's list, the root is the served name.
    served.root = weights.model_path.or(served.root);
    served.weights = weights.weight_version;
    Some(served)
}

/// Reads what only changes with a restart. Returns whether it has. What the engine doesn't answer stays as it is.
/// `needs_sizes`: no agent reads the engine's metrics.
pub(crate) async fn read_run(engine: &Engine, upstream: &Upstream, needs_sizes: bool) -> bool {
    let (fingerprint, settings) = tokio::join!(fingerprint(engine, upstream), settings(engine, upstream, needs_sizes));
    fingerprint.is_some_and(|fingerprint| engine.set_fingerprint(fingerprint))
        | settings.is_some_and(|settings| engine.set_settings(settings))
}

pub(crate) async fn settings(engine: &Engine, upstream: &Upstream, needs_sizes: bool) -> Option<Settings> {
    let page = async |path| {
        let (status, body) = get(engine, upstream, path, TIMEOUT).await.ok()?;
        status.is_success().then_some(body)
    };
    Some(match engine.engine_type() {
        EngineType::Sglang => Settings::of_sglang(&serde_json::from_slice(&page("/server_info").await?).ok()?),
        EngineType::Vllm if needs_sizes => Settings::of_vllm(&String::from_utf8_lossy(&page("/metrics").await?)),
        EngineType::Vllm => Settings::default(),
    })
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
