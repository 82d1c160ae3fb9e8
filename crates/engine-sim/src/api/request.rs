//! Parameters of a generation request, without the prompt.

use std::sync::Arc;

use http::StatusCode;
use serde_json::{Map, Value};

use super::converted::Api;
use super::fields::Fields;
use crate::engine::Engine;
use crate::http::ApiError;
use crate::transfer::RemoteKv;

/// Maximum number of choices per request, over all prompts.
pub(crate) const CHOICES_MAX: usize = 1_024;
/// vLLM's default `max_tokens` of text completions.
const TEXT_TOKENS_DEFAULT: u32 = 16;
/// Maximum length in bytes of text fields that are copied from a request.
const TEXT_BYTES_MAX: usize = 4_096;

/// The endpoint of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Chat,
    Text,
}

/// The KV transfer that a request takes part in.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Transfer {
    /// No transfer: one engine serves the whole request.
    #[default]
    None,
    /// Prefill request: keep the blocks for a decode engine.
    Prefill,
    /// Decode request: pull the blocks from a prefill engine. `tokens` is the number of tokens to pull, if known.
    Decode {
        remote: RemoteKv,
        tokens: Option<u32>,
        /// The prefill engine's cache hit. As in vLLM, the response reports it instead of the pulled tokens.
        prefill_cached: Option<u32>,
    },
}

/// Parameters of a generation request.
pub(crate) struct GenerationParams {
    pub(crate) kind: Kind,
    /// The API of a request that has become a chat.
    pub(crate) api: Option<Api>,
    /// Model name in the request.
    pub(crate) model: String,
    pub(crate) adapter: Option<Arc<str>>,
    pub(crate) salt: Option<Arc<str>>,
    pub(crate) n: u32,
    pub(crate) max_tokens: Option<u32>,
    pub(crate) min_tokens: u32,
    pub(crate) ignore_eos: bool,
    pub(crate) stream: bool,
    pub(crate) include_usage: bool,
    /// Whether each event has the usage of its choice so far.
    pub(crate) continuous_usage: bool,
    /// Least number of tokens in an event, except in the first and the last event.
    pub(crate) stream_interval: usize,
    pub(crate) return_token_ids: bool,
    pub(crate) echo: bool,
    pub(crate) transfer: Transfer,
    pub(crate) request_id: Option<String>,
}

impl GenerationParams {
    /// Validates the body, except for the model's name.
    pub(crate) fn read(engine: &Engine, kind: Kind, body: &Map<String, Value>) -> Result<Self, ApiError> {
        let fields = Fields(body);
        let stream = fields.flag("stream")?;
        let options = fields.object("stream_options")?;
        if options.is_some() && !stream {
            return Err(ApiError::field("stream_options", "requires `stream: true`"));
        }
        let option = |name| options.as_ref().map_or(Ok(false), |options| options.flag(name));
        let declines_usage = body
            .get("stream_options")
            .is_some_and(|options| options["include_usage"] == false);
        let (include_usage, continuous_usage) = (option("include_usage")?, option("continuous_usage_stats")?);
        // Only vLLM needs both options, and only vLLM's requests can have a longer interval.
        let is_sglang = engine.config.events.event_format.is_sglang();
        let continuous_usage = continuous_usage && (include_usage || is_sglang);
        let interval = if is_sglang {
            None
        } else {
            fields.number("stream_interval", 1, u32::MAX)?
        };
        let longest = engine.config.max_model_len;
        let max_tokens = match kind {
            Kind::Chat => match fields.number("max_completion_tokens", 1, u32::MAX)? {
                Some(max) => Some(max),
                None => fields.number("max_tokens", 1, u32::MAX)?,
            },
            Kind::Text => Some(fields.number("max_tokens", 1, u32::MAX)?.unwrap_or(TEXT_TOKENS_DEFAULT)),
        };
        let salt = fields.text("cache_salt")?;
        if salt.is_some_and(|salt| salt.is_empty() || salt.len() > TEXT_BYTES_MAX) {
            return Err(ApiError::field("cache_salt", "expected 1 to 4096 bytes"));
        }
        check_sampling(&fields)?;
        Ok(Self {
            kind,
            api: None,
            model: String::new(),
            adapter: None,
            salt: salt.map(Arc::from),
            n: fields.number("n", 1, CHOICES_MAX as u32)?.unwrap_or(1),
            max_tokens,
            min_tokens: fields.number("min_tokens", 0, longest)?.unwrap_or(0),
            ignore_eos: fields.flag("ignore_eos")?,
            stream,
            include_usage: include_usage || (engine.config.responses.default_include_usage && !declines_usage),
            continuous_usage,
            stream_interval: interval.unwrap_or(1).max(engine.config.responses.stream_interval) as usize,
            return_token_ids: fields.flag("return_token_ids")?,
            echo: kind == Kind::Text && fields.flag("echo")?,
            transfer: transfer(engine, &fields)?,
            request_id: fields
                .text("request_id")?
                .filter(|id| id.len() <= TEXT_BYTES_MAX)
                .map(str::to_owned),
        })
    }

