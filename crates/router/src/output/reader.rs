//! Reads a whole response and reports the observations, which `cairn-routing` then classifies.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use cairn_routing::{AttemptResult, ExchangeEnd, Failure, Micros, Observed, Shown};
use http::{HeaderMap, StatusCode, header};

use super::choices::Choices;
use super::doubt::Doubt;
use super::ending::Ending;
use super::error_event::error_event;
use super::fault::{Fault, cause_in};
use super::pooling::PoolingReader;
use super::recorder::Recorder;
use super::response_id::{IdSearch, ResponseId};
use super::skim::Skim;
use super::sse::{Pieces, SseReader, Stage};
use super::usage::{Usage, usage_in_tail};
use crate::api::{Endpoint, StreamFormat};
use crate::body::ScannedBody;
use crate::error::ApiError;

/// Number of bytes at the end of a complete response that are searched for the usage. Engines write the usage after the
/// choices.
const TAIL_BYTES: usize = 64 * 1024;
/// The tail grows by `TAIL_BYTES` per choice, up to this number of choices. The choices' lengths are read if the tail
/// holds the whole response.
const TAIL_CHOICES_MAX: u32 = 32;

/// The response that a request expects from an engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    pub endpoint: Endpoint,
    /// Whether the request asks for a stream of events.
    pub is_streamed: bool,
    /// Number of choices without which a stream is incomplete. Some servers ignore `n`, and send one for each prompt.
    pub choices_min: u32,
    /// Number of choices, for all prompts together.
    pub choices: u32,
    /// Whether the request asks for at least one token.
    pub has_output: bool,
    /// Whether to remove the usage event, which the client didn't request.
    pub strip_usage: bool,
    /// Whether the server may report usage in each event even if nobody requests that.
    pub may_force_usage: bool,
    /// Whether an aborted response counts as an error of the engine. Only trainers want such a response.
    pub needs_whole: bool,
    /// The finish reasons, stop reasons or statuses that may hide an abort. See [`ResponseReader::is_in_doubt`].
    pub doubtful_reasons: &'static [&'static str],
}

/// The reader of one response.
pub(crate) struct ResponseReader {
    expected: Expected,
    status: StatusCode,
    retry_after: Option<Micros>,
    content: Content,
    /// Takes the place of `content` if the body begins like a stream; `None` unless that is still open.
    possible_events: Option<Box<SseReader>>,
    /// Reads the events first, if the router has asked for token ids.
    pub recorder: Option<Box<Recorder>>,
    /// `None` if every end is what it seems.
    doubt: Option<Box<Doubt>>,
    end: Option<ExchangeEnd>,
    id: IdSearch,
}

enum Content {
    Events(SseReader),
    Whole(Tail),
}

/// The last frames of a response, kept without copying, and the values parsed at the end.
#[derive(Default)]
struct Tail {
    frames: VecDeque<Bytes>,
    bytes: usize,
    /// Number of all frames.
    count: u64,
    usage: Option<Usage>,
    fault: Option<Fault>,
    /// Whether the client must get `fault` as an error. SDKs raise nothing for a body with status 200.
    is_unfinished: bool,
    /// Has read the frames that are no longer kept.
    skim: Option<Box<Skim>>,
    /// Reads all frames, if the API has no finish reasons.
    ending: Option<Box<Ending>>,
    /// Reads all frames in place of `skim`, if the request may be a pooling request.
    pooling: Option<Box<PoolingReader>>,
    /// Only several choices are measured.
    choices: Choices,
}

impl Expected {
    /// For a response whose content doesn't matter.
    pub(crate) const ANYTHING: Self = Self {
        endpoint: Endpoint::Other,
        is_streamed: false,
        choices_min: 1,
        choices: 1,
        has_output: false,
        strip_usage: false,
        may_force_usage: true,
        needs_whole: false,
        doubtful_reasons: &[],
    };

