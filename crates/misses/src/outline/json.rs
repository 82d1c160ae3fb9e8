//! Makes the outline of a parsed body of a chat completion.

use serde_json::{Map, Value};

use super::{Builder, Head, Message, Outline, System, is_system};
use crate::hash::{hash, hash_ends, identity, join};

/// Members other than tools and messages that can change the earlier part of a prompt.
const SETTINGS: [&str; 7] = [
    "chat_template",
    "chat_template_kwargs",
    "documents",
    "reasoning",
    "reasoning_effort",
    "tool_choice",
    "truncate_prompt_tokens",
];
/// The length of a text with as many tokens as a usual image, sound or file.
const MEDIA_BYTES: usize = 2_048;
/// Longer arguments don't count for the identity of a call.
const ARGUMENT_BYTES_MAX: usize = 256;
/// Of a longer string outside of a message's text, only the ends are hashed. Such strings are mostly media.
const STRING_BYTES_MAX: usize = 256 * 1024;

/// The hashes and the length of a JSON value.
#[derive(Clone, Copy, Debug, Default)]
struct Digest {
    exact: u64,
    /// Equal for any order of keys and of items.
    unordered: u64,
    bytes: usize,
}

/// The hashes of a message of a chat completion. They hold for each chat that has the message.
#[derive(Clone, Copy, Debug)]
pub struct MessageHashes(Message);

/// The hashes of a tool of a chat completion.
#[derive(Clone, Copy, Debug)]
pub struct ToolHashes(Digest);

impl MessageHashes {
    /// Hashes a message. Members of a wrong type count as missing.
    #[must_use]
    pub fn of(value: &Value) -> Self {
        Self(message(value))
    }
}

impl ToolHashes {
    /// Hashes a tool.
    #[must_use]
    pub fn of(value: &Value) -> Self {
        Self(digest(value))
    }
}

impl Outline {
    /// The outline of a chat completion's body. Members of a wrong type count as missing.
    #[must_use]
    pub fn of_chat(chat: &Value) -> Self {
        let list = |name: &str| chat[name].as_array().into_iter().flatten();
        let messages = list("messages").map(|message| (message, MessageHashes::of(message)));
        Self::of_parts(
            messages,
            list("tools").map(ToolHashes::of),
            chat.as_object().unwrap_or(&Map::new()),
        )
    }

    /// The outline of a chat whose messages and tools have their hashes already. `options` has the body's other members.
    #[must_use]
    pub fn of_parts<'a>(
        messages: impl Iterator<Item = (&'a Value, MessageHashes)>,
        tools: impl Iterator<Item = ToolHashes>,
        options: &Map<String, Value>,
    ) -> Self {
        let mut all_tools = Digest::default();
        for ToolHashes(tool) in tools {
            all_tools.add(0, 0, tool);
        }
        let mut settings = 0_u64;
        for (key, value) in options {
            if !value.is_null() && SETTINGS.contains(&key.as_str()) {
                settings = settings.wrapping_add(join(hash(key.as_bytes()), digest(value).unordered));
            }
        }

        let mut messages = messages.peekable();
        let is_leading = |message: &Value| message["role"].as_str().is_some_and(|role| is_system(role.as_bytes()));
        let leading = std::iter::from_fn(|| messages.next_if(|(message, _)| is_leading(message)));
        let texts = leading.flat_map(|(message, _)| parts(&message["content"]));
        let head = Head {
            settings: settings as u32,
            tools: all_tools.exact as u32,
            tool_set: all_tools.unordered as u32,
            system: System::of(texts.filter_map(text_of), usize::MAX),
        };

        let mut builder = Builder::new(head, all_tools.bytes, 0);
        for (_, MessageHashes(message)) in messages {
            builder.push(&message);
        }
        builder.finish()
    }
}

