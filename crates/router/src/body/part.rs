//! A message or a tool as a chat completion has it, with all that the router derives from it. Requests share parts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_misses::{MessageHashes, ToolHashes};
use cairn_tokens::{Item, Items, Memo};
use serde_json::Value;

use super::content::has_item;
use super::json::inner_values_max;

/// Memory for each value besides its text: its place in the tree of JSON, and in the form for the chat template.
const VALUE_BYTES: usize = 256;
/// Further memory for a list or an object. The smallest has room for four values.
const CONTAINER_BYTES: usize = 384;
/// Memory for a value in a tool call's arguments, which only the form for the template has.
const ARGUMENT_BYTES: usize = 128;
/// Memory for what a template writes for a part, as text or token ids: for the part, for each value, and for each byte of text. Code
/// has a token of four bytes for about three bytes. A part with a longer output is rendered in each turn.
const OUTPUT_BYTES: usize = 512;
const OUTPUT_BYTES_PER_VALUE: usize = 48;
const OUTPUT_BYTES_PER_BYTE: usize = 2;

/// The number of parts that were ever made.
static MADE: AtomicU64 = AtomicU64::new(0);

/// A message or a tool.
#[derive(Debug)]
pub(crate) struct Part {
    pub json: Value,
    /// No other part has this number.
    pub(super) number: u64,
    pub(super) role: Role,
    /// Whether a message has content that isn't text.
    pub has_item: bool,
    pub(super) size: Size,
    pub(super) hashes: Hashes,
    memo: Memo,
}

/// The messages of a chat, or its tools.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parts(pub Vec<Arc<Part>>);

/// What a part is.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) enum PartKind {
    Message,
    Tool,
}

/// What a part adds to the outline of a chat.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hashes {
    Message(MessageHashes),
    Tool(ToolHashes),
}

/// The roles that converters tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    System,
    Developer,
    User,
    Assistant,
    Other,
}

/// The size of JSON values.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    /// Length of all strings in bytes, without keys.
    pub text_bytes: usize,
    pub values: usize,
    /// Most memory in bytes, together with the form for the chat template and that template's output.
    pub(super) memory_bytes: usize,
}

impl Part {
    pub(super) fn new(json: Value, kind: PartKind) -> Arc<Self> {
        let mut size = Size {
            memory_bytes: size_of::<Self>(),
            ..Size::default()
        };
        size.add(&json);
        let output_bytes =
            OUTPUT_BYTES + OUTPUT_BYTES_PER_VALUE * size.values + OUTPUT_BYTES_PER_BYTE * size.text_bytes;
        size.memory_bytes += output_bytes;

        let (role, has_item, hashes) = match kind {
            PartKind::Message => (
                Role::of(&json),
                has_item(&json),
                Hashes::Message(MessageHashes::of(&json)),
            ),
            PartKind::Tool => (Role::Other, false, Hashes::Tool(ToolHashes::of(&json))),
        };
        Arc::new(Self {
            json,
            number: MADE.fetch_add(1, Ordering::Relaxed),
            role,
            has_item,
            size,
            hashes,
            memo: Memo::new(output_bytes),
        })
    }

    pub(super) fn is_system(&self) -> bool {
        self.role == Role::System
    }
}

impl Parts {
    pub(crate) fn json(&self) -> impl Iterator<Item = &Value> {
        self.0.iter().map(|part| &part.json)
    }

    /// Whether a system or developer message follows other messages.
    pub(super) fn has_inline_system(&self) -> bool {
        let is_system = self
            .0
            .iter()
            .map(|part| matches!(part.role, Role::System | Role::Developer));
        is_system.skip_while(|is_system| *is_system).any(|is_system| is_system)
    }
}

impl Items for Parts {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn item(&self, at: usize) -> Item<'_> {
        let part = &self.0[at];
        Item {
            json: &part.json,
            memo: Some(&part.memo),
        }
    }
}

impl Role {
    pub(super) fn of(message: &Value) -> Self {
        match message["role"].as_str() {
            Some("system") => Self::System,
            Some("developer") => Self::Developer,
            Some("user") => Self::User,
            Some("assistant") => Self::Assistant,
            Some(_) | None => Self::Other,
        }
    }
}

impl Size {
    /// Adds a value. The parser limits the depth of the recursion.
    pub(super) fn add(&mut self, value: &Value) {
        self.values += 1;
        self.memory_bytes += VALUE_BYTES;
        match value {
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
            Value::String(text) => {
                self.text_bytes += text.len();
                self.memory_bytes += text.capacity() + text.len();
            }
            Value::Array(list) => {
                self.memory_bytes += CONTAINER_BYTES;
                list.iter().for_each(|item| self.add(item));
            }
            Value::Object(object) => {
                self.memory_bytes += CONTAINER_BYTES;
                for (key, value) in object {
                    self.memory_bytes += 2 * key.len();
                    if let ("arguments", Value::String(text)) = (key.as_str(), value) {
                        self.memory_bytes += ARGUMENT_BYTES * inner_values_max(text.as_bytes());
                    }
                    self.add(value);
                }
            }
        }
    }
}