    fn events(self) -> SseReader {
        let mut events = SseReader::new(self.endpoint.api().stream, self.strip_usage);
        events.choices = Choices::new(self.choices);
        events.needs_whole = self.needs_whole;
        events.may_force_usage = self.may_force_usage;
        events.end.choices_min = self.choices_min;
        events.end.choices = self.choices;
        events.end.needs_token = self.needs_whole && self.has_output;
        events
    }

    fn tail(self) -> Tail {
        Tail {
            ending: Ending::of_body(self.endpoint.api().stream).map(Box::new),
            ..Tail::default()
        }
    }
}

impl ResponseReader {
    /// Begins with the head.
    pub(crate) fn new(expected: Expected, status: StatusCode, headers: &HeaderMap) -> Self {
        let text = |name| headers.get(name)?.to_str().ok().map(str::trim);
        const EVENT_STREAM: &str = "text/event-stream";
        let kind = text(header::CONTENT_TYPE).and_then(|kind| kind.get(..EVENT_STREAM.len()));
        let has_events = status.is_success() && kind.is_some_and(|kind| kind.eq_ignore_ascii_case(EVENT_STREAM));
        let pause = (!status.is_success()).then(|| text(header::RETRY_AFTER)?.parse::<u64>().ok());
        let may_pool = status.is_success() && !expected.endpoint.api().generates;
        let may_doubt = status.is_success() && expected.needs_whole && !expected.doubtful_reasons.is_empty();
        Self {
            expected,
            status,
            retry_after: pause.flatten().map(|seconds| Micros(seconds.saturating_mul(1_000_000))),
            content: match has_events {
                true => Content::Events(expected.events()),
                false => Content::Whole(Tail {
                    pooling: may_pool.then(|| Box::new(PoolingReader::new(headers))),
                    ..expected.tail()
                }),
            },
            possible_events: None,
            recorder: None,
            doubt: may_doubt.then(|| Box::new(Doubt::new(expected.endpoint.api().stream, expected.doubtful_reasons))),
            end: None,
            id: IdSearch::default(),
        }
    }

    /// Lets the first bytes decide whether the body is a stream, if its content type contradicts the request. The P/D
    /// proxies of vLLM and LMCache give all responses one type. Call before the first frame.
    pub(crate) fn doubt_content_type(&mut self, headers: &HeaderMap) {
        let is_readable = self.status.is_success() && !headers.contains_key(header::CONTENT_ENCODING);
        let is_doubtful = match self.expected.is_streamed {
            true => !self.has_events() && !headers.contains_key(header::CONTENT_LENGTH),
            false => self.has_events(),
        };
        if is_doubtful && is_readable && self.expected.endpoint.api().generates {
            self.content = Content::Whole(self.expected.tail());
            self.possible_events = Some(Box::new(self.expected.events()));
        }
    }

    /// Takes a stream of chunks for whole without `[DONE]`, once each choice has its finish reason. Engines always send
    /// that event, but other routers may not.
    pub(crate) fn allow_missing_done(&mut self) {
        let events = match &mut self.content {
            Content::Events(events) => Some(events),
            Content::Whole(_) => self.possible_events.as_deref_mut(),
        };
        if let Some(events) = events {
            events.end.may_lack_done = true;
        }
    }

    /// Takes from the request what the response to a rerank may lack.
    pub(crate) fn note_request(&mut self, body: &ScannedBody) {
        if let Content::Whole(tail) = &mut self.content
            && let Some(pooling) = &mut tail.pooling
        {
            pooling.note_request(body);
        }
    }

    /// Reads a frame. Returns the bytes for the client, which may be empty.
    pub(crate) fn push(&mut self, data: Bytes) -> Bytes {
        self.id.push(&data);
        // A stream begins with a comment, or with the field `data`, `event`, `id` or `retry`.
        if self.possible_events.is_some()
            && let Some(first) = data.trim_ascii_start().first()
            && let Some(events) = self.possible_events.take()
            && b":deir".contains(first)
        {
            self.content = Content::Events(*events);
        }

        match &mut self.content {
            Content::Events(events) => {
                let relayed = match &mut self.recorder {
                    None => events.push(data),
                    Some(recorder) => recorder.push(data, events),
                };
                if let Some(doubt) = &mut self.doubt
                    && events.end.may_have_reason(self.expected.endpoint.api().stream)
                {
                    doubt.note_events(&relayed);
                }
                relayed
            }
            Content::Whole(tail) => {
                tail.push(
                    &data,
                    TAIL_BYTES * self.expected.choices.clamp(1, TAIL_CHOICES_MAX) as usize,
                );
                if let Some(doubt) = &mut self.doubt {
                    doubt.note_frame(&data, tail.ending.as_deref());
                }
                data
            }
        }
    }

