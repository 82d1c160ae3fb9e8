//! `/v1/chat/completions` and `/v1/completions`: submits requests to a rank and builds the response.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_blocks::Token;
use cairn_fleet::engine_model::{Completion, Finish, FinishReason, Output, Request, SubmitError};
use cairn_telemetry::propagation;
use http::{HeaderMap, StatusCode};
use serde_json::{Map, Value, json};
use tokio::sync::{mpsc, oneshot};
use tracing::Span;

use super::converted::Api;
use super::fields::{self, Fields};
use super::request::{CHOICES_MAX, GenerationParams, Kind, Transfer};
use super::stream::EventStream;
use super::{Call, Failure, LoadGuard, prompts};
use crate::engine::{Engine, Hang, unix_seconds};
use crate::http::{ApiError, Body, Reply, json_reply};
use crate::rank::{CancelOnDrop, Command, Rank, Submission};
use crate::text_generator::Limits;
use crate::transfer::{self, RemoteKv};

/// Header that selects the rank of a request.
const RANK_HEADER: &str = "x-data-parallel-rank";

/// A generation request in progress.
pub(crate) struct Generation {
    pub(crate) engine: Arc<Engine>,
    pub(crate) params: GenerationParams,
    pub(crate) id: String,
    pub(crate) created: u64,
    pub(crate) prompts: Vec<Arc<[Token]>>,
    pub(crate) choices: Vec<Choice>,
    pub(crate) outputs: mpsc::UnboundedReceiver<(u32, Output)>,
    pub(crate) unfinished: usize,
    pub(crate) span: Span,
    _load: LoadGuard,
}

/// One choice of the response.
pub(crate) struct Choice {
    /// Index of the choice's prompt.
    pub(crate) prompt: usize,
    pub(crate) tokens: Vec<Token>,
    pub(crate) finish: Option<Finish>,
    pub(crate) engine_request: u64,
    guard: CancelOnDrop,
}

impl Choice {
    /// Records an output of the engine model.
    pub(crate) fn record_output(&mut self, output: Output) {
        self.tokens.extend(output.tokens());
        if let Some(finish) = output.finish {
            self.guard.finished();
            self.finish = Some(finish);
        }
    }
}

/// `/v1/chat/completions`.
pub(crate) async fn chat(engine: &Arc<Engine>, call: &Call) -> Result<Reply, Failure> {
    let body = fields::object(&call.body)?;
    let params = GenerationParams::read(engine, Kind::Chat, &body)?;
    let name = Map::from_iter(
        body.get_key_value("model")
            .map(|(key, name)| (key.clone(), name.clone())),
    );
    serve(engine, call, params, &name, || Ok(vec![prompts::chat(engine, body)?])).await
}

/// `/v1/completions`.
pub(crate) async fn text(engine: &Arc<Engine>, call: &Call) -> Result<Reply, Failure> {
    let body = fields::object(&call.body)?;
    let params = GenerationParams::read(engine, Kind::Text, &body)?;
    serve(engine, call, params, &body, || prompts::text(engine, &Fields(&body))).await
}

/// Resolves the model that `body` names, makes the prompts, and responds.
pub(super) async fn serve(
    engine: &Arc<Engine>,
    call: &Call,
    mut params: GenerationParams,
    body: &Map<String, Value>,
    prompts: impl FnOnce() -> Result<Vec<Vec<Token>>, ApiError>,
) -> Result<Reply, Failure> {
    let transfer = params.transfer.clone();
    let started = async {
        params.resolve_model(engine, body)?;
        let prompts = prompts()?;
        start(engine, call, params, prompts).await
    };
    respond(release_if_rejected(transfer, started.await)?).await
}

/// If a decode request was rejected, informs the prefill engine that the blocks aren't needed. As in vLLM, this happens
/// only if the body was valid: an invalid body is rejected before the transfer parameters are read.
fn release_if_rejected<T>(transfer: Transfer, started: Result<T, Failure>) -> Result<T, Failure> {
    if let (Err(Failure::Api(_)), Transfer::Decode { remote, .. }) = (&started, transfer) {
        tokio::spawn(async move {
            if let Err(error) = transfer::pull(&remote, Duration::ZERO).await {
                tracing::debug!(%error, "releasing the blocks of a rejected request failed");
            }
        });
    }
    started
}

async fn respond(generation: Generation) -> Result<Reply, Failure> {
    if generation.params.stream {
        let mut response = http::Response::new(Body::Stream(Box::new(EventStream::new(generation))));
        let headers = response.headers_mut();
        headers.insert(
            http::header::CONTENT_TYPE,
            http::HeaderValue::from_static("text/event-stream; charset=utf-8"),
        );
        headers.insert(http::header::CACHE_CONTROL, http::HeaderValue::from_static("no-cache"));
        return Ok(response);
    }
    complete_response(generation).await
}

