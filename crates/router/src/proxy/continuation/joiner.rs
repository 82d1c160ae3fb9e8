//! Makes the stream of the next engine the rest of the client's stream.
//!
//! No event of that engine is relayed unchanged. Text passes only if the [`Transcript`] finds a match in the ids that
//! the engine has generated, so text of the prompt doesn't.

use std::sync::Arc;

use bytes::Bytes;
use cairn_tokens::{ModelTokens, Token};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::cut::Cut;
use super::options::Options;
use super::seam::{Seam, Stopped};
use super::transcript::Transcript;
use crate::metrics::interruption::Interruption;
use crate::output::event::{DONE, Event};
use crate::output::fault::Fault;
use crate::output::recorder::Field;
use crate::output::sse::WholeEvents;

pub(crate) const DONE_EVENT: &[u8] = b"data: [DONE]\n\n";
/// The members of an engine's chunk that the client gets unchanged.
const KEPT: [&str; 2] = ["system_fingerprint", "metrics"];

/// Whether a response goes on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flow {
    Open,
    /// The client has the last event. The engine hasn't seen the stop string, and would continue.
    Stopped,
}

/// The rewriter of the next engine's stream.
pub(crate) struct Joiner {
    options: Options,
    cut: Cut,
    prompt_tokens: usize,
    events: WholeEvents,
    transcript: Transcript,
    seam: Seam,
    /// Whether the engine has confirmed using the prompt that the router sent.
    is_confirmed: bool,
    has_output: bool,
    has_reasoning: bool,
}

impl Joiner {
    pub(crate) fn new(mut cut: Cut, options: Options, tokens: &Arc<ModelTokens>) -> Result<Self, Interruption> {
        Ok(Self {
            prompt_tokens: cut.ids.len() - cut.carried,
            events: WholeEvents::default(),
            transcript: Transcript::new(tokens, cut.field)?,
            seam: Seam::new(&std::mem::take(&mut cut.sent), &cut.owed, &options),
            is_confirmed: false,
            has_output: false,
            has_reasoning: false,
            options,
            cut,
        })
    }

    /// Reads a frame, and adds the client's events to `out`. After an error, the response must end with an error event.
    pub(crate) fn push(&mut self, mut data: Bytes, out: &mut Vec<u8>) -> Result<Flow, Interruption> {
        while let Some(event) = self.events.next(&mut data) {
            match Event::parse(&event).map(|event| event.data) {
                None => out.extend_from_slice(b":\n\n"),
                Some(DONE) if self.is_confirmed => out.extend_from_slice(DONE_EVENT),
                // The error's message may quote the request.
                Some(json) if Fault::find(json).is_some() => return Err(Interruption::FailedAgain),
                Some(json) => {
                    let chunk = serde_json::from_slice(json).map_err(|_| Interruption::FailedAgain)?;
                    if self.read(&chunk, out)? == Flow::Stopped {
                        return Ok(Flow::Stopped);
                    }
                }
            }
        }
        match self.events.is_too_long() {
            true => Err(Interruption::FailedAgain),
            false => Ok(Flow::Open),
        }
    }

    fn read(&mut self, chunk: &Value, out: &mut Vec<u8>) -> Result<Flow, Interruption> {
        let ids_in = |list| Option::<Vec<Token>>::deserialize(list).ok().flatten();
        let choice = &chunk["choices"][0];
        if !self.is_confirmed {
            let prompt = ids_in(&chunk["prompt_token_ids"]).or_else(|| ids_in(&choice["prompt_token_ids"]));
            if prompt != Some(std::mem::take(&mut self.cut.ids)) {
                return Err(Interruption::IdsIgnored);
            }
            self.is_confirmed = true;
        }
        for id in ids_in(&choice["token_ids"]).unwrap_or_default() {
            let text = self.transcript.push(id)?;
            if let Some(stopped) = self.seam.push(&text, self.output_tokens(), &self.options) {
                self.stop(stopped, out);
                return Ok(Flow::Stopped);
            }
        }
        let choices = match choice.is_null() {
            true => json!([]),
            false => match self.checked(choice, out)? {
                Some(choice) => json!([choice]),
                None => return Ok(Flow::Open),
            },
        };
        let kept = KEPT.into_iter().filter_map(|key| Some((key, chunk.get(key)?.clone())));
        let usage = chunk["usage"]
            .is_object()
            .then(|| ("usage", self.usage(chunk["usage"].clone())));
        write(out, &self.cut.envelope, choices, usage.into_iter().chain(kept));
        Ok(Flow::Open)
    }

