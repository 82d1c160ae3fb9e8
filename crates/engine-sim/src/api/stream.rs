//! Streamed responses: one server-sent event for the tokens of each step, then usage if requested, then `[DONE]`.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::Bytes;
use cairn_fleet::engine_model::{FinishReason, Output};
use serde_json::{Value, json};

use super::converted::{Api, Progress, messages};
use super::generate::{Generation, finish_reason, transfer_failed};
use super::request::Kind;
use crate::engine::{Faults, Hang};
use crate::http::StreamAborted;

/// The body of a streamed response. Dropping the body cancels the requests.
pub(crate) struct EventStream {
    generation: Generation,
    decoded: Vec<DecodePosition>,
    ready: VecDeque<Bytes>,
    /// Number of chunks before a simulated abort. `None`: no abort.
    abort_after: Option<usize>,
    done: bool,
    /// Number of events so far, at an API that names its events.
    named: u64,
}

/// Position of the incremental detokenizer in the tokens of one choice. Text that ends inside a character is held back.
#[derive(Default)]
struct DecodePosition {
    /// First token of the decoded window. The window starts before `sent`, because the text of a token depends on the
    /// preceding tokens.
    window: usize,
    /// Number of tokens whose text was sent.
    sent: usize,
    /// Number of tokens that had an event.
    reported: usize,
    /// Whether the first output arrived.
    started: bool,
}

impl EventStream {
    pub(crate) fn new(generation: Generation) -> Self {
        // A router's own tests have one token, and must not use up the fault.
        let abort = generation.params.max_tokens != Some(1) && Faults::consume(&generation.engine.faults.cut_streams);
        let mut decoded: Vec<DecodePosition> = Vec::new();
        decoded.resize_with(generation.choices.len(), DecodePosition::default);
        let abort_after = abort.then(|| generation.engine.faults.cut_after.load(Ordering::Relaxed));
        let mut stream = Self {
            generation,
            decoded,
            ready: VecDeque::new(),
            abort_after,
            done: false,
            named: 0,
        };
        if let Some(api) = stream.generation.params.api {
            stream.push_named(api, api.events(&stream.generation, Progress::Accepted));
        }
        stream
    }