/// Submits `n` choices per prompt, all to the same rank.
async fn start(
    engine: &Arc<Engine>,
    call: &Call,
    params: GenerationParams,
    prompts: Vec<Vec<Token>>,
) -> Result<Generation, Failure> {
    if prompts.len() * params.n as usize > CHOICES_MAX {
        return Err(ApiError::field(
            "n",
            format!("the request has more than {CHOICES_MAX} choices; lower n or send fewer prompts"),
        )
        .into());
    }
    let incarnation = engine.incarnation();
    let rank = choose_rank(&incarnation.ranks, &call.headers)?;
    let span = span(&call.headers, &params);
    let prefix = if params.kind == Kind::Chat { "chatcmpl" } else { "cmpl" };
    let unique = params
        .request_id
        .clone()
        .unwrap_or_else(|| uuid::Uuid::new_v4().simple().to_string());
    let id = match params.api {
        Some(Api::Responses) => params.request_id.clone().unwrap_or(format!("resp_{unique}")),
        Some(Api::Messages) | None => format!("{prefix}-{unique}"),
    };
    let (sender, outputs) = mpsc::unbounded_channel();
    let mut generation = Generation {
        engine: engine.clone(),
        id,
        created: unix_seconds() as u64,
        prompts: prompts.into_iter().map(Arc::from).collect(),
        choices: Vec::new(),
        outputs,
        unfinished: 0,
        span,
        params,
        _load: LoadGuard::new(engine),
    };
    for (at, prompt) in generation.prompts.clone().into_iter().enumerate() {
        let max_tokens = output_limit(engine, &generation.params, prompt.len())?;
        for sample in 0..generation.params.n {
            let limits = Limits {
                max_tokens,
                min_tokens: generation.params.min_tokens,
                ignore_eos: generation.params.ignore_eos,
                omit_leading_space: generation.params.kind == Kind::Chat,
            };
            let choice = start_choice(engine, rank, &generation, at, sample, limits, &sender).await?;
            generation.choices.push(choice);
            generation.unfinished += 1;
        }
    }
    Ok(generation)
}

async fn start_choice(
    engine: &Engine,
    rank: &Rank,
    generation: &Generation,
    at: usize,
    sample: u32,
    limits: Limits,
    outputs: &mpsc::UnboundedSender<(u32, Output)>,
) -> Result<Choice, Failure> {
    let prompt = &generation.prompts[at];
    let params = &generation.params;
    let (output, truncated) = engine.generator.generate(prompt, sample, limits);
    let mut request = Request::new(engine.ids.next(), prompt.to_vec(), Completion::Tokens(output));
    request.finish_reason = if truncated {
        FinishReason::Length
    } else {
        FinishReason::Stop
    };
    request.adapter.clone_from(&params.adapter);
    request.salt.clone_from(&params.salt);
    let mut remote = None;
    match &params.transfer {
        Transfer::None => {}
        Transfer::Prefill => request.hold = true,
        Transfer::Decode {
            remote: from, tokens, ..
        } => {
            let offered = tokens.unwrap_or(u32::MAX).min(prompt.len() as u32);
            request.remote_tokens = offered;
            remote = Some(from.clone());
        }
    }
    let id = request.id;
    let choice = generation.choices.len() as u32;
    Ok(Choice {
        prompt: at,
        tokens: Vec::new(),
        finish: None,
        engine_request: id.0,
        guard: submit(rank, request, choice, remote, outputs).await?,
    })
}

/// Submits a request to a rank. The outputs arrive in `outputs` together with `choice`. Dropping the guard cancels the
/// request.
pub(super) async fn submit(
    rank: &Rank,
    request: Request,
    choice: u32,
    remote: Option<RemoteKv>,
    outputs: &mpsc::UnboundedSender<(u32, Output)>,
) -> Result<CancelOnDrop, Failure> {
    let guard = rank.guard(request.id);
    let (accepted, result) = oneshot::channel();
    let submission = Submission {
        request,
        choice,
        outputs: outputs.clone(),
        remote,
        accepted,
    };
    rank.send(Command::Submit(Box::new(submission))).await?;
    match result.await {
        Ok(Ok(())) => Ok(guard),
        Ok(Err(error)) => Err(submit_error(&error).into()),
        Err(_) => Err(Failure::EngineStopped),
    }
}

