//! Prepares a request for routing: parses its body, finds its pool, tokenizes its prompts and computes their block
//! keys.

pub(crate) mod routing_request;
pub(crate) mod split_rules;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use cairn_index::EngineType;
use cairn_routing::PolicyConfig;
use cairn_tokens::{ChatRules, ModelTokens};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};
use tracing::Instrument;

use crate::body::form;
use crate::body::{Chat, Endpoint, Fields, Member, PromptInput, ScannedBody, has_later_system, merge_system, sglang};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::pool::Pool;
use crate::fleet::target::Target;
use crate::metrics::Reason;
use crate::pipeline::choose::policies;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::prepare::split_rules::can_split;
use crate::state::Router;
use crate::tokenize::{Degraded, EncodeInput, Tokens, too_long};

/// SageMaker's header for prefix-aware routing: an id of 1 to 64 printable ASCII characters.
static AFFINITY_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-prefix-aware-id");
const AFFINITY_BYTES_MAX: usize = 64;
/// SageMaker's header with the name of an adapter. On `/invocations`, engines use it as the model's name.
static ADAPTER_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-adapter-identifier");
/// Selects the policy of a request, if the configuration allows it.
static POLICY_HEADER: HeaderName = HeaderName::from_static("x-cairn-policy");
/// First bytes of a gzip stream (RFC 1952, section 2.3.1).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The model that clients of SGLang name if they mean the only one. Its engines accept any name.
const ANY_MODEL: &str = "default";
/// Maximum number of characters of an unknown model's name that the error message repeats.
const MODEL_NAME_SHOWN: usize = 128;

/// A request without its body.
pub(crate) struct RequestHead {
    /// When it arrived.
    pub received: Instant,
    /// Its endpoint; `None` if the body's fields determine it.
    pub endpoint: Option<Endpoint>,
    /// Its method.
    pub method: Method,
    /// Its path and query.
    pub uri: Uri,
    /// Its headers.
    pub headers: HeaderMap,
    /// The client's address.
    pub peer: SocketAddr,
}

/// Options of `/cairn/explain`, which evaluates a request without sending it to an engine.
#[derive(Default)]
pub(crate) struct ExplainOptions {
    /// The endpoint that the body is for; `None` to detect it from the body.
    pub endpoint: Option<Endpoint>,
    /// Evaluates this policy instead of the one that routes the request.
    pub policy: Option<&'static str>,
    /// Whether to return the token ids.
    pub token_ids: bool,
}

/// A parsed request. Borrows from its body.
pub(crate) struct ParsedRequest<'a> {
    /// Its endpoint.
    pub endpoint: Endpoint,
    /// The method for the engine.
    pub method: Method,
    /// The path for the engine.
    pub uri: Uri,
    /// The body.
    pub body: &'a ScannedBody,
    /// The body's members.
    pub members: Vec<Member<'a>>,
    /// The fields that routing needs.
    pub fields: Fields<'a>,
    /// The name of the requested model; `None` if the client named none.
    pub model: Option<String>,
    /// Salt of its block keys.
    pub salt: String,
    /// The tenant that sent it, for [`Tenants::name`](crate::access::tenants::Tenants::name). `salt` then replaces the body's own
    /// `cache_salt`, and the key in the headers isn't the engine's.
    pub tenant: Option<usize>,
}

/// Validates a body. A compressed one gets an error that says so.
pub(crate) fn scan(head: &RequestHead, bytes: &Bytes) -> Result<ScannedBody, ApiError> {
    let headers = &head.headers;
    if head.endpoint == Some(Endpoint::Other) {
        // It may have any format, and the engine checks it.
        return Ok(ScannedBody::new(bytes.clone()).unwrap_or_else(|_| ScannedBody::opaque(bytes.clone())));
    }
    ScannedBody::new(bytes.clone()).map_err(|error| {
        let encoding = headers
            .get(header::CONTENT_ENCODING)
            .and_then(|value| value.to_str().ok());
        let encoded = encoding.is_some_and(|name| !name.trim().eq_ignore_ascii_case("identity"));
        if encoded || bytes.starts_with(&GZIP_MAGIC) {
            return ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "invalid_request_error",
                "compressed_body",
                "compressed request bodies (`content-encoding`) aren't supported; send plain JSON",
            );
        }
        error.into()
    })
}

