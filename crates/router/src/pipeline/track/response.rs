//! Follows an engine's response from its head through its chunks to its end, and draws one outcome from it.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use cairn_index::WorkerId;
use cairn_routing::{BodyEnd, Ending, KeySource, Verdict};
use http::{HeaderMap, StatusCode};

use super::cache_feedback::CacheFeedback;
use super::first_output::FirstOutput;
use super::journal::{Ended, Journal};
use super::opening::{Opening, is_event_stream, opening};
use super::sse::{SseReader, StreamFormat, Usage, usage_in_tail};
use super::{Exchange, Tracker, add_debug_headers};
use crate::error::ApiError;
use crate::fleet::engines::Engine;
use crate::metrics::savings::{Account, CacheUse};
use crate::metrics::{Metrics, Reason};
use crate::pipeline::admit::Admitted;
use crate::pipeline::choose::Chosen;
use crate::pipeline::choose::routing_core::Reservation;
use crate::pipeline::prepare::Prepared;
use crate::pipeline::send::headers::REQUEST_ID;
use crate::tokenize::Check;

/// Weight of one request in the running mean of the prediction error.
const PREDICTION_ERROR_WEIGHT: f64 = 0.05;
/// Number of bytes at the end of a complete response that are searched for its usage. Engines write it after the
/// choices.
const TAIL_BYTES: usize = 64 * 1024;

/// The head of an engine's response.
pub(crate) struct ResponseHead<'a> {
    /// The worker that sent it; `None` if a gateway chose one for which nothing is reserved.
    pub worker: Option<WorkerId>,
    /// Its status.
    pub status: StatusCode,
    /// Its headers. The router's own are added to them.
    pub headers: &'a mut HeaderMap,
    /// Whether to remove the usage event, because the client didn't request it.
    pub strip_usage: bool,
}

/// A response on its way to the client. Dropping it before its end means that the client is gone.
pub(crate) struct TrackedResponse {
    tracker: Arc<Tracker>,
    admitted: Option<Admitted>,
    journal: Journal,
    received: Instant,
    worker: Option<WorkerId>,
    engine: Option<Arc<Engine>>,
    /// Whether there was output since the last call of [`TrackedResponse::is_given_up`].
    has_output: bool,
    status: StatusCode,
    content: Content,
    /// `None` after the model's first output, and for responses that aren't streamed.
    first_output: Option<FirstOutput>,
    /// `None` after the end.
    reservation: Option<Reservation>,
    account: Option<Arc<Account>>,
    /// Sent once the engine reports its cached tokens.
    feedback: Option<CacheFeedback>,
    /// Whether the predicted cache hit can be compared with the engine's number, because all token ids are known.
    comparable: bool,
    /// If not set, the engine's number of cached tokens says nothing about the cache.
    uses_cache: bool,
    prompt_tokens: u32,
    block_tokens: u32,
    check: Option<Check>,
}

impl TrackedResponse {
    /// Begins with the head of the response that the client gets.
    pub(crate) fn new(
        tracker: &Arc<Tracker>,
        exchange: &mut Exchange,
        request: &Prepared,
        chosen: Chosen,
        head: ResponseHead<'_>,
    ) -> Self {
        let (parsed, status) = (&request.parsed, head.status);
        let routing = head
            .worker
            .map_or(&request.routing, |worker| request.routing.at(worker));
        tracker.count_response(parsed.endpoint.label(), status);
        let worker = head
            .worker
            .and_then(|id| chosen.fleet.worker(id))
            .map(|(_, worker)| worker);
        // Another rank's number of cached tokens says nothing about this one's cache.
        let addressed = worker.filter(|worker| worker.is_addressed_at(parsed.endpoint));
        head.headers.entry(REQUEST_ID).or_insert(exchange.request_id.clone());
        if exchange.debug {
            add_debug_headers(head.headers, &chosen.choice, worker);
        }
        Self {
            tracker: Arc::clone(tracker),
            admitted: exchange.admitted.take(),
            journal: std::mem::take(&mut exchange.journal),
            received: request.head.received,
            worker: head.worker,
            engine: worker.map(|worker| Arc::clone(&worker.engine)),
            has_output: false,
            status,
            content: if status.is_success() && is_event_stream(head.headers) {
                Content::Events(SseReader::new(StreamFormat::of(parsed.endpoint), head.strip_usage))
            } else {
                Content::Complete(Tail::default())
            },
            first_output: (request.routing.streamed && status.is_success()).then(FirstOutput::default),
            reservation: Some(chosen.reservation),
            account: parsed.account.clone(),
            feedback: addressed.map(|worker| CacheFeedback::new(routing, &chosen.choice, worker)),
            comparable: routing.key_source == KeySource::Exact && addressed.is_some(),
            uses_cache: parsed.uses_cache,
            prompt_tokens: routing.prompt_tokens,
            block_tokens: routing.pool.block_size.tokens(),
            check: routing.check.clone(),
        }
    }