fn submit_error(error: &SubmitError) -> ApiError {
    let status = match error {
        SubmitError::TooLong { .. } | SubmitError::EmptyPrompt => StatusCode::BAD_REQUEST,
        SubmitError::DuplicateId(_) => StatusCode::INTERNAL_SERVER_ERROR,
        SubmitError::QueueFull(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    ApiError::status(status, error.to_string())
}

/// The maximum output length in tokens. Fails if prompt and `max_tokens` exceed the context length.
fn output_limit(engine: &Engine, params: &GenerationParams, prompt: usize) -> Result<u32, ApiError> {
    let longest = engine.config.max_model_len;
    let available = (longest as usize).saturating_sub(prompt);
    if prompt == 0 {
        return Err(ApiError::field("prompt", "the prompt has no tokens"));
    }
    let requested = params.max_tokens.unwrap_or(0) as usize;
    if available == 0 || requested > available {
        return Err(ApiError::bad(format!(
            "the model's context length is {longest} tokens, but the request has {prompt} prompt tokens and {} output tokens; \
             shorten the prompt or lower max_tokens",
            requested.max(1)
        )));
    }
    Ok(if params.max_tokens.is_some() {
        requested
    } else {
        available
    } as u32)
}

/// The rank that the header selects, otherwise the rank with the fewest requests.
pub(super) fn choose_rank<'a>(ranks: &'a [Rank], headers: &HeaderMap) -> Result<&'a Rank, ApiError> {
    if let Some(value) = headers.get(RANK_HEADER) {
        let rank = value
            .to_str()
            .ok()
            .and_then(|value| value.parse::<usize>().ok())
            .and_then(|at| ranks.get(at));
        return rank.ok_or_else(|| {
            ApiError::bad(format!(
                "{RANK_HEADER}: expected a rank from 0 to {}",
                ranks.len().saturating_sub(1)
            ))
        });
    }
    let least = ranks.iter().min_by_key(|rank| rank.in_flight.load(Ordering::Relaxed));
    least.ok_or_else(|| ApiError::status(StatusCode::INTERNAL_SERVER_ERROR, "the engine has no ranks"))
}

fn span(headers: &HeaderMap, params: &GenerationParams) -> Span {
    let span = tracing::info_span!(
        "engine.request",
        otel.kind = "server",
        stream = params.stream,
        prompt_tokens = tracing::field::Empty,
        cached_tokens = tracing::field::Empty,
        completion_tokens = tracing::field::Empty,
        queue_ms = tracing::field::Empty,
        first_token_ms = tracing::field::Empty,
        transfer = match params.transfer {
            Transfer::None => "none",
            Transfer::Prefill => "prefill",
            Transfer::Decode { .. } => "decode",
        },
    );
    if let Some(parent) = propagation::extract(headers) {
        propagation::set_parent(&span, parent);
    }
    span
}

/// Waits for all choices and builds the complete response.
async fn complete_response(mut generation: Generation) -> Result<Reply, Failure> {
    while generation.unfinished > 0 {
        let Some((choice, output)) = generation.outputs.recv().await else {
            return Err(Failure::EngineStopped);
        };
        if generation.engine.faults.hang() == Hang::All {
            std::future::pending::<()>().await;
        }
        let choice = &mut generation.choices[choice as usize];
        let last = output.finish.is_some();
        choice.record_output(output);
        generation.unfinished -= usize::from(last);
        if choice
            .finish
            .as_ref()
            .is_some_and(|finish| finish.reason == FinishReason::TransferFailed)
        {
            return Err(transfer_failed().into());
        }
    }
    generation.record();
    let mut body = match generation.params.api {
        Some(api) => api.whole(&generation, &generation.decode(&generation.choices[0].tokens)?),
        None => completion(&generation)?,
    };
    body["kv_transfer_params"] = generation.transfer_params().unwrap_or(Value::Null);
    Ok(json_reply(StatusCode::OK, &body))
}

fn completion(generation: &Generation) -> Result<Value, ApiError> {
    let mut body = json!({
        "id": generation.id,
        "object": if generation.params.kind == Kind::Chat { "chat.completion" } else { "text_completion" },
        "created": generation.created,
        "model": generation.params.model,
    });
    let choices: Result<Vec<Value>, ApiError> = (0..generation.choices.len())
        .map(|index| complete_choice(generation, index))
        .collect();
    body["choices"] = Value::Array(choices?);
    body["usage"] = generation.usage();
    if generation.params.kind == Kind::Chat && generation.params.return_token_ids {
        body["prompt_token_ids"] = json!(&*generation.prompts[0]);
    }
    Ok(body)
}

pub(crate) fn transfer_failed() -> ApiError {
    ApiError::status(
        StatusCode::INTERNAL_SERVER_ERROR,
        "pulling the KV blocks from the prefill engine failed; retry the request",
    )
}