    /// Whether the response can come to be in doubt.
    pub(crate) fn may_doubt(&self) -> bool {
        self.doubt.is_some()
    }

    /// Whether the last bytes for the client have an end that may hide an abort. They must then pass
    /// [`ResponseReader::settle`] first.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| doubt.is_open) && self.fault().is_none()
    }

    /// Ends a doubt. Returns what the client gets in place of the `held` bytes. An aborted response that isn't a stream
    /// becomes [unfinished](ResponseReader::is_unfinished).
    pub(crate) fn settle(&mut self, held: Bytes, is_aborted: bool) -> Bytes {
        let Some(doubt) = &mut self.doubt else { return held };
        doubt.is_open = false;
        if !is_aborted {
            return held;
        }
        match &mut self.content {
            Content::Events(events) => events.abort(held.slice(..doubt.start_in(&held).unwrap_or(0))),
            Content::Whole(tail) => {
                tail.fault = Some(Fault::unfinished());
                tail.is_unfinished = true;
                held
            }
        }
    }

    /// The body has ended. Returns the last bytes for the client: a stream that is incomplete gets an error event. Only the first
    /// call counts.
    pub(crate) fn end(&mut self, mut end: ExchangeEnd) -> Bytes {
        if self.end.is_some() {
            return Bytes::new();
        }
        let mut last = Pieces::default();
        match &mut self.content {
            Content::Whole(tail) => {
                let expected = self.expected;
                // A request for the prompt's log probabilities has no output, and can be aborted too.
                let is_generated = self.status.is_success() && (expected.has_output || expected.needs_whole);
                let hidden_abort = tail.fault.take();
                tail.read(is_generated, expected.choices);
                tail.fault = hidden_abort.or(tail.fault.take());
                if is_generated && end == ExchangeEnd::Complete && tail.fault.is_none() {
                    tail.fault = tail.fault_of_ending(expected.needs_whole && expected.has_output);
                }
                tail.is_unfinished = expected.needs_whole && tail.fault.is_some();
                if tail.is_unfinished && tail.fault.as_ref().is_some_and(|fault| fault.body.is_none()) {
                    tail.fault = Some(Fault::unfinished());
                }
            }
            Content::Events(events) => {
                if let Some(recorder) = &mut self.recorder {
                    last.add(recorder.end(events));
                }
                let before = (events.next_number, events.in_long_event);
                let rest = (end == ExchangeEnd::Complete).then(|| events.finish());
                let has_error = events.fault.as_ref().is_some_and(|fault| fault.body.is_some());
                if events.is_done() || has_error {
                    last.add(rest.unwrap_or_default());
                    end = ExchangeEnd::Complete;
                } else if end != ExchangeEnd::ClientGone {
                    last.add(Bytes::from_static(if before.1 { b"\n\n" } else { b"" }));
                    last.add(cut_event(self.expected.endpoint.api().stream, before.0));
                    end = if end == ExchangeEnd::Complete {
                        ExchangeEnd::Cut
                    } else {
                        end
                    };
                }
            }
        }
        self.end = Some(end);
        last.into()
    }

    /// The observations so far.
    pub(crate) fn observed(&self) -> Observed {
        let count = |tokens: u64| u32::try_from(tokens).unwrap_or(u32::MAX);
        let usage = self.usage();
        let fault = self.fault();
        let mut output_tokens = usage.and_then(|usage| usage.completion_tokens).map(count);
        if counts_each_choice(self.expected.endpoint) {
            let mean = self.choices().mean_tokens().or(output_tokens.map(f64::from));
            output_tokens = mean.map(|mean| (mean * f64::from(self.expected.choices)).round() as u32);
        }
        let (has_output, message, end) = match &self.content {
            Content::Events(events) => (
                events.stage == Stage::Output,
                None,
                self.end.or(events.is_done().then_some(ExchangeEnd::Complete)),
            ),
            Content::Whole(tail) => (
                tail.bytes > 0 && output_tokens.is_none(),
                if !self.status.is_success() {
                    tail.frames.front()
                } else {
                    None
                },
                self.end,
            ),
        };
        let message = message.or(fault.and_then(|fault| fault.body.as_ref()));
        Observed {
            status: Some(self.status.as_u16()),
            retry_after: self.retry_after,
            error: fault.filter(|fault| **fault != Fault::ABORT).map(|fault| fault.status),
            is_aborted: fault == Some(&Fault::ABORT),
            cause: message.and_then(|message| cause_in(message)),
            expects_output: self.expected.has_output,
            has_output,
            output_tokens,
            cached_tokens: usage.as_ref().and_then(Usage::cached).map(count),
            end,
        }
    }

    /// How the response has ended, as a metric's label, and whether that is a failure. An error status counts with the head.
    pub(crate) fn end_reason(&self) -> (&'static str, bool) {
        let observed = self.observed();
        match (observed.ending().and_then(AttemptResult::failure), observed.end) {
            _ if observed.error.is_some() => ("failed", true),
            _ if observed.is_aborted => ("aborted", false),
            (Some(Failure::Empty), _) => ("empty", true),
            (_, Some(ExchangeEnd::Cut | ExchangeEnd::GivenUp | ExchangeEnd::Unreachable)) => ("upstream_cut", true),
            (_, Some(ExchangeEnd::ClientGone) | None) => ("client_gone", false),
            (_, Some(ExchangeEnd::Complete)) => ("done", false),
        }
    }

    /// The response's id, for the first call after it has arrived.
    pub(crate) fn take_id(&mut self) -> Option<ResponseId> {
        self.id.found.take()
    }

    pub(crate) fn expected(&self) -> Expected {
        self.expected
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    /// Whether the response is a stream of events. The client may then get other bytes than the engine sent.
    pub(crate) fn has_events(&self) -> bool {
        matches!(self.content, Content::Events(_))
    }

    /// Whether the response is a stream of events, or may still turn out to be one.
    pub(crate) fn may_have_events(&self) -> bool {
        self.has_events() || self.possible_events.is_some()
    }

    /// How far the output of a stream has come.
    pub(crate) fn stage(&self) -> Stage {
        match &self.content {
            Content::Events(events) => events.stage,
            Content::Whole(_) => Stage::Waiting,
        }
    }

    /// When the first token of a stream came, if the stream shows that.
    pub(crate) fn first_token(&self) -> Option<Instant> {
        match &self.content {
            Content::Events(events) => events.first_token,
            Content::Whole(_) => None,
        }
    }

    /// The output that the engine has sent so far.
    pub(crate) fn shown(&self) -> Shown {
        let parts = match &self.content {
            Content::Events(events) => events.events,
            Content::Whole(tail) => tail.count * u64::from(self.status.is_success()),
        };
        Shown {
            parts,
            ..self.choices().shown
        }
    }

    fn choices(&self) -> &Choices {
        match &self.content {
            Content::Events(events) => &events.choices,
            Content::Whole(tail) => &tail.choices,
        }
    }

    /// Whether the body has shown a model's output so far.
    pub(crate) fn has_choices_or_usage(&self) -> bool {
        let has_choices = |frame: &Bytes| memchr::memmem::find(frame, b"\"choices\"").is_some();
        self.usage().is_some()
            || match &self.content {
                Content::Events(events) => events.stage == Stage::Output,
                Content::Whole(tail) => tail.frames.iter().any(has_choices),
            }
    }

    pub(crate) fn usage(&self) -> Option<Usage> {
        match &self.content {
            Content::Events(events) => events.usage,
            Content::Whole(tail) => tail.pooled().or(tail.usage),
        }
    }

    /// The length of the prompt that the engine reports, cached or not.
    pub(crate) fn input_tokens(&self) -> Option<u64> {
        let tokens = self.usage().map(|usage| usage.whole_prompt());
        tokens.filter(|tokens| *tokens > 0)
    }

    /// The input tokens of a pooling request, such as an embedding or a rerank; `None` for other requests, and without
    /// a usage. Routers don't tokenize such inputs.
    pub(crate) fn pooled_tokens(&self) -> Option<u32> {
        match &self.content {
            Content::Whole(tail) => u32::try_from(tail.pooled()?.prompt_tokens).ok(),
            Content::Events(_) => None,
        }
    }

    /// Whether a response that isn't a stream has ended early or failed, although it looks whole. The client must not get all of it.
    pub(crate) fn is_unfinished(&self) -> bool {
        matches!(&self.content, Content::Whole(tail) if tail.is_unfinished)
    }

    /// The error or the abort inside a response with status 200.
    pub(crate) fn fault(&self) -> Option<&Fault> {
        match &self.content {
            Content::Events(events) => events.fault.as_ref(),
            Content::Whole(tail) => tail.fault.as_ref(),
        }
    }
}