/// Parses the fields that routing needs.
pub(crate) fn parse<'a>(
    router: &Router,
    head: &RequestHead,
    scanned: &'a ScannedBody,
) -> Result<ParsedRequest<'a>, ApiError> {
    let members = scanned.members();
    let endpoint = match head.endpoint {
        Some(endpoint) => endpoint,
        None => Endpoint::by_members(&members).ok_or_else(|| {
            ApiError::invalid(
                "unknown_shape",
                "the body has none of `messages`, `prompt` and `input`; send one of them",
            )
        })?,
    };
    let fields = Fields::read(scanned, &members, endpoint)?;
    let adapter = head.headers.get(&ADAPTER_HEADER).filter(|_| head.endpoint.is_none());
    let model = match adapter.and_then(|name| name.to_str().ok()) {
        Some(adapter) => Some(adapter.to_string()),
        None if members.is_empty() => form::field(&head.headers, scanned.bytes(), "model"),
        None => fields.model.clone(),
    };
    let (salt, tenant) = router.tenants().salt(&head.headers, fields.cache_salt.as_deref())?;
    Ok(ParsedRequest {
        endpoint,
        method: head.method.clone(),
        uri: match head.endpoint {
            Some(_) => head.uri.clone(),
            // `/invocations` accepts the bodies of all endpoints.
            None => endpoint.uri().unwrap_or_else(|| head.uri.clone()),
        },
        body: scanned,
        members,
        fields,
        model,
        salt,
        tenant,
    })
}

/// The pool and adapter that a request's `model` refers to.
pub(crate) fn target_of<'a>(fleet: &'a Fleet, model: Option<&str>) -> Result<Target<'a>, ApiError> {
    let Some(name) = model else {
        return fleet.only_pool().map(Target::base).ok_or_else(|| {
            ApiError::invalid(
                "model_missing",
                "the request has no `model`; send one of the names that GET /v1/models lists",
            )
            .at("model")
        });
    };
    let only_pool = || {
        let pool = fleet
            .only_pool()
            .filter(|pool| pool.engine_types.contains(&EngineType::Sglang));
        pool.filter(|_| name == ANY_MODEL).map(Target::pool)
    };
    fleet.model(name).or_else(only_pool).ok_or_else(|| {
        if fleet.has_unknown() || fleet.pools.is_empty() {
            return ApiError::unavailable(
                "starting",
                "the router doesn't know yet which models the engines serve; retry the request",
            );
        }
        let shown: String = name
            .chars()
            .filter(|c| !c.is_control())
            .take(MODEL_NAME_SHOWN)
            .collect();
        let names = match fleet.names().len() {
            1 => "the one name".to_string(),
            n => format!("one of the {n} names"),
        };
        ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "model_not_found",
            format!("no engine serves the model `{shown}`; send {names} that GET /v1/models lists"),
        )
        .at("model")
    })
}

/// Tokenizes the prompts and computes their block keys.
pub(crate) async fn prepare<'a>(
    router: &Router,
    fleet: &Fleet,
    target: &Target<'a>,
    parsed: &mut ParsedRequest<'_>,
    headers: &HeaderMap,
    options: &ExplainOptions,
) -> Result<RoutingRequest<'a>, ApiError> {
    let pool: &'a Pool = target.pool;
    let policy = options.policy.or(selected_policy(router, headers)?);
    let needs_text = policies::read_text(router.config(), pool, policy);
    let Prompts { tokens, text, count } = tokenize(router, pool, parsed, needs_text).await?;
    if let Some(max) = pool.max_model_len
        && !parsed.fields.truncates
        && let Some(longest) = tokens.prompts.iter().map(Vec::len).max()
        && longest >= max as usize
    {
        return Err(too_long(max, &longest.to_string()));
    }
    if let Some(degraded) = tokens.degraded {
        let reason = degraded.as_str();
        router
            .metrics()
            .tokenize_degraded
            .get_or_create(&Reason { reason })
            .inc();
    }
    let token_ids = options.token_ids.then(|| tokens.prompts.clone());
    let fields = &parsed.fields;
    let adapter = target.adapter.or_else(|| pool.adapter(fields.adapter.as_deref()?));
    let mut request = RoutingRequest::new(fleet, pool, adapter.unwrap_or_default(), &parsed.salt, tokens);
    if fields.computes_whole_prompt {
        // Nothing is reused, wherever the request goes.
        request.keys.clear();
        request.more_prompts.clear();
        request.chunks.clear();
    }
    if let Some(text) = text {
        request.text = text.into_bytes();
    }
    request.affinity = affinity(headers, fields)?;
    request.token_ids = token_ids;
    request.max_tokens = fields.max_tokens;
    request.policy = policy;
    request.unsuitable = target.unsuitable;
    let splits = |prefill| can_split(prefill, parsed.endpoint, fields, count);
    request.may_split = router.config().disaggregation && pool.prefill_type.is_some_and(splits);
    Ok(request)
}