fn complete_choice(generation: &Generation, index: usize) -> Result<Value, ApiError> {
    let choice = &generation.choices[index];
    let mut content = generation.decode(&choice.tokens)?;
    let reason = finish_reason(choice.finish.as_ref());
    let prompt = &generation.prompts[choice.prompt];
    if generation.params.echo {
        content.insert_str(0, &generation.decode(prompt)?);
    }
    let mut value = match generation.params.kind {
        Kind::Chat => json!({
            "index": index,
            "message": {"role": "assistant", "content": content, "refusal": null, "tool_calls": []},
            "logprobs": null,
            "finish_reason": reason,
            "stop_reason": null,
        }),
        Kind::Text => json!({
            "index": index, "text": content, "logprobs": null, "finish_reason": reason, "stop_reason": null,
        }),
    };
    if generation.params.return_token_ids {
        value["token_ids"] = json!(choice.tokens);
        if generation.params.kind == Kind::Text {
            value["prompt_token_ids"] = json!(&**prompt);
        }
    }
    Ok(value)
}

pub(crate) fn finish_reason(finish: Option<&Finish>) -> Option<&'static str> {
    finish.map(|finish| match finish.reason {
        FinishReason::Stop => "stop",
        FinishReason::Length => "length",
        FinishReason::TransferFailed => "error",
    })
}

impl Generation {
    /// Token usage so far. Each prompt counts once, whatever the number of choices.
    pub(crate) fn usage(&self) -> Value {
        let prompt: usize = self.prompts.iter().map(|prompt| prompt.len()).sum();
        let completion: usize = self.choices.iter().map(|choice| choice.tokens.len()).sum();
        let mut usage = json!({
            "prompt_tokens": prompt,
            "total_tokens": prompt + completion,
            "completion_tokens": completion,
        });
        usage["prompt_tokens_details"] = json!(self.reported_cached().map(|cached| json!({"cached_tokens": cached})));
        usage
    }

    /// The cached prompt tokens, if the engine reports them.
    pub(crate) fn reported_cached(&self) -> Option<u64> {
        self.engine
            .config
            .responses
            .prompt_tokens_details
            .then(|| self.cached())
    }

    /// Whether the first choice has ended at its limit of tokens.
    pub(crate) fn has_reached_limit(&self) -> bool {
        let finish = self.choices.first().and_then(|choice| choice.finish.as_ref());
        finish.is_some_and(|finish| finish.reason == FinishReason::Length)
    }

    pub(crate) fn decode(&self, tokens: &[Token]) -> Result<String, ApiError> {
        let decoded = self.engine.tokens.decode(tokens, true);
        decoded.map_err(|error| ApiError::status(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
    }

    /// Cached prompt tokens, counted in the first finished choice of each prompt.
    fn cached(&self) -> u64 {
        let of_prefill = match self.params.transfer {
            Transfer::Decode { prefill_cached, .. } => prefill_cached,
            Transfer::None | Transfer::Prefill => None,
        };
        let mut first: HashMap<usize, u64> = HashMap::new();
        for choice in &self.choices {
            if let Some(finish) = &choice.finish {
                first
                    .entry(choice.prompt)
                    .or_insert_with(|| u64::from(of_prefill.unwrap_or(finish.cached.total())));
            }
        }
        first.values().sum()
    }

    /// `kv_transfer_params` of a prefill response: what a decode engine needs to pull the blocks.
    pub(crate) fn transfer_params(&self) -> Option<Value> {
        let side = self
            .engine
            .side_channel
            .filter(|_| self.params.transfer == Transfer::Prefill)?;
        let choice = self.choices.first()?;
        let finish = choice.finish.as_ref()?;
        let expiry = self.engine.config.transfer.transfer_timeout_s;
        Some(json!({
            "do_remote_prefill": true,
            "do_remote_decode": false,
            "remote_block_ids": [finish.held],
            "remote_engine_id": self.engine.incarnation().engine_id,
            "remote_request_id": format!("{}-{:x}", self.id, choice.engine_request),
            "remote_host": side.ip().to_string(),
            "remote_port": side.port(),
            "tp_size": 1,
            "dcp_size": 1,
            "pp_size": 1,
            "remote_num_tokens": finish.prompt_tokens,
            "remote_blocks_expiry_time": expiry,
            "transfer_mode": "pull",
            "remote_prefill_cached_tokens": finish.cached.total(),
        }))
    }

    /// Records token counts and latencies in the span.
    pub(crate) fn record(&self) {
        let tokens: usize = self.choices.iter().map(|choice| choice.tokens.len()).sum();
        let prompt: usize = self.prompts.iter().map(|prompt| prompt.len()).sum();
        self.span.record("prompt_tokens", prompt);
        self.span.record("completion_tokens", tokens);
        self.span.record("cached_tokens", self.cached());
        if let Some(finish) = self.choices.first().and_then(|choice| choice.finish.as_ref()) {
            self.span
                .record("queue_ms", finish.scheduled.since(finish.arrived).as_seconds() * 1e3);
            if let Some(first) = finish.first_token {
                self.span
                    .record("first_token_ms", first.since(finish.arrived).as_seconds() * 1e3);
            }
        }
    }
}