    /// Whether it is a stream of events. The client may then get other bytes than the engine sent.
    pub(crate) fn has_events(&self) -> bool {
        matches!(self.content, Content::Events(_))
    }

    /// Whether the rest of the response won't come. Called regularly while the engine is awaited.
    pub(crate) fn is_given_up(&mut self) -> bool {
        let has_output = std::mem::take(&mut self.has_output);
        let (Some(reservation), Some(engine)) = (&self.reservation, &self.engine) else {
            return false;
        };
        matches!(reservation.watch(has_output, |_| Some(engine)), Verdict::GiveUp(_))
    }

    /// The first token is due, and can't be seen.
    pub(crate) fn assume_first_token(&self) {
        if let Some(reservation) = &self.reservation {
            reservation.assume_first_token();
        }
    }

    /// Reads a chunk. Returns the bytes for the client, which may be empty.
    pub(crate) fn chunk(&mut self, data: Bytes) -> Bytes {
        // The engine's server sends comments also while its scheduler hangs.
        self.has_output |= self.first_output.is_none() && !data.starts_with(b":");
        let is_first = self.first_output.take_if(|search| search.is_in(&data)).is_some();
        if is_first && let Opening::Error(status, _) = opening(&data) {
            // The client has status 200 already. For the worker, the error counts.
            self.status = StatusCode::from_u16(status).unwrap_or(self.status);
        } else if is_first {
            let ttft = self.received.elapsed();
            self.tracker.metrics.ttft_seconds.observe(ttft.as_secs_f64());
            self.tracker.history.add_ttft(ttft);
            self.journal.first_token();
            if let Some(reservation) = &self.reservation {
                reservation.first_token();
            }
        }
        match &mut self.content {
            Content::Events(reader) => reader.push(data),
            Content::Complete(tail) => {
                tail.push(&data);
                data
            }
        }
    }

    /// The engine's body has ended. Returns the last bytes for the client: a stream that is incomplete gets an error event.
    pub(crate) fn end(&mut self, mut end: BodyEnd) -> Bytes {
        let mut last = Bytes::new();
        if let Content::Events(reader) = &mut self.content {
            if end == BodyEnd::Complete {
                last = reader.finish();
            }
            if end == BodyEnd::Broken || !reader.done {
                let message = "the engine stopped before the end of the response; retry the request";
                last = reader.error_event(&ApiError::bad_gateway("upstream_cut", message));
                end = BodyEnd::Broken;
            }
        }
        self.record(end);
        last
    }