/// The prompts of a request.
#[derive(Default)]
struct Prompts {
    tokens: Tokens,
    /// The start of their text, if a policy reads it.
    text: Option<String>,
    /// Their number, including those without tokens; 0 if it isn't known.
    count: usize,
}

impl Prompts {
    fn new(tokens: Tokens, count: usize) -> Self {
        Self {
            tokens,
            text: None,
            count,
        }
    }
}

/// Tokenizes the prompts. Also returns their text if `needs_text` is set. Token ids from the client are used unchanged,
/// and the input of embeddings isn't read.
async fn tokenize(
    router: &Router,
    pool: &Pool,
    parsed: &mut ParsedRequest<'_>,
    needs_text: bool,
) -> Result<Prompts, ApiError> {
    let span = tracing::info_span!(
        "tokenize",
        tokens = tracing::field::Empty,
        degraded = tracing::field::Empty
    );
    let started = Instant::now();
    let chat = parsed.fields.chat.take();
    let input = match (
        chat.map(|chat| chat_for(router, pool, parsed, chat)),
        parsed.fields.prompt,
    ) {
        (Some(Chat::Plain(turns)), _) => EncodeInput::PlainChat(turns),
        (Some(Chat::Full(chat)), _) => EncodeInput::Chat(chat),
        (Some(Chat::Unknown(text)), _) => return Ok(Prompts::new(Tokens::of_text(&text, Degraded::Unsupported), 1)),
        (None, Some(prompt)) => match PromptInput::parse(prompt)? {
            PromptInput::Texts(texts) => EncodeInput::Texts {
                texts,
                add_special: parsed.fields.add_special_tokens.unwrap_or(true),
            },
            PromptInput::Tokens(prompts) => {
                let count = prompts.len();
                let truncate = parsed.fields.truncate;
                let prompts = prompts.into_iter().map(|ids| truncated(ids, truncate)).collect();
                let tokens = Tokens {
                    prompts,
                    ..Tokens::default()
                };
                return Ok(Prompts::new(tokens, count));
            }
        },
        (None, None) => return Ok(Prompts::default()),
    };
    let count = match &input {
        EncodeInput::Texts { texts, .. } => texts.len(),
        EncodeInput::PlainChat(_) | EncodeInput::Chat(_) => 1,
    };
    let input = Arc::new(input);
    let text = needs_text.then(|| input.text());
    let max = pool.max_model_len.filter(|_| !parsed.fields.truncates);
    let encoding = router.tokenizers().encode(pool, &input, max);
    let mut tokens = encoding.instrument(span.clone()).await?;
    if parsed.fields.prompt.is_some() && tokens.degraded.is_none() {
        for prompt in &mut tokens.prompts {
            *prompt = truncated(std::mem::take(prompt), parsed.fields.truncate);
        }
    }
    router
        .metrics()
        .tokenize_seconds
        .observe(started.elapsed().as_secs_f64());
    span.record("tokens", tokens.total());
    if let Some(degraded) = tokens.degraded {
        span.record("degraded", degraded.as_str());
    }
    Ok(Prompts { tokens, text, count })
}

