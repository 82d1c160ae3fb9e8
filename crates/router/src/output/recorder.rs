//! Records the ids and the text of a stream, so that another engine can continue the stream.
//!
//! The client gets the bytes that vLLM would have sent without `return_token_ids`. An error is held back until the
//! stream ends, because the client only gets the error if no engine continues.

use std::borrow::Cow;

use bytes::Bytes;
use cairn_tokens::Token;
use memchr::memmem;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::event::{DONE, Event};
use super::sse::{Pieces, SseReader, WholeEvents};
use crate::metrics::interruption::Interruption;

/// Most bytes that are held back from an error on. Further events are dropped.
const WITHHELD_BYTES_MAX: usize = 1 << 20;

/// The member of a chunk that text is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Field {
    /// `content` of a chat, or `text` of a completion.
    Content,
    Reasoning,
}

/// The ids that an engine has generated, and the text that the client has received.
#[derive(Debug, Default)]
pub(crate) struct Recording {
    /// `id`, `object`, `created` and `model` of the first chunk.
    pub envelope: serde_json::Map<String, serde_json::Value>,
    /// The prompt's token ids; empty until sent by the engine.
    pub prompt: Vec<Token>,
    pub output: Vec<Token>,
    /// The client's text, in runs of one field.
    pub text: Vec<(Field, String)>,
    pub has_tool_call: bool,
    /// Whether a chunk had a `finish_reason`.
    pub is_finished: bool,
    /// Whether the usage event has come.
    pub has_usage: bool,
}

/// The recorder of one stream.
pub(crate) struct Recorder {
    events: WholeEvents,
    /// The recording, or the reason why recording has stopped.
    recording: Result<Recording, Interruption>,
    /// Memory of the recorded text, in bytes.
    text_bytes: usize,
    withheld: Pieces,
    /// An event may have had ids that can't be removed. Nothing passes after such an event, so the stream ends with an
    /// error.
    is_broken: bool,
}

#[derive(Deserialize)]
struct Chunk<'a> {
    #[serde(borrow)]
    id: Option<&'a RawValue>,
    #[serde(borrow)]
    object: Option<&'a RawValue>,
    #[serde(borrow)]
    created: Option<&'a RawValue>,
    #[serde(borrow)]
    model: Option<&'a RawValue>,
    #[serde(borrow)]
    choices: Option<Vec<Choice<'a>>>,
    /// Here in a chat.
    #[serde(borrow)]
    prompt_token_ids: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct Choice<'a> {
    #[serde(borrow)]
    delta: Option<Delta<'a>>,
    #[serde(borrow)]
    text: Option<Text<'a>>,
    #[serde(borrow)]
    finish_reason: Option<&'a RawValue>,
    /// Here in a text completion.
    #[serde(borrow)]
    prompt_token_ids: Option<&'a RawValue>,
    #[serde(borrow)]
    token_ids: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct Delta<'a> {
    #[serde(borrow)]
    content: Option<Text<'a>>,
    #[serde(borrow)]
    reasoning: Option<Text<'a>>,
    #[serde(borrow)]
    tool_calls: Option<Vec<&'a RawValue>>,
}

/// Serde borrows a `Cow` only as a direct field.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl Default for Recorder {
    fn default() -> Self {
        Self {
            events: WholeEvents::default(),
            recording: Ok(Recording::default()),
            text_bytes: 0,
            withheld: Pieces::default(),
            is_broken: false,
        }
    }
}

impl Recorder {
    /// Passes a frame on to `reader`, without the token ids. Returns the bytes for the client.
    pub(crate) fn push(&mut self, mut data: Bytes, reader: &mut SseReader) -> Bytes {
        let mut out = Pieces::default();
        while !self.is_broken
            && let Some(event) = self.events.next(&mut data)
        {
            let json = Event::parse(&event).map_or(&[][..], |event| event.data);
            // vLLM writes one line. Ids in further lines wouldn't be removed.
            let is_one_line = event.trim_ascii().len() <= b"data: ".len() + json.len();
            let chunk = if is_one_line {
                serde_json::from_slice::<Chunk<'_>>(json).ok()
            } else {
                None
            };
            let (shown, ids): (_, &[u8]) = match &chunk {
                Some(chunk) if chunk.has_only_ids(json) => (None, b""),
                // Ids in a member that isn't read would stay. In a text, the quote would be escaped.
                Some(chunk) => (Some(chunk.without_ids(&event)), b"token_ids\":["),
                None => (Some(event.clone()), b"token_ids"),
            };
            if shown.as_ref().is_some_and(|shown| memmem::find(shown, ids).is_some()) {
                self.is_broken = true;
                break;
            }
            let relayed = shown.map(|shown| reader.push(shown)).unwrap_or_default();
            if reader.fault.is_none() {
                out.add(relayed);
                if let Some(chunk) = &chunk {
                    self.record(chunk);
                }
            } else if self.withheld.len() < WITHHELD_BYTES_MAX {
                self.withheld.add(relayed);
            }
        }
        if self.events.is_too_long() {
            (self.is_broken, self.events) = (true, WholeEvents::default());
        }
        out.into()
    }