    /// Records the outcome and releases what the request holds. Only the first call counts.
    fn record(&mut self, end: BodyEnd) {
        let Some(reservation) = self.reservation.take() else {
            return;
        };
        let Tracker {
            metrics,
            view,
            load_sync,
            ..
        } = &*self.tracker;
        let usage = match &self.content {
            Content::Events(reader) => reader.usage,
            Content::Complete(tail) => tail.usage(),
        };
        metrics.responses_ended.inc(&Reason { reason: end.as_str() });
        metrics.failed.inc_by(u64::from(end == BodyEnd::Broken));
        if let Some(tokens) = usage.as_ref().and_then(|usage| usage.completion_tokens) {
            reservation.set_output(u32::try_from(tokens).unwrap_or(u32::MAX));
        }
        let reported = usage.as_ref().and_then(Usage::cached);
        let cached = reservation.cached(reported).filter(|_| self.uses_cache);
        self.journal.end(Ended {
            status: self.status.as_u16(),
            error: (end != BodyEnd::Complete).then(|| end.as_str()),
            failed: end == BodyEnd::Broken,
            output_tokens: usage.as_ref().and_then(|usage| usage.completion_tokens),
            cached_tokens: cached,
            comparable: self.comparable,
        });
        let predicted = reservation.predicted();
        let cached_tokens = cached.map(|tokens| u32::try_from(tokens).unwrap_or(u32::MAX));
        let ending = end.ending(self.status.as_u16(), cached_tokens);
        if let (Ending::Done { .. }, Some(check), Some(usage)) = (ending, &self.check, &usage) {
            // A prediction lacks at most the blocks of the previous answer, unless ids or events are wrong.
            let expected = predicted.saturating_add(self.block_tokens).saturating_mul(2);
            let is_surprise = self.comparable && cached_tokens.is_some_and(|cached| cached > expected);
            check.finish(usage.whole_prompt(), is_surprise);
        }
        if let (Ending::Done { .. }, Some(cached)) = (ending, cached_tokens) {
            if self.comparable {
                record_prediction(metrics, predicted, cached.into(), self.prompt_tokens);
            }
            if let Some((feedback, worker)) = self.feedback.take().zip(self.worker) {
                feedback.send(view, load_sync, worker, predicted, cached);
            }
        }
        let speeds = reservation.finish(ending, self.worker);
        if let (Ending::Done { .. }, Some(account)) = (ending, &self.account) {
            account.add(CacheUse {
                prompt_tokens: self.prompt_tokens,
                reported: if self.uses_cache { cached } else { Some(0) },
                predicted,
                speeds,
            });
        }
        self.admitted = None;
    }
}

impl Drop for TrackedResponse {
    fn drop(&mut self) {
        self.record(BodyEnd::ClientGone);
    }
}

/// Compares the predicted with the actual number of cached prompt tokens.
fn record_prediction(metrics: &Metrics, predicted: u32, cached: u64, prompt_tokens: u32) {
    metrics.predicted_tokens.inc_by(u64::from(predicted));
    metrics.cached_tokens.inc_by(cached);
    metrics.audited_prompt_tokens.inc_by(u64::from(prompt_tokens));
    let error = (f64::from(predicted) - cached as f64).abs() / f64::from(prompt_tokens.max(1));
    let mean = metrics.prediction_error_ratio.get();
    // Not an atomic update: losing one barely changes a running mean.
    metrics
        .prediction_error_ratio
        .set(mean + (error - mean) * PREDICTION_ERROR_WEIGHT);
}

enum Content {
    Events(SseReader),
    Complete(Tail),
}

/// The last frames of a response, kept without copying.
#[derive(Default)]
struct Tail {
    frames: std::collections::VecDeque<Bytes>,
    bytes: usize,
}

impl Tail {
    fn push(&mut self, frame: &Bytes) {
        self.bytes += frame.len();
        self.frames.push_back(frame.clone());
        while let Some(first) = self.frames.front()
            && self.bytes - first.len() >= TAIL_BYTES
        {
            self.bytes -= first.len();
            self.frames.pop_front();
        }
    }

    fn usage(&self) -> Option<Usage> {
        match self.frames.len() {
            0 => None,
            1 => usage_in_tail(&self.frames[0]),
            _ => {
                let mut all = Vec::with_capacity(self.bytes);
                for frame in &self.frames {
                    all.extend_from_slice(frame);
                }
                usage_in_tail(&all)
            }
        }
    }
}