/// The chat of a request as the pool's engines make it of the body. Their types convert `/v1/messages` and `/v1/responses`
/// in different ways.
fn chat_for(router: &Router, pool: &Pool, parsed: &ParsedRequest<'_>, chat: Chat) -> Chat {
    let Chat::Full(mut full) = chat else { return chat };
    if !matches!(parsed.endpoint, Endpoint::Messages | Endpoint::Responses) {
        return Chat::Full(full);
    }
    let is_responses = parsed.endpoint == Endpoint::Responses;
    // For `/v1/responses`, both engines have further rules for models with the Harmony format.
    let tokens = router.tokenizers().of(&pool.name).get();
    let known = !is_responses || !tokens.as_ref().is_some_and(|tokens| tokens.is_harmony_model());
    let tokens = tokens.as_deref();
    let converted = match pool.engine_types.as_slice() {
        _ if !known => None,
        [] | [EngineType::Vllm] if is_responses => {
            // Here vLLM adds the special tokens again that the chat template has already added.
            full["add_special_tokens"] = true.into();
            return Chat::Full(full);
        }
        [] | [EngineType::Vllm] => {
            if full["reasoning_effort"] == "none"
                && let Some(tokens) = tokens
            {
                full["reasoning_effort"] = tokens.effort_without_thinking().into();
            }
            let keeps_later_system = if has_later_system(&full) {
                keeps_later_system(tokens, ChatRules::Vllm)
            } else {
                Some(true)
            };
            if keeps_later_system == Some(false) {
                merge_system(&mut full);
            }
            if keeps_later_system.is_some() {
                return Chat::Full(full);
            }
            None
        }
        [EngineType::Sglang] => serde_json::from_slice(parsed.body.bytes()).ok().and_then(|body| {
            let keeps_later_system = keeps_later_system(tokens, ChatRules::Sglang);
            sglang::chat_of(parsed.endpoint, &body, keeps_later_system)
        }),
        [_, _, ..] => None,
    };
    converted.map_or_else(|| Chat::Unknown(EncodeInput::Chat(full).text()), Chat::Full)
}

/// Whether engines leave system messages in the middle of a conversation where they are. `None` without the chat template.
fn keeps_later_system(tokens: Option<&ModelTokens>, rules: ChatRules) -> Option<bool> {
    tokens?.keeps_later_system(rules).ok()
}

/// The part of a prompt that the engine keeps if the client requested truncation.
fn truncated(mut ids: Vec<u32>, truncate: Option<cairn_tokens::Truncate>) -> Vec<u32> {
    if let Some(truncate) = truncate {
        if truncate.from_left {
            ids.drain(..ids.len().saturating_sub(truncate.keep));
        } else {
            ids.truncate(truncate.keep);
        }
    }
    ids
}

/// The policy in the request's header, if the configuration allows that header.
fn selected_policy(router: &Router, headers: &HeaderMap) -> Result<Option<&'static str>, ApiError> {
    let Some(value) = headers
        .get(&POLICY_HEADER)
        .filter(|_| router.config().allow_policy_header)
    else {
        return Ok(None);
    };
    policy_by_name(value.to_str().unwrap_or_default()).map(Some)
}

/// Checks the name of a policy that a client or an operator sent.
pub(crate) fn policy_by_name(name: &str) -> Result<&'static str, ApiError> {
    PolicyConfig::by_name(name)
        .map(|policy| policy.name())
        .map_err(|error| ApiError::invalid("unknown_policy", error.to_string()))
}

fn affinity(headers: &HeaderMap, fields: &Fields<'_>) -> Result<Vec<u8>, ApiError> {
    if let Some(value) = headers.get(&AFFINITY_HEADER) {
        let bytes = value.as_bytes();
        if bytes.is_empty() || bytes.len() > AFFINITY_BYTES_MAX || !bytes.iter().all(|b| (0x20..0x7f).contains(b)) {
            return Err(ApiError::invalid(
                "invalid_affinity",
                "X-Amzn-SageMaker-Prefix-Aware-Id must be 1 to 64 printable ASCII characters",
            ));
        }
        return Ok(bytes.to_vec());
    }
    Ok(fields.prompt_cache_key.clone().unwrap_or_default().into_bytes())
}
