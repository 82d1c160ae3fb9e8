//! `/v1/messages` and `/v1/responses`. As in real engines, the body becomes a chat, and that chat's output gets the API's format.

pub(crate) mod messages;
mod responses;

use std::sync::Arc;

use bytes::Bytes;
use cairn_blocks::Token;
use cairn_facts::{ChatKind, ChatSettings, ReasoningParser};
use cairn_tokens::ModelTokens;
use http::StatusCode;
use serde_json::{Map, Value, json};

use super::fields::{self, Fields};
use super::generate::{self, Generation};
use super::request::{self, GenerationParams, Kind};
use super::{Call, Failure, prompts};
use crate::engine::Engine;
use crate::http::{ApiError, Reply, json_reply};

/// Makes a chat completion of a body at a path, as an engine of that kind does. `None` if it can't.
pub type Converter = fn(&str, Bytes, (ChatKind, ChatSettings), &ModelTokens) -> Option<Map<String, Value>>;

/// An API whose requests become chats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Api {
    Messages,
    Responses,
}

/// The part of a stream that events are needed for.
#[derive(Clone, Copy)]
pub(crate) enum Progress<'a> {
    /// The request was accepted.
    Accepted,
    /// The first token exists.
    Opened,
    /// There is this further text.
    Text(&'a str),
    /// The output has ended, with this whole text.
    Ended(&'a str),
}

impl Api {
    /// The response that isn't streamed.
    pub(crate) fn whole(self, generation: &Generation, text: &str) -> Value {
        match self {
            Self::Messages => messages::whole(generation, text),
            Self::Responses => responses::whole(generation, text),
        }
    }

    /// The events of a stream. The `type` of each is its name too.
    pub(crate) fn events(self, generation: &Generation, progress: Progress<'_>) -> Vec<Value> {
        match self {
            Self::Messages => messages::events(generation, progress),
            Self::Responses => responses::events(generation, progress),
        }
    }

    fn path(self) -> &'static str {
        match self {
            Self::Messages => "/v1/messages",
            Self::Responses => "/v1/responses",
        }
    }

    /// The members of a body that a chat completion has too, with their names there. Engines drop what the API doesn't define.
    fn members(self, is_sglang: bool) -> Vec<(&'static str, &'static str)> {
        let mut same = vec!["model", "stream", "temperature", "top_p"];
        if self == Self::Responses || !is_sglang {
            same.extend(["cache_salt", "kv_transfer_params"]);
        }
        let own: &[_] = match self {
            Self::Messages => &[("max_tokens", "max_tokens")],
            Self::Responses => &[
                ("max_output_tokens", "max_tokens"),
                ("request_id", "request_id"),
                ("ignore_eos", "ignore_eos"),
            ],
        };
        same.into_iter()
            .map(|name| (name, name))
            .chain(own.iter().copied())
            .collect()
    }
}

/// Generates the response to a body of `api`.
pub(crate) async fn generate(engine: &Arc<Engine>, call: &Call, api: Api) -> Result<Reply, Failure> {
    let sent = fields::object(&call.body)?;
    let members = api.members(engine.config.events.event_format.is_sglang()).into_iter();
    let body = Map::from_iter(members.filter_map(|(theirs, ours)| Some((ours.to_owned(), sent.get(theirs)?.clone()))));
    let mut params = GenerationParams::read(engine, Kind::Chat, &body)?;
    if api == Api::Messages && params.max_tokens.is_none() {
        return Err(ApiError::field("max_tokens", "is missing").into());
    }
    params.api = Some(api);
    generate::serve(engine, call, params, &body, || Ok(vec![prompt(engine, call, api)?])).await
}

/// `/v1/messages/count_tokens`.
pub(crate) fn count_tokens(engine: &Engine, call: &Call) -> Result<Reply, ApiError> {
    request::model(engine, &Fields(&fields::object(&call.body)?))?;
    let tokens = prompt(engine, call, Api::Messages)?.len();
    Ok(json_reply(StatusCode::OK, &json!({"input_tokens": tokens})))
}

fn prompt(engine: &Engine, call: &Call, api: Api) -> Result<Vec<Token>, ApiError> {
    let format = engine.config.events.event_format;
    let kind = if format.is_sglang() {
        ChatKind::Sglang
    } else {
        ChatKind::Vllm
    };
    let numbers = format
        .engine_version()
        .split('.')
        .filter_map(|number| number.parse().ok());
    let settings = ChatSettings {
        release: Vec::from_iter(numbers).try_into().ok(),
        supports_inline_system: None,
        reasoning_parser: ReasoningParser::Absent,
    };
    let chat = (engine.converter)(api.path(), call.body.clone(), (kind, settings), &engine.tokens);
    let unsupported = "a simulated engine takes only texts, reasoning, functions and their calls here, and stores no responses; \
                       use a real engine for this request";
    prompts::chat(engine, chat.ok_or_else(|| ApiError::bad(unsupported))?)
}
