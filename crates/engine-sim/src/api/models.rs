//! `/v1/models` and the endpoints that load and unload LoRA adapters.

use http::StatusCode;
use serde_json::{Value, json};

use super::Call;
use super::fields::{self, Fields};
use crate::config::AdapterConfig;
use crate::engine::Engine;
use crate::http::{ApiError, Reply, json_reply, reply};

/// Maximum length of an adapter name in bytes.
const NAME_BYTES_MAX: usize = 256;

/// `/v1/models`: the base model and its adapters.
pub(crate) fn list(engine: &Engine) -> Reply {
    let config = &engine.config;
    let root = match config.events.event_format.is_sglang() {
        // The path is at `/model_info`.
        true => config.model.clone(),
        false => config.model_root(),
    };
    let names = std::iter::once(&config.model).chain(&config.other_names);
    let mut data: Vec<Value> = names.map(|name| entry(engine, name, &root, None)).collect();
    for adapter in engine.adapters() {
        data.push(entry(engine, &adapter.name, &adapter.path, Some(&config.model)));
    }
    json_reply(StatusCode::OK, &json!({"object": "list", "data": data}))
}

/// SGLang's `/model_info`.
pub(crate) fn info(engine: &Engine) -> Reply {
    let (root, name) = (engine.config.model_root(), &engine.config.model);
    let info = json!({"model_path": root, "tokenizer_path": root, "served_model_name": name, "is_generation": true});
    json_reply(StatusCode::OK, &info)
}

fn entry(engine: &Engine, id: &str, root: &str, parent: Option<&str>) -> Value {
    json!({
        "id": id,
        "object": "model",
        "created": engine.created,
        "owned_by": if engine.config.events.event_format.is_sglang() { "sglang" } else { "vllm" },
        "root": root,
        "parent": parent,
        "max_model_len": parent.is_none().then_some(engine.config.max_model_len),
        "permission": [],
    })
}

/// `/v1/load_lora_adapter`.
pub(crate) fn load(engine: &Engine, call: &Call) -> Result<Reply, ApiError> {
    let body = fields::object(&call.body)?;
    let fields = Fields(&body);
    let name = name(&fields)?;
    let path = fields.text("lora_path")?.unwrap_or_default().to_owned();
    let text = format!("Success: LoRA adapter '{name}' added successfully.");
    engine
        .load_adapter(AdapterConfig { name, path })
        .map_err(ApiError::bad)?;
    Ok(reply(StatusCode::OK, "text/plain; charset=utf-8", text))
}

/// `/v1/unload_lora_adapter`.
pub(crate) fn unload(engine: &Engine, call: &Call) -> Result<Reply, ApiError> {
    let body = fields::object(&call.body)?;
    let name = name(&Fields(&body))?;
    if !engine.unload_adapter(&name) {
        return Err(ApiError::status(
            StatusCode::NOT_FOUND,
            format!("the adapter `{name}` isn't loaded"),
        ));
    }
    let text = format!("Success: LoRA adapter '{name}' removed successfully.");
    Ok(reply(StatusCode::OK, "text/plain; charset=utf-8", text))
}

fn name(fields: &Fields<'_>) -> Result<String, ApiError> {
    match fields.text("lora_name")? {
        Some(name) if !name.is_empty() && name.len() <= NAME_BYTES_MAX => Ok(name.to_owned()),
        Some(_) | None => Err(ApiError::field("lora_name", "expected a name of 1 to 256 bytes")),
    }
}