/// The last event of a stream whose engine has stopped. `number` is as for [`error_event`].
pub(crate) fn cut_event(format: StreamFormat, number: u64) -> Bytes {
    let message = "the engine stopped before the end of the response; retry the request";
    let error = ApiError::bad_gateway("upstream_cut", message);
    error_event(format, number, error.status, error.json().as_bytes())
}

impl Tail {
    fn pooled(&self) -> Option<Usage> {
        self.pooling.as_ref()?.usage()
    }

    fn push(&mut self, frame: &Bytes, kept_bytes: usize) {
        self.bytes += frame.len();
        self.count += 1;
        self.frames.push_back(frame.clone());
        if let Some(pooling) = &mut self.pooling {
            pooling.push(frame);
        }
        if let Some(ending) = &mut self.ending {
            ending.push(frame);
        }
        while let Some(first) = self.frames.front()
            && self.bytes - first.len() >= kept_bytes
        {
            self.bytes -= first.len();
            if self.pooling.is_none() {
                self.skim.get_or_insert_default().push(first);
            }
            self.frames.pop_front();
        }
    }

    fn read(&mut self, is_generated: bool, choices: u32) {
        if let Some(pooling) = &mut self.pooling {
            pooling.finish();
        }
        let mut all = Pieces::default();
        self.frames.iter().for_each(|frame| all.add(frame.clone()));
        let all = Bytes::from(all);
        self.usage = usage_in_tail(&all);
        if is_generated && choices > 1 && self.skim.is_none() {
            self.choices = Choices::new(choices);
            self.choices.add_whole(&all);
        }
        self.fault = match &mut self.skim {
            None if !is_generated => None,
            None => Fault::find(&all),
            Some(skim) => {
                skim.push(&all);
                self.usage = self.usage.or(skim.usage);
                let has_finish_reasons = self.ending.is_none();
                if is_generated && has_finish_reasons {
                    skim.fault.take()
                } else {
                    None
                }
            }
        };
    }

    /// Call after [`Tail::read`]. `needs_token`: a response without a token counts as an abort.
    fn fault_of_ending(&self, needs_token: bool) -> Option<Fault> {
        let ending = self.ending.as_ref()?;
        let has_no_token = self.usage.is_some_and(|usage| usage.completion_tokens == Some(0));
        let lacks_token = needs_token && has_no_token && ending.is_blank();
        ending.fault().or(lacks_token.then_some(Fault::ABORT))
    }
}

/// Whether a response has a count of tokens for each choice, and never their sum.
fn counts_each_choice(endpoint: Endpoint) -> bool {
    match endpoint {
        Endpoint::Generate => true,
        Endpoint::Chat
        | Endpoint::Completions
        | Endpoint::Responses
        | Endpoint::Messages
        | Endpoint::Embeddings
        | Endpoint::Tokens
        | Endpoint::Other => false,
    }
}
