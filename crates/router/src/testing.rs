//! Parsers of this crate, for the property tests and the fuzz targets.

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use cairn_facts::{ChatSettings, ReasoningParser};
use cairn_index::IndexState;
use cairn_tokens::{ModelTokens, Scope};
use http::{HeaderMap, HeaderValue, Method, header};

use crate::api::routes::{names_an_engines_api, route};
use crate::api::{Conversation, Endpoint, StreamFormat};
use crate::body::{Chat, Content, EditPlan, Fields, NameScope, PromptInput, Renames, ScannedBody};
use crate::body::{FullChat, PartCache, Source, earlier_turn, edit, form, sglang, vllm};
use crate::front::models::name_in;
use crate::metrics::interruption::Interruption;
use crate::output::recorder::Recorder;
use crate::output::sse::SseReader;
use crate::proxy::continuation::cut::Cut;
use crate::proxy::continuation::joiner::{Flow, Joiner};
use crate::proxy::continuation::options::Options;
use crate::registry;

/// The fields that routing reads from a request body.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestFields {
    /// The model.
    pub model: Option<String>,
    /// Whether the response is streamed.
    pub stream: bool,
    /// Maximum number of output tokens.
    pub max_tokens: Option<u32>,
    /// Roles and texts, if the body is a chat of nothing else.
    pub turns: Option<Vec<(String, String)>>,
    /// The prompts of a text completion, or why the prompts can't be used.
    pub prompts: Option<Result<Prompts, String>>,
}

/// The prompts of a text completion.
#[derive(Clone, Debug, PartialEq)]
pub enum Prompts {
    /// Texts.
    Texts(Vec<String>),
    /// Token ids.
    Tokens(Vec<Vec<u32>>),
}

/// Reads a body for the endpoint with this label, such as `chat` or `completions`; others get only the model.
///
/// # Errors
/// The message that the client gets.
pub fn request_fields(endpoint: &str, body: &Bytes) -> Result<RequestFields, String> {
    let scanned = ScannedBody::new(body.clone()).map_err(|error| error.to_string())?;
    let members = scanned.members();
    let endpoint = Endpoint::of_label(endpoint).unwrap_or(Endpoint::Other);
    let fields = Fields::read(&scanned, &members, endpoint).map_err(|error| error.to_string())?;
    let turns = match &fields.chat {
        Some(Chat::Plain(turns)) => Some(turns.messages()),
        Some(Chat::Full) | None => None,
    };
    let prompts = fields.prompt.map(|raw| match PromptInput::parse(raw) {
        Ok(PromptInput::Texts(texts)) => Ok(Prompts::Texts(texts)),
        Ok(PromptInput::Tokens(tokens)) => Ok(Prompts::Tokens(tokens)),
        Err(error) => Err(error.to_string()),
    });
    Ok(RequestFields {
        turns: turns.map(|turns| {
            let texts = turns.into_iter().map(|m| (m.role.into_owned(), m.content.into_owned()));
            texts.collect()
        }),
        prompts,
        model: fields.model,
        stream: fields.stream,
        max_tokens: fields.max_tokens,
    })
}

/// The text that the router reads in place of a body: strict JSON in UTF-8.
///
/// # Errors
/// The message that the client gets.
pub fn strict_body(body: &Bytes) -> Result<Bytes, String> {
    let scanned = ScannedBody::new(body.clone()).map_err(|error| error.to_string())?;
    Ok(scanned.strict().clone())
}

/// Replaces the model of a body, and either requests the usage event or makes the body a prefill request.
///
/// # Errors
/// The message that the client gets.
pub fn edited_body(body: &Bytes, model: &str, prefill_only: bool) -> Result<Bytes, String> {
    let scanned = ScannedBody::new(body.clone()).map_err(|error| error.to_string())?;
    let plan = EditPlan {
        model: Some(model.to_owned()),
        request_usage: !prefill_only,
        prefill_only,
        ..EditPlan::default()
    };
    let edited = edit(scanned.bytes(), &scanned.members(), &plan).map_err(|error| error.to_string())?;
    Ok(edited.body)
}