    /// Returns the next chunk of the body.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, StreamAborted>>> {
        loop {
            if let Some(chunk) = self.ready.pop_front() {
                if let Some(left) = &mut self.abort_after {
                    if *left == 0 {
                        return Poll::Ready(Some(Err(StreamAborted)));
                    }
                    *left -= 1;
                }
                return Poll::Ready(Some(Ok(chunk)));
            }
            if self.done {
                return Poll::Ready(None);
            }
            if self.generation.engine.faults.hang() == Hang::All {
                // Nothing wakes this stream again. As with a hung process, the client must time out.
                return Poll::Pending;
            }
            match self.generation.outputs.poll_recv(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => return Poll::Ready(Some(Err(StreamAborted))),
                Poll::Ready(Some((choice, output))) => self.handle_output(choice as usize, output),
            }
        }
    }

    fn handle_output(&mut self, index: usize, output: Output) {
        let last = output.finish.is_some();
        let failed = output
            .finish
            .as_ref()
            .is_some_and(|finish| finish.reason == FinishReason::TransferFailed);
        if let Some(api) = self.generation.params.api {
            return self.handle_converted(api, (!failed).then_some(output));
        }
        if failed {
            self.push(&transfer_failed().to_json());
            self.push_done();
            return;
        }
        if !self.decoded[index].started {
            self.decoded[index].started = true;
            if self.generation.params.kind == Kind::Chat {
                self.push_role(index);
            }
        }
        let (choice, reported) = (&mut self.generation.choices[index], self.decoded[index].reported);
        choice.record_output(output);
        let least = if reported == 0 {
            1
        } else {
            self.generation.params.stream_interval
        };
        if choice.tokens.len() - reported >= least || last {
            self.push_text(index, last);
        }
        if !last {
            return;
        }
        self.generation.unfinished -= 1;
        if self.generation.unfinished == 0 {
            if self.generation.params.include_usage {
                let mut chunk = self.chunk(Vec::new());
                chunk["usage"] = self.generation.usage();
                self.push(&chunk);
            }
            self.generation.record();
            self.push_done();
        }
    }

    /// Handles an output of a request that has become a chat; `None` if its transfer has failed.
    fn handle_converted(&mut self, api: Api, output: Option<Output>) {
        let Some(output) = output else {
            self.done = true;
            return self.push_named(api, vec![messages::error(&transfer_failed())]);
        };
        self.done = output.finish.is_some();
        if !std::mem::replace(&mut self.decoded[0].started, true) {
            self.push_named(api, api.events(&self.generation, Progress::Opened));
        }

        self.generation.choices[0].record_output(output);
        let text = self.new_text(0, self.done);
        if !text.is_empty() {
            self.push_named(api, api.events(&self.generation, Progress::Text(&text)));
        }
        if self.done {
            let whole = self.generation.decode(&self.generation.choices[0].tokens);
            self.push_named(
                api,
                api.events(&self.generation, Progress::Ended(&whole.unwrap_or_default())),
            );
            self.generation.record();
        }
    }

    fn push_named(&mut self, api: Api, events: Vec<Value>) {
        for mut event in events {
            if api == Api::Responses {
                event["sequence_number"] = self.named.into();
            }
            self.named += 1;
            let name = event["type"].as_str().unwrap_or_default();
            self.ready.push_back(format!("event: {name}\ndata: {event}\n\n").into());
        }
    }

    /// Sends the first chunk of a chat choice, which has the role.
    fn push_role(&mut self, index: usize) {
        let delta = json!({"role": "assistant", "content": ""});
        let choice = json!({"index": index, "delta": delta, "logprobs": null, "finish_reason": null});
        let mut chunk = self.chunk(vec![choice]);
        if self.generation.params.return_token_ids {
            chunk["prompt_token_ids"] = json!(&*self.generation.prompts[0]);
        }
        if self.generation.params.continuous_usage && !self.generation.engine.config.events.event_format.is_sglang() {
            chunk["usage"] = self.usage_of(index);
        }
        self.push(&chunk);
    }

    /// The usage of one choice so far.
    fn usage_of(&self, index: usize) -> Value {
        let choice = &self.generation.choices[index];
        let (prompt, output) = (self.generation.prompts[choice.prompt].len(), choice.tokens.len());
        json!({"prompt_tokens": prompt, "total_tokens": prompt + output, "completion_tokens": output})
    }

    fn push_text(&mut self, index: usize, last: bool) {
        let mut text = self.new_text(index, last);
        let params = &self.generation.params;
        let choice = &self.generation.choices[index];
        let reported = std::mem::replace(&mut self.decoded[index].reported, choice.tokens.len());
        let first = reported == 0;
        if params.echo && first {
            let prompt = self
                .generation
                .engine
                .tokens
                .decode(&self.generation.prompts[choice.prompt], true);
            text.insert_str(0, &prompt.unwrap_or_default());
        }
        let reason = finish_reason(choice.finish.as_ref());
        let mut value = match params.kind {
            Kind::Chat => json!({
                "index": index, "delta": {"content": text}, "logprobs": null, "finish_reason": reason,
            }),
            Kind::Text => json!({"index": index, "text": text, "logprobs": null, "finish_reason": reason}),
        };
        if last {
            value["stop_reason"] = Value::Null;
        }
        if params.return_token_ids {
            value["token_ids"] = json!(choice.tokens[reported..]);
            if params.kind == Kind::Text && first {
                value["prompt_token_ids"] = json!(&*self.generation.prompts[choice.prompt]);
            }
        }
        let transfer = if last { self.generation.transfer_params() } else { None };
        let usage = params.continuous_usage.then(|| self.usage_of(index));
        let mut chunk = self.chunk(vec![value]);
        if let Some(transfer) = transfer {
            chunk["kv_transfer_params"] = transfer;
        }
        if let Some(usage) = usage {
            chunk["usage"] = usage;
        }
        self.push(&chunk);
    }

    /// The text that the newest tokens of a choice add.
    fn new_text(&mut self, index: usize, last: bool) -> String {
        let tokens = &self.generation.choices[index].tokens;
        let position = &mut self.decoded[index];
        let decode = |from: usize, to: usize| self.generation.engine.tokens.decode(&tokens[from..to], true);
        let before = decode(position.window, position.sent).unwrap_or_default();
        let now = decode(position.window, tokens.len()).unwrap_or_default();
        if !last && now.ends_with('\u{fffd}') {
            return String::new();
        }
        position.window = position.sent;
        position.sent = tokens.len();
        now.strip_prefix(before.as_str()).unwrap_or(&now).to_owned()
    }

    fn chunk(&self, choices: Vec<Value>) -> Value {
        let object = match self.generation.params.kind {
            Kind::Chat => "chat.completion.chunk",
            Kind::Text => "text_completion",
        };
        json!({
            "id": self.generation.id,
            "object": object,
            "created": self.generation.created,
            "model": self.generation.params.model,
            "choices": choices,
        })
    }

    fn push(&mut self, value: &Value) {
        let mut line = Vec::with_capacity(256);
        line.extend_from_slice(b"data: ");
        if serde_json::to_writer(&mut line, value).is_err() {
            return;
        }
        line.extend_from_slice(b"\n\n");
        self.ready.push_back(Bytes::from(line));
    }

    fn push_done(&mut self) {
        self.ready.push_back(Bytes::from_static(b"data: [DONE]\n\n"));
        self.done = true;
    }
}