    /// The body has ended. Returns the bytes that were held back.
    pub(crate) fn end(&mut self, reader: &mut SseReader) -> Bytes {
        // The last event needs no blank line.
        let rest = self.events.rest();
        if !self.is_broken && rest.trim_ascii().strip_prefix(b"data:").map(<[u8]>::trim_ascii) == Some(DONE) {
            self.withheld.add(reader.push(rest));
        }
        std::mem::take(&mut self.withheld).into()
    }

    /// The memory of the recording in bytes.
    pub(crate) fn byte_len(&self) -> usize {
        self.recording.as_ref().map_or(0, |recording| {
            let ids = recording.prompt.capacity() + recording.output.capacity();
            ids * size_of::<Token>() + self.text_bytes
        })
    }

    /// Takes the recording. `then` is why there is none from now on.
    pub(crate) fn take(&mut self, then: Interruption) -> Result<Recording, Interruption> {
        let recording = std::mem::replace(&mut self.recording, Err(then))?;
        match recording.prompt.is_empty() {
            true => Err(Interruption::NoIds),
            false => Ok(recording),
        }
    }

    fn record(&mut self, chunk: &Chunk<'_>) {
        let Ok(recording) = &mut self.recording else { return };
        match recording.add(chunk) {
            Ok(bytes) => self.text_bytes += bytes,
            Err(_) => self.recording = Err(Interruption::NoIds),
        }
    }
}

impl Recording {
    /// Returns by how many bytes the text has grown.
    fn add(&mut self, chunk: &Chunk<'_>) -> serde_json::Result<usize> {
        let Some(choice) = chunk.choices.iter().flatten().next() else {
            self.has_usage |= self.is_finished;
            return Ok(0);
        };
        if let Some(prompt) = chunk.prompt_token_ids.or(choice.prompt_token_ids) {
            self.prompt = serde_json::from_str(prompt.get())?;
            self.prompt.shrink_to_fit();
            let members = [chunk.id, chunk.object, chunk.created, chunk.model];
            for (key, value) in ["id", "object", "created", "model"].into_iter().zip(members) {
                if let Some(value) = value {
                    self.envelope.insert(key.into(), serde_json::from_str(value.get())?);
                }
            }
        }
        if let Some(ids) = choice.token_ids {
            self.output.extend(serde_json::from_str::<Vec<Token>>(ids.get())?);
        }
        let delta = choice.delta.as_ref();
        self.is_finished |= choice.finish_reason.is_some();
        self.has_tool_call |= delta.is_some_and(|delta| delta.tool_calls.iter().flatten().next().is_some());
        let reasoning = delta.and_then(|delta| delta.reasoning.as_ref());
        let content = delta.map_or(choice.text.as_ref(), |delta| delta.content.as_ref());
        let mut bytes = 0;
        for (field, text) in [(Field::Reasoning, reasoning), (Field::Content, content)] {
            let Some(Text(text)) = text.filter(|text| !text.0.is_empty()) else {
                continue;
            };
            bytes += text.len();
            match self.text.last_mut() {
                Some((last, run)) if *last == field => run.push_str(text),
                Some(_) | None => {
                    bytes += size_of::<(Field, String)>();
                    self.text.push((field, text.to_string()));
                }
            }
        }
        Ok(bytes)
    }
}

impl Chunk<'_> {
    /// Whether the engine has sent the chunk only for the ids, while a parser holds the text back.
    fn has_only_ids(&self, json: &[u8]) -> bool {
        let is_empty = |delta: &Delta<'_>| delta.content.is_none() && delta.reasoning.is_none();
        matches!(self.choices.as_deref(), Some([choice])
            if choice.token_ids.is_some() && choice.finish_reason.is_none() && choice.delta.as_ref().is_some_and(is_empty))
            && memmem::find(json, b"\"delta\":{}").is_some()
    }

    /// The event that the chunk was read from, with `null` for all ids.
    fn without_ids(&self, event: &Bytes) -> Bytes {
        let choices = self.choices.iter().flatten();
        let of_choices = choices.flat_map(|choice| [choice.prompt_token_ids, choice.token_ids]);
        let mut lists: Vec<&str> = of_choices
            .chain([self.prompt_token_ids])
            .flatten()
            .map(RawValue::get)
            .collect();
        if lists.is_empty() {
            return event.clone();
        }
        lists.sort_unstable_by_key(|list| list.as_ptr());
        let removed: usize = lists.iter().map(|list| list.len()).sum();
        let mut out = Vec::with_capacity(event.len() - removed + 4 * lists.len());
        let mut done = 0;
        for list in lists {
            let start = list.as_ptr().addr() - event.as_ptr().addr();
            out.extend_from_slice(&event[done..start]);
            out.extend_from_slice(b"null");
            done = start + list.len();
        }
        out.extend_from_slice(&event[done..]);
        out.into()
    }
}