/// Runs every reader of a valid body, for all types of engines and as a tenant's request. For tests of the work that this takes.
///
/// # Errors
/// The message that the client gets.
pub fn read_everything(endpoint: &str, body: &Bytes) -> Result<(), String> {
    let endpoint = Endpoint::of_label(endpoint).unwrap_or(Endpoint::Other);
    let scanned = ScannedBody::new(body.clone()).map_err(|error| error.to_string())?;
    let members = scanned.members();
    let fields = Fields::read(&scanned, &members, endpoint).map_err(|error| error.to_string())?;
    black_box(fields.prompt.map(PromptInput::parse));
    if let Some(Chat::Plain(turns)) = &fields.chat {
        black_box(turns.outline());
    }
    black_box(Options::read(&scanned, endpoint).ok());

    let object = Content::members(&scanned);
    black_box(Content::of(&object, None, 16).hashes(0));
    black_box(earlier_turn(endpoint, &object));
    let cache = PartCache::new(1 << 30);
    let source = Source::new(&scanned, &cache, Scope::default());
    let settings = ChatSettings {
        release: Some([1, 0, 1]),
        ..ChatSettings::default()
    };
    let converter = sglang::Converter {
        release: sglang::Release::of(&settings),
        reasoning_parser: ReasoningParser::ThinkTags,
        keeps_later_system: Some(false),
        reads_reasoning: Some(true),
    };
    let conversation = endpoint.api().prompt.conversation();
    black_box(conversation.map(|conversation| sglang::chat_of(conversation, &source, &[converter])));
    let chat = match conversation {
        None => FullChat::read(&source),
        Some(Conversation::Messages) => vllm::chat_of_messages(&source, &[]),
        Some(Conversation::Responses) => vllm::chat_of_responses(&source),
    };
    if let Some(mut chat) = chat {
        vllm::merge_system(&source, &mut chat);
        black_box(chat.outline());
    }

    let renames = Renames::find(&scanned, &NameScope::new("secret", "tenant")).map_err(|error| error.to_string())?;
    let plan = EditPlan {
        renames: renames.map(Arc::new),
        request_usage: true,
        ..EditPlan::default()
    };
    black_box(edit(scanned.bytes(), &members, &plan).map_err(|error| error.to_string())?);
    Ok(())
}

/// The client's headers that an engine gets.
#[must_use]
pub fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    crate::headers::forwarded(headers)
}

/// Runs every reader of a path, for tests of the work that this takes.
pub fn read_path(path: &str) {
    black_box(route(&Method::GET, path));
    black_box(names_an_engines_api(path));
    black_box(name_in(path));
}

/// A relayed stream of server-sent events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelayedStream {
    /// The bytes that the client gets.
    pub bytes: Vec<u8>,
    /// Whether the stream's last event was relayed.
    pub is_complete: bool,
    /// Prompt tokens and cached tokens that the engine reported.
    pub usage: Option<(u64, Option<u64>)>,
}

/// Relays a stream that arrives in these parts. `strip_usage` removes the usage event.
pub fn relay_stream<'a>(endpoint: &str, strip_usage: bool, parts: impl IntoIterator<Item = &'a [u8]>) -> RelayedStream {
    let endpoint = Endpoint::of_label(endpoint).unwrap_or(Endpoint::Other);
    let mut reader = SseReader::new(endpoint.api().stream, strip_usage);
    let mut bytes = Vec::new();
    for part in parts {
        bytes.extend_from_slice(&reader.push(Bytes::copy_from_slice(part)));
    }
    bytes.extend_from_slice(&reader.finish());
    RelayedStream {
        bytes,
        is_complete: reader.is_done(),
        usage: reader.usage.map(|usage| (usage.prompt_tokens, usage.cached())),
    }
}

/// The value of a text field in a form with this boundary.
#[must_use]
pub fn form_field(boundary: &str, body: &Bytes, name: &str) -> Option<String> {
    let content_type = format!("multipart/form-data; boundary={boundary}");
    let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_str(&content_type).ok()?)]);
    form::field(&headers, body, name)
}

/// The state that a file of known engines leads to, and what is wrong with the file.
pub fn saved_engines(file: &[u8]) -> (IndexState, Result<(), String>) {
    let mut state = IndexState::new();
    let read = registry::replay(file, &mut state);
    (state, read)
}

/// The client's bytes for a chat whose first engine sends `first` and fails, and whose next engine sends `next`.
pub fn continue_stream(tokens: &Arc<ModelTokens>, stop: &str, first: &[&[u8]], next: &[&[u8]]) -> Vec<u8> {
    let options = Options {
        is_chat: true,
        stop: vec![stop.to_owned()],
        ..Options::default()
    };
    let (mut recorder, mut reader) = (Recorder::default(), SseReader::new(StreamFormat::Chunks, false));
    let recorded = first
        .iter()
        .map(|part| recorder.push(Bytes::copy_from_slice(part), &mut reader));
    let mut out: Vec<u8> = recorded.flatten().collect();
    let recording = recorder.take(Interruption::Attempts);
    let cut = recording.and_then(|recording| Cut::find(recording, &options, tokens));
    if let Ok(mut joiner) = cut.and_then(|cut| Joiner::new(cut, options, tokens)) {
        for part in next {
            if joiner.push(Bytes::copy_from_slice(part), &mut out) != Ok(Flow::Open) {
                break;
            }
        }
    }
    out
}
