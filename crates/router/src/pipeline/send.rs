//! One attempt to serve a request: what is sent to an engine, and what came of it.

pub(crate) mod headers;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cairn_index::{EngineType, WorkerId};
use cairn_telemetry::{KeyValue, TraceContext, propagation};
use http::{HeaderMap, HeaderValue, header};
use tokio::sync::Mutex;
use tracing::Instrument;

use crate::body::{EditPlan, Edited, Endpoint, edit};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::pool::Worker;
use crate::fleet::target::Target;
use crate::pipeline::prepare::ParsedRequest;
use crate::pipeline::send::headers::forwarded;
use crate::pipeline::track::journal::Journal;
use crate::pipeline::track::sse::StreamFormat;
use crate::proxy::forward::{self, EngineRequest, StartedResponse};
use crate::proxy::upload::Upload;
use crate::proxy::upstream::{Upstream, UpstreamError};

/// The client's request.
pub(crate) struct Attempt<'a> {
    /// The parsed body.
    pub parsed: &'a ParsedRequest<'a>,
    /// The headers, of which some are forwarded.
    pub headers: &'a HeaderMap,
    /// The request's id, for log messages.
    pub request_id: &'a HeaderValue,
    /// The trace that the request belongs to; `None` if neither the client nor the router records one.
    pub trace: Option<TraceContext>,
    /// Whether an earlier attempt failed. The trace is then exported in any case.
    pub is_repeated: AtomicBool,
    /// What the model's name refers to.
    pub target: Target<'a>,
    /// The whole body, if `parsed` has only its start.
    pub upload: Option<Mutex<Upload<'a>>>,
}

/// An engine's response whose first bytes have arrived.
pub(crate) struct UpstreamResponse {
    /// The worker that sent it.
    pub worker: WorkerId,
    /// The response.
    pub response: StartedResponse,
    /// Whether to remove the usage event, because the client didn't request it.
    pub strip_usage: bool,
}

/// The result of an attempt.
pub(crate) enum Outcome {
    /// An engine responded.
    Responded(UpstreamResponse),
    /// An engine failed before it sent a response.
    Failed {
        /// The worker that failed.
        worker: WorkerId,
        /// How it failed.
        error: UpstreamError,
    },
}

