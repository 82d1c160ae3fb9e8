//! A chat as engines give it to their templates, whichever API it came from.

use std::sync::Arc;

use cairn_misses::Outline;
use cairn_tokens::{ChatError, ChatRequest, Items};
use serde_json::{Map, Value};

use super::fields::CHAT_OPTIONS;
use super::part::{Hashes, Part, PartKind, Parts, Size};
use super::source::Source;

/// The members of a chat completion that determine its prompt.
#[derive(Clone, Debug, Default)]
pub(crate) struct FullChat {
    pub messages: Parts,
    /// `None` without a list of tools.
    pub tools: Option<Parts>,
    /// All other members.
    pub options: Map<String, Value>,
    /// Whether the client sent a system message after other messages, at an API whose engines may move it to the top.
    pub had_inline_system: bool,
    /// Length of the texts that the router hasn't seen before, in bytes.
    pub new_bytes: usize,
    /// Counts this chat against a limit of memory, until the chat is dropped.
    pub memory: Option<std::sync::Arc<dyn std::any::Any + Send + Sync>>,
}

impl FullChat {
    /// The chat of a chat completion. `None` unless the messages are objects.
    pub(crate) fn read(source: &Source<'_>) -> Option<Self> {
        let unchanged = |item| Some(vec![item]);
        let messages = source.conversation("messages")?;
        let messages = source.message_step("chat", ()).convert_all(messages, unchanged)?;
        let tools = match source.body.items("tools") {
            Some(tools) => Some(source.tool_step("chat", ()).convert_all(tools, unchanged)?),
            None => None,
        };

        // Another value of `tools` stays among the options, where rendering rejects it.
        let options = CHAT_OPTIONS
            .into_iter()
            .filter(|key| *key != "tools" || tools.is_none());
        Some(Self {
            options: source.body.object(&Vec::from_iter(options)),
            messages,
            tools,
            ..Self::default()
        })
    }

    /// A chat of the router itself, which shares no parts.
    pub(crate) fn of(body: Value) -> Self {
        let mut options = match body {
            Value::Object(members) => members,
            _ => Map::new(),
        };
        let mut take = |key: &str, kind| match options.shift_remove(key)? {
            Value::Array(list) => Some(Parts(list.into_iter().map(|json| Part::new(json, kind)).collect())),
            _ => None,
        };
        let mut chat = Self {
            messages: take("messages", PartKind::Message).unwrap_or_default(),
            tools: take("tools", PartKind::Tool),
            options,
            ..Self::default()
        };
        chat.new_bytes = chat.size().text_bytes;
        chat
    }

    /// The request for the tokenizer, by vLLM's rules.
    pub(crate) fn request(&self) -> Result<ChatRequest<'_>, ChatError> {
        let tools = self.tools.as_ref().map(|tools| tools as &dyn Items);
        ChatRequest::from_parts(&self.messages, tools, &self.options)
    }

    /// A copy as the body of a chat completion.
    pub(crate) fn to_body(&self) -> Map<String, Value> {
        let list = |key: &str, parts: &Parts| (key.to_owned(), parts.json().cloned().collect());
        let mut body = Map::from_iter([list("messages", &self.messages)]);
        body.extend(self.tools.as_ref().map(|tools| list("tools", tools)));
        body.extend(self.options.clone());
        body
    }

    /// An option; null if it is missing.
    pub(crate) fn option(&self, key: &str) -> &Value {
        self.options.get(key).unwrap_or(&Value::Null)
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.options.insert(key.to_owned(), value.into());
    }

    /// The size of all members.
    pub(crate) fn size(&self) -> Size {
        let mut size = Size::default();
        for part in self.messages.0.iter().chain(self.tool_parts()) {
            size.text_bytes += part.size.text_bytes;
            size.values += part.size.values;
        }
        self.options.values().for_each(|option| size.add(option));
        size
    }

    /// The hashes from which a router tells which part of a prompt has changed between turns.
    pub(crate) fn outline(&self) -> Outline {
        let messages = self.messages.0.iter().filter_map(|part| match part.hashes {
            Hashes::Message(hashes) => Some((&part.json, hashes)),
            Hashes::Tool(_) => None,
        });
        let tools = self.tool_parts().iter().filter_map(|part| match part.hashes {
            Hashes::Tool(hashes) => Some(hashes),
            Hashes::Message(_) => None,
        });
        let outline = Outline::of_parts(messages, tools, &self.options);
        if self.had_inline_system && !self.messages.has_inline_system() {
            return outline.with_moved_messages();
        }
        outline
    }

    /// Whether two conversions of one body give the same prompt.
    pub(super) fn equals(&self, other: &Self) -> bool {
        let tools = self.tool_parts().iter().map(|part| &part.json);
        self.options == other.options
            && self.messages.json().eq(other.messages.json())
            && tools.eq(other.tool_parts().iter().map(|part| &part.json))
    }

    fn tool_parts(&self) -> &[Arc<Part>] {
        self.tools.as_ref().map_or(&[], |tools| &tools.0)
    }
}

/// What `read` makes of a body, as the body of a chat completion. Null if `read` gives `None`.
#[cfg(test)]
pub(super) fn converted(body: &Value, read: impl Fn(&Source<'_>) -> Option<FullChat>) -> Value {
    let body = super::scan::ScannedBody::new(body.to_string().into()).unwrap();
    let cache = super::source::PartCache::new(1 << 30);
    let read = || read(&Source::new(&body, &cache, cairn_tokens::Scope::default())).map(|chat| chat.to_body());
    let cold = read();
    assert_eq!(read(), cold);
    cold.map(Value::Object).unwrap_or_default()
}