impl Digest {
    /// Adds an item of a list, or a member of an object with the hash and the length of its key.
    fn add(&mut self, key: u64, key_bytes: usize, item: Self) {
        self.exact = join(self.exact ^ key, item.exact);
        self.unordered = self.unordered.wrapping_add(join(key, item.unordered));
        // Quotes, separators and spaces.
        self.bytes += key_bytes + item.bytes + 6;
    }
}

fn message(value: &Value) -> Message {
    let mut message = Message {
        is_answer: false,
        identity: 0,
        hash: 0,
        bytes: 0,
    };
    let mut result_of = None;
    for (key, value) in members(value) {
        let found = if key == "content" {
            content(value)
        } else {
            digest(value)
        };
        message.hash = message.hash.wrapping_add(join(key.len() as u64, found.exact));
        message.bytes += found.bytes;
        match key {
            "role" => message.is_answer = value == "assistant",
            "content" => message.identity ^= found.unordered,
            "tool_call_id" => result_of = Some(found.exact),
            "tool_calls" => message.identity ^= parts(value).iter().map(identity_of_call).fold(0, join),
            _ => {}
        }
    }
    message.identity = result_of.unwrap_or(message.identity);
    message
}

/// The digest of a message's content, whose `unordered` is its identity. A string and a part with the same text are equal.
fn content(value: &Value) -> Digest {
    let mut all = Digest::default();
    for part in parts(value) {
        let (exact, name, bytes) = match text_of(part) {
            Some([]) => continue,
            Some(text) => (hash(text), identity(text), text.len()),
            None => {
                let item = digest(part);
                (item.unordered, item.unordered, item.bytes.min(MEDIA_BYTES))
            }
        };
        all.exact = join(all.exact, exact);
        all.unordered = join(all.unordered, name);
        all.bytes += bytes;
    }
    all
}

/// Some clients number their calls, so the id alone doesn't tell conversations apart.
fn identity_of_call(call: &Value) -> u64 {
    let text = |value: &Value| hash(value.as_str().unwrap_or_default().as_bytes());
    let function = &call["function"];
    let arguments = function["arguments"].as_str().unwrap_or_default();
    // A sum over letters and digits, which the order of keys and the spacing don't change.
    let mut letters = 0;
    if arguments.len() <= ARGUMENT_BYTES_MAX {
        let counted = arguments.bytes().filter(u8::is_ascii_alphanumeric);
        letters = counted.map(|byte| u64::from(byte).pow(3)).sum();
    }
    join(join(text(&call["id"]), text(&function["name"])), letters)
}

/// The parser of the body limits the depth of the recursion.
fn digest(value: &Value) -> Digest {
    let leaf = |hash: u64, bytes: usize| Digest {
        exact: hash,
        unordered: hash,
        bytes,
    };
    let mut all = Digest::default();
    match value {
        Value::Null => return leaf(1, 4),
        Value::Bool(flag) => return leaf(2 + u64::from(*flag), 4),
        Value::Number(number) => return leaf(number.as_f64().unwrap_or_default().to_bits(), 4),
        Value::String(text) => return leaf(hash_ends(text.as_bytes(), STRING_BYTES_MAX / 2), text.len()),
        Value::Array(items) => items.iter().for_each(|item| all.add(0, 0, digest(item))),
        Value::Object(_) => {
            members(value).for_each(|(key, item)| all.add(hash(key.as_bytes()), key.len(), digest(item)))
        }
    }
    all
}

/// The members that are set, without the marks that clients move from turn to turn.
fn members(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let all = value.as_object().into_iter().flatten();
    all.map(|(key, value)| (key.as_str(), value))
        .filter(|(key, value)| !value.is_null() && *key != "cache_control")
}

fn parts(content: &Value) -> &[Value] {
    match content {
        Value::Array(parts) => parts,
        Value::Null => &[],
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => std::slice::from_ref(content),
    }
}

fn text_of(part: &Value) -> Option<&[u8]> {
    part.as_str().or_else(|| part["text"].as_str()).map(str::as_bytes)
}