    /// Resolves the model's name. Engines do so after validating the whole body.
    pub(crate) fn resolve_model(&mut self, engine: &Engine, body: &Map<String, Value>) -> Result<(), ApiError> {
        (self.model, self.adapter) = model(engine, &Fields(body))?;
        Ok(())
    }
}

/// Resolves the model name. Returns the name and, except for the base model, the adapter.
pub(crate) fn model(engine: &Engine, fields: &Fields<'_>) -> Result<(String, Option<Arc<str>>), ApiError> {
    let base = &engine.config.model;
    match fields.text("model")? {
        None => Ok((base.clone(), None)),
        Some(name) if name == base || engine.config.other_names.iter().any(|other| other == name) => {
            Ok((base.clone(), None))
        }
        Some(name) if engine.has_adapter(name) => Ok((name.to_owned(), Some(name.into()))),
        Some(name) => {
            let shown: String = name.chars().take(128).collect();
            let mut error = ApiError::status(StatusCode::NOT_FOUND, format!("The model `{shown}` does not exist."));
            error.param = Some("model");
            Err(error)
        }
    }
}

/// Validates sampling fields as real engines do. The fields have no effect here.
fn check_sampling(fields: &Fields<'_>) -> Result<(), ApiError> {
    for (name, low, high) in [
        ("temperature", 0.0, f64::MAX),
        ("top_p", 0.0, 1.0),
        ("presence_penalty", -2.0, 2.0),
        ("frequency_penalty", -2.0, 2.0),
    ] {
        if let Some(value) = fields.get(name)
            && !value.as_f64().is_some_and(|number| (low..=high).contains(&number))
        {
            return Err(ApiError::field(
                name,
                format!("expected a number from {low} to {high:e}"),
            ));
        }
    }
    Ok(())
}

fn transfer(engine: &Engine, fields: &Fields<'_>) -> Result<Transfer, ApiError> {
    let Some(params) = fields.object("kv_transfer_params")? else {
        return Ok(Transfer::None);
    };
    if !engine.config.transfer.enabled {
        return Ok(Transfer::None);
    }
    if params.flag("do_remote_decode")? {
        return Ok(Transfer::Prefill);
    }
    if !params.flag("do_remote_prefill")? {
        return Ok(Transfer::None);
    }
    let text = |name: &'static str| {
        params.text(name)?.map(str::to_owned).ok_or_else(|| {
            ApiError::field(
                "kv_transfer_params",
                format!("{name} is missing; copy the object from the prefill response"),
            )
        })
    };
    let port = params.number("remote_port", 1, u32::from(u16::MAX))?;
    let port = port.and_then(|port| u16::try_from(port).ok());
    let port = port.ok_or_else(|| {
        ApiError::field(
            "kv_transfer_params",
            "remote_port is missing; copy the object from the prefill response",
        )
    })?;
    let remote = RemoteKv {
        host: text("remote_host")?,
        port,
        engine_id: text("remote_engine_id")?,
        request_id: text("remote_request_id")?,
        link: engine.faults.path(port),
    };
    Ok(Transfer::Decode {
        remote,
        tokens: params.number("remote_num_tokens", 0, u32::MAX)?,
        prefill_cached: params.number("remote_prefill_cached_tokens", 0, u32::MAX)?,
    })
}