impl Attempt<'_> {
    /// The request is sent to another engine because of `reason`.
    pub(crate) fn repeat(&self, journal: &mut Journal, reason: &'static str) {
        journal.retry(reason);
        self.is_repeated.store(true, Ordering::Relaxed);
    }

    /// Whether the request can be sent once more, to another engine.
    pub(crate) fn can_repeat(&self) -> bool {
        // No attempt holds the lock between two attempts.
        let can_send = |upload: &Mutex<Upload<'_>>| upload.try_lock().is_ok_and(|upload| !upload.has_begun());
        self.upload.as_ref().is_none_or(can_send)
    }

    /// The edits that the body needs for a worker.
    pub(crate) fn edits(&self, worker: &Worker) -> EditPlan {
        let parsed = self.parsed;
        // Outside of the endpoints that the router reads, only vLLM's have a salt. SGLang's reject unknown fields.
        let has_salt = parsed.endpoint != Endpoint::Other || worker.engine.engine_type() == EngineType::Vllm;
        let replaces_salt = parsed.tenant.is_some() && has_salt;
        EditPlan {
            cache_salt: replaces_salt.then(|| parsed.salt.clone()),
            model: self.model_at(worker),
            request_usage: StreamFormat::of(parsed.endpoint) == StreamFormat::Chunks && parsed.fields.stream,
            extra: self.rank_at(worker),
            ..EditPlan::default()
        }
    }

    /// The members that select a worker's data-parallel rank at SGLang's `/generate`, which ignores the header for it.
    fn rank_at(&self, worker: &Worker) -> Vec<(&'static str, String)> {
        if self.parsed.endpoint != Endpoint::Generate || worker.spec.ranks < 2 {
            return Vec::new();
        }
        // Older versions only know the second name.
        let names = ["routed_dp_rank", "data_parallel_rank"];
        names.map(|name| (name, worker.spec.rank.to_string())).into()
    }

    /// The name of the model for a worker's engine, if it isn't the one in the body.
    fn model_at(&self, worker: &Worker) -> Option<String> {
        if self.parsed.endpoint == Endpoint::Generate {
            // It has no `model`, and names adapters in a field of their own.
            return None;
        }
        let in_body = self.parsed.fields.model.as_deref();
        let name = self.target.name_at(worker);
        let name = name.as_deref().or(self.parsed.model.as_deref());
        name.filter(|name| Some(*name) != in_body).map(str::to_owned)
    }

    /// The edited body. A body of unknown format stays as it is.
    pub(crate) fn edit(&self, edits: &EditPlan) -> Result<Edited, ApiError> {
        let (body, members) = (self.parsed.body.bytes(), &self.parsed.members);
        if members.is_empty() {
            return Ok(Edited {
                body: body.clone(),
                strip_usage: false,
            });
        }
        Ok(edit(body, members, edits)?)
    }

    /// The request to one worker. Its trace context is a child of `span`.
    pub(crate) fn engine_request<'w>(
        &self,
        worker: &'w Worker,
        span: &tracing::Span,
        body: Bytes,
    ) -> EngineRequest<'w> {
        let mut headers = forwarded(self.headers);
        match self.trace {
            Some(trace) if self.is_repeated.load(Ordering::Relaxed) => {
                propagation::inject(&mut headers, propagation::outgoing_notable(span, trace));
            }
            Some(trace) => propagation::inject(&mut headers, propagation::outgoing(span, trace)),
            // Only a malformed one can be there. An engine starts its own trace without it.
            None => drop(headers.remove(propagation::TRACEPARENT)),
        }
        // The client's own key belongs to its tenant.
        if self.parsed.tenant.is_some()
            && let Some(key) = worker.engine.key.header()
        {
            headers.insert(header::AUTHORIZATION, key);
        }
        EngineRequest {
            engine: &worker.engine,
            rank: (worker.spec.ranks > 1).then_some(worker.spec.rank),
            method: self.parsed.method.clone(),
            path: self.parsed.uri.clone(),
            headers,
            body,
        }
    }

    /// Completes the span of a request to an engine, by OpenTelemetry's conventions for HTTP clients.
    pub(crate) fn record(&self, span: &tracing::Span, worker: &Worker, sent: &Result<StartedResponse, UpstreamError>) {
        let status = sent.as_ref().map(|response| response.head.status.as_u16());
        let failed = status.as_ref().map_or(true, |status| *status >= 400);
        propagation::annotate(span, failed, || {
            let origin = &worker.engine.origin;
            let mut attributes = vec![
                KeyValue::new("http.request.method", self.parsed.method.as_str().to_owned()),
                KeyValue::new("url.full", format!("{}{}", worker.engine.url, self.parsed.uri.path())),
                KeyValue::new("server.address", origin.hostname().to_owned()),
                KeyValue::new("gen_ai.provider.name", worker.spec.engine_type().as_str()),
            ];
            attributes.extend(origin.port().map(|port| KeyValue::new("server.port", i64::from(port))));
            match status {
                Ok(status) => {
                    attributes.push(KeyValue::new("http.response.status_code", i64::from(status)));
                    attributes.extend(failed.then(|| KeyValue::new("error.type", status.to_string())));
                }
                Err(error) => attributes.push(KeyValue::new("error.type", error.label())),
            }
            attributes
        });
    }

    /// Sends the request to one worker, which computes both prompt and output. `kv_transfer_params` name an engine from which
    /// it fetches cached blocks.
    pub(crate) async fn send(
        &self,
        upstream: &Upstream,
        fleet: &Fleet,
        worker: WorkerId,
        kv_transfer_params: Option<String>,
    ) -> Result<Outcome, ApiError> {
        let worker = worker_of(fleet, worker)?;
        let span = tracing::info_span!("forward", otel.kind = "client", worker = worker.name());
        let mut edits = self.edits(worker);
        edits.kv_transfer_params = kv_transfer_params;
        let edited = self.edit(&edits)?;
        let request = self.engine_request(worker, &span, edited.body);
        let sent = match &self.upload {
            None => pin!(forward::send(upstream, request)).instrument(span.clone()).await,
            // Boxed, because few requests are uploads and every request's future would have to hold it.
            Some(upload) => {
                let mut upload = upload.lock().await;
                Box::pin(forward::send_upload(upstream, request, &mut upload))
                    .instrument(span.clone())
                    .await?
            }
        };
        self.record(&span, worker, &sent);
        Ok(outcome(worker, sent, edited.strip_usage))
    }
}

/// A chosen worker, or an error if it was removed since the decision.
pub(crate) fn worker_of(fleet: &Fleet, worker: WorkerId) -> Result<&Worker, ApiError> {
    fleet
        .worker(worker)
        .map(|(_, worker)| worker)
        .ok_or_else(|| ApiError::unavailable("no_engine", "the chosen engine was just removed; retry the request"))
}

/// The outcome of a request to `worker`.
pub(crate) fn outcome(worker: &Worker, sent: Result<StartedResponse, UpstreamError>, strip_usage: bool) -> Outcome {
    match sent {
        Ok(response) => Outcome::Responded(UpstreamResponse {
            worker: worker.id,
            response,
            strip_usage,
        }),
        Err(error) => Outcome::Failed {
            worker: worker.id,
            error,
        },
    }
}
