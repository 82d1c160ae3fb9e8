//! Makes the outline of a parsed body of a chat completion.

use serde_json::Value;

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
#[derive(Default)]
struct Digest {
    exact: u64,
    /// Equal for any order of keys and of items.
    unordered: u64,
    bytes: usize,
}

impl Outline {
    /// The outline of a chat completion's body. Members of a wrong type count as missing.
    #[must_use]
    pub fn of_chat(chat: &Value) -> Self {
        let mut tools = Digest::default();
        let mut settings = 0_u64;
        let mut messages: &[Value] = &[];
        for (key, value) in members(chat) {
            match (key, value) {
                ("messages", Value::Array(list)) => messages = list,
                ("tools", Value::Array(_)) => tools = digest(value),
                _ if SETTINGS.contains(&key) => {
                    settings = settings.wrapping_add(join(hash(key.as_bytes()), digest(value).unordered));
                }
                _ => {}
            }
        }
        let is_leading = |message: &&Value| message["role"].as_str().is_some_and(|role| is_system(role.as_bytes()));
        let (leading, messages) = messages.split_at(messages.iter().take_while(is_leading).count());
        let texts = leading.iter().flat_map(|message| parts(&message["content"]));
        let head = Head {
            settings: settings as u32,
            tools: tools.exact as u32,
            tool_set: tools.unordered as u32,
            system: System::of(texts.filter_map(text_of), usize::MAX),
        };
        let mut builder = Builder::new(head, tools.bytes, 0);
        for value in messages {
            builder.push(&message(value));
        }
        builder.finish()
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
    let mut add = |key: u64, key_bytes: usize, item: Digest| {
        all.exact = join(all.exact ^ key, item.exact);
        all.unordered = all.unordered.wrapping_add(join(key, item.unordered));
        // Quotes, separators and spaces.
        all.bytes += key_bytes + item.bytes + 6;
    };
    match value {
        Value::Null => return leaf(1, 4),
        Value::Bool(flag) => return leaf(2 + u64::from(*flag), 4),
        Value::Number(number) => return leaf(number.as_f64().unwrap_or_default().to_bits(), 4),
        Value::String(text) => return leaf(hash_ends(text.as_bytes(), STRING_BYTES_MAX / 2), text.len()),
        Value::Array(items) => items.iter().for_each(|item| add(0, 0, digest(item))),
        Value::Object(_) => members(value).for_each(|(key, item)| add(hash(key.as_bytes()), key.len(), digest(item))),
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