    /// Converts a choice of the engine for the client; `None` if there is nothing new. First writes the text that the
    /// client is still owed.
    fn checked(&mut self, choice: &Value, out: &mut Vec<u8>) -> Result<Option<Value>, Interruption> {
        let content = match self.options.is_chat {
            true => &choice["delta"]["content"],
            false => &choice["text"],
        };
        let mut delta = Map::new();
        for (field, text) in [
            (Field::Reasoning, &choice["delta"]["reasoning"]),
            (Field::Content, content),
        ] {
            let Some(text) = text.as_str().filter(|text| !text.is_empty()) else {
                continue;
            };
            let left_out = self.transcript.send(field, text)?;
            // Some parsers remove the white space at the start of a seemingly new output.
            if !self.has_output && delta.is_empty() && self.cut.field == Some(field) {
                self.cut.owed.push_str(&left_out);
            }
            self.has_reasoning |= field == Field::Reasoning;
            self.seam.add_sent(text.len());
            delta.insert(key_of(field).into(), text.into());
        }
        if let Some(calls) = choice["delta"]["tool_calls"]
            .as_array()
            .filter(|calls| !calls.is_empty())
        {
            for call in calls {
                match call["function"]["name"].as_str().filter(|name| !name.is_empty()) {
                    Some(name) => self.transcript.find_in_calls(name)?,
                    None if self.transcript.has_call() => {}
                    None => return Err(Interruption::TextDiffers),
                }
            }
            delta.insert("tool_calls".into(), calls.clone().into());
        }
        let finish_reason = &choice["finish_reason"];
        let stop_reason = &choice["stop_reason"];
        if delta.is_empty() && finish_reason.is_null() {
            return Ok(None);
        }
        // A parser that didn't take up the first engine's state may swallow the text.
        if finish_reason == "stop" && stop_reason.is_null() && !self.transcript.is_sent() {
            return Err(Interruption::TextDiffers);
        }
        self.has_output = true;
        if !self.cut.owed.is_empty() {
            let owed = std::mem::take(&mut self.cut.owed);
            self.seam.add_sent(owed.len());
            self.write_text(owed, None, out);
        }
        let end = (!finish_reason.is_null()).then(|| (finish_reason.clone(), stop_reason.clone()));
        Ok(Some(self.choice(delta, end)))
    }

    /// Ends the response at a stop string.
    fn stop(&self, Stopped { text, stop }: Stopped, out: &mut Vec<u8>) {
        self.write_text(text, Some(("stop".into(), stop.into())), out);
        let tokens = (self.prompt_tokens, self.output_tokens());
        write_end(out, &self.cut.envelope, self.options.wants_usage.then_some(tokens));
    }

    /// Writes a chunk with text that follows the first engine's.
    fn write_text(&self, text: String, end: Option<(Value, Value)>, out: &mut Vec<u8>) {
        let key = key_of(self.cut.field.unwrap_or(Field::Content));
        let choice = self.choice(Map::from_iter([(key.into(), text.into())]), end);
        write(out, &self.cut.envelope, json!([choice]), []);
    }

    /// A choice in the format of the API. `end` has `finish_reason` and `stop_reason`.
    fn choice(&self, mut delta: Map<String, Value>, end: Option<(Value, Value)>) -> Value {
        let (finish_reason, stop_reason) = end.unwrap_or_default();
        let (key, value) = match self.options.is_chat {
            true => ("delta", delta.into()),
            false => ("text", delta.remove("content").unwrap_or_else(|| "".into())),
        };
        json!({"index": 0, key: value, "logprobs": null, "finish_reason": finish_reason, "stop_reason": stop_reason})
    }

    fn output_tokens(&self) -> usize {
        self.cut.carried + self.transcript.ids
    }

    /// The usage of the whole response. The engine has counted the carried ids as prompt.
    fn usage(&self, mut usage: Value) -> Value {
        let mut change = |path: &str, new: &dyn Fn(u64) -> u64| {
            let number = usage.pointer_mut(path)?;
            let changed = new(number.as_u64()?);
            *number = changed.into();
            Some(changed)
        };
        let prompt = self.prompt_tokens as u64;
        let carried = self.cut.carried as u64;
        change("/prompt_tokens", &|_| prompt);
        change("/completion_tokens", &|own| own.saturating_add(carried));
        let cached = change("/prompt_tokens_details/cached_tokens", &|own| own.min(prompt));
        change("/prompt_tokens_details/created_cache_tokens", &|own| {
            own.min(prompt - cached.unwrap_or(0))
        });
        // If the reasoning has ended in the prompt, vLLM counts all output as reasoning.
        let reasoning = |own| u64::saturating_add(own * u64::from(self.has_reasoning), self.cut.reasoning as u64);
        change("/completion_tokens_details/reasoning_tokens", &reasoning);
        usage
    }
}

/// Writes the last events of a response. `usage` has the lengths of prompt and output, if the client gets the usage.
pub(super) fn write_end(out: &mut Vec<u8>, envelope: &Map<String, Value>, usage: Option<(usize, usize)>) {
    if let Some((prompt, output)) = usage {
        let usage = json!({"prompt_tokens": prompt, "total_tokens": prompt + output, "completion_tokens": output});
        write(out, envelope, json!([]), [("usage", usage)]);
    }
    out.extend_from_slice(DONE_EVENT);
}

fn write<'a>(
    out: &mut Vec<u8>,
    envelope: &Map<String, Value>,
    choices: Value,
    more: impl IntoIterator<Item = (&'a str, Value)>,
) {
    let mut chunk = envelope.clone();
    chunk.insert("choices".into(), choices);
    chunk.extend(more.into_iter().map(|(key, value)| (key.to_owned(), value)));
    out.extend_from_slice(format!("data: {}\n\n", Value::Object(chunk)).as_bytes());
}

fn key_of(field: Field) -> &'static str {
    match field {
        Field::Content => "content",
        Field::Reasoning => "reasoning",
    }
}
