//! Hashes of a request's content. The hashes stand in for block keys where the token ids aren't known.
//!
//! The content is written as one stream of bytes, which every turn of a conversation extends. The stream leaves out what clients
//! change between turns without changing the prompt: the order of keys, `cache_control`, and whether a text is a string or a part.

use cairn_routing::{Media, MediaItem, Modality};
use serde_json::{Map, Value};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::scan::ScannedBody;

/// Mean length of a token in English text and code, in bytes; used for estimates.
pub(crate) const BYTES_PER_TOKEN: usize = 4;
/// Start of a text that an Anthropic client adds to system prompts. The text changes with every request, and engines
/// remove it.
pub(super) const BILLING_HEADER: &str = "x-anthropic-billing-header";
/// Longest stream: a million tokens.
const STREAM_BYTES_MAX: usize = 4 << 20;
/// Maximum number of hashes: the longest stream in blocks of 16 tokens.
const HASHES_MAX: usize = 65_536;
/// Least and greatest assumed length of an item of an unknown type, which may be text or data.
const UNKNOWN_TOKENS: (usize, usize) = (256, 4_096);

/// Members that change the part of a prompt before the conversation.
const SETTINGS: [&str; 5] = [
    "previous_response_id",
    "chat_template",
    "chat_template_kwargs",
    "tools",
    "documents",
];
/// Members with the conversation, in the order of the prompt.
const CONVERSATION: [&str; 6] = ["system", "instructions", "messages", "input", "prompt", "text"];
/// Types of parts that are only a text.
const TEXTS: [&str; 3] = ["text", "input_text", "output_text"];
/// Types of other items that consist of text.
const TEXTUAL: [&str; 12] = [
    "message",
    "refusal",
    "thinking",
    "redacted_thinking",
    "reasoning",
    "reasoning_text",
    "tool_use",
    "tool_result",
    "tool_reference",
    "function_call",
    "function_call_output",
    "custom_tool_call",
];
/// Words in the types of media items.
const MEDIA: [(&str, Modality); 6] = [
    ("image", Modality::Image),
    ("audio", Modality::Audio),
    ("video", Modality::Video),
    ("file", Modality::File),
    ("document", Modality::File),
    ("screenshot", Modality::Image),
];
/// Members that change how many tokens vLLM or SGLang makes of a media item.
const PROCESSOR_OPTIONS: [&str; 7] = [
    "mm_processor_kwargs",
    "media_io_kwargs",
    "images_config",
    "video_config",
    "min_dynamic_patch",
    "max_dynamic_patch",
    "use_audio_in_video",
];
/// Members with which the engine's prompt is longer or shorter than the content.
const OTHER_LENGTH: [&str; 2] = ["previous_response_id", "truncate_prompt_tokens"];

/// The media items of a request's content.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContentMedia {
    pub items: Vec<MediaItem>,
    /// See [`cairn_routing::MediaContext`].
    pub sender: u64,
    pub is_counted: bool,
}

/// The content of a request. An item is a part that isn't text: media, or something of an unknown type.
#[derive(Default)]
pub(crate) struct Content {
    stream: Vec<u8>,
    /// Length of the stream in bytes, before the size limit is applied.
    bytes: usize,
    /// Position of the first item in the stream.
    pub first_item: Option<usize>,
    /// Stands for the tenant in the hashes of items with a `uuid`; 0 without tenants.
    owner: u64,
    /// The tokens that each hash stands for.
    block_tokens: u32,
    /// The items start at positions in the stream, in bytes.
    media: ContentMedia,
}

impl Content {
    /// The members of a body that [`Self::of`] reads.
    pub(crate) fn members(body: &ScannedBody) -> Map<String, Value> {
        body.object(&[&SETTINGS[..], &CONVERSATION, &PROCESSOR_OPTIONS, &OTHER_LENGTH].concat())
    }

    /// The content of a body of any endpoint. Engines get different names for the media of different tenants, also if
    /// these tenants share a cache.
    pub(crate) fn of(body: &Map<String, Value>, tenant: Option<&str>, block_tokens: u32) -> Self {
        let mut content = Self {
            owner: tenant.map_or(0, |tenant| xxh3_64(tenant.as_bytes())),
            block_tokens,
            ..Self::default()
        };
        for value in SETTINGS.iter().filter_map(|name| body.get(*name)) {
            data(value, &mut |bytes| content.push(bytes));
        }
        for value in CONVERSATION.iter().filter_map(|name| body.get(*name)) {
            content.parts(value);
        }
        if !content.media.items.is_empty() {
            let value_of = |name: &str| body.get(name).filter(|value| !value.is_null());
            let mut sender = content.owner;
            for (name, value) in PROCESSOR_OPTIONS
                .iter()
                .filter_map(|name| Some((name, value_of(name)?)))
            {
                sender = xxh3_64_with_seed(name.as_bytes(), sender);
                data(value, &mut |bytes| sender = xxh3_64_with_seed(bytes, sender));
            }
            content.media.sender = sender;
            content.media.is_counted = OTHER_LENGTH.iter().all(|name| value_of(name).is_none());
        }
        content
    }

    /// The media, with their starts in tokens after the first `skipped` bytes, which have no item. `None` without media.
    pub(crate) fn media_after(&self, skipped: usize) -> Option<Box<ContentMedia>> {
        self.media.items.first()?;
        let mut media = Box::new(self.media.clone());
        for item in &mut media.items {
            item.start = ((item.start as usize).saturating_sub(skipped) / BYTES_PER_TOKEN) as u32;
        }
        Some(media)
    }

    /// Estimated number of tokens after the first `skipped` bytes, with a fixed [span](Media::span) for each media item.
    pub(crate) fn tokens_after(&self, skipped: usize) -> u32 {
        u32::try_from(self.bytes.saturating_sub(skipped) / BYTES_PER_TOKEN).unwrap_or(u32::MAX)
    }

    /// A hash for every block of estimated tokens after the first `skipped` bytes. Each hash covers all preceding
    /// content.
    pub(crate) fn hashes(&self, skipped: usize) -> Vec<u64> {
        let (known, rest) = self.stream.split_at(skipped.min(self.stream.len()));
        let blocks = rest.chunks_exact(self.block_tokens.max(1) as usize * BYTES_PER_TOKEN);
        let chain = blocks.take(HASHES_MAX).scan(xxh3_64(known), |hash, block| {
            *hash = xxh3_64_with_seed(block, *hash);
            Some(*hash)
        });
        chain.collect()
    }

    /// Adds a text, a message, a part, or a list of these.
    fn parts(&mut self, value: &Value) {
        let object = match value {
            Value::Array(list) => return list.iter().for_each(|part| self.parts(part)),
            Value::Object(object) => object,
            Value::String(text) if text.starts_with(BILLING_HEADER) && !text.contains('\n') => return,
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                return data(value, &mut |bytes| self.push(bytes));
            }
        };
        match value["type"].as_str() {
            _ if is_named_media(value) => self.item(value, modality_in(object)),
            Some(kind) if TEXTS.contains(&kind) => self.parts(&value["text"]),
            Some(kind) if !TEXTUAL.contains(&kind) => self.item(value, modality_of(kind)),
            None if object.keys().any(|key| is_media(key)) && !object.contains_key("role") => {
                self.item(value, modality_in(object))
            }
            Some(_) | None => {
                for (key, value) in members(object) {
                    match key {
                        "content" | "output" => self.parts(value),
                        "type" | "id" | "status" | "signature" | "encrypted_content" => {}
                        _ => data(value, &mut |bytes| self.push(bytes)),
                    }
                }
            }
        }
    }

    /// Adds an item as repeats of its hash. The number of repeats never depends on what the router has learned.
    fn item(&mut self, item: &Value, modality: Option<Modality>) {
        let name = &item["uuid"];
        let mut hash = if name.is_null() { 0 } else { self.owner };
        // vLLM identifies named media by the name alone, so later turns may omit the data.
        let identity = if name.is_null() || modality.is_none() {
            item
        } else {
            name
        };
        let mut length = 0;
        data(identity, &mut |bytes| {
            hash = xxh3_64_with_seed(bytes, hash);
            length += bytes.len();
        });
        let tokens = match modality {
            Some(_) => Media::span(self.block_tokens) as usize,
            None => (length / BYTES_PER_TOKEN).clamp(UNKNOWN_TOKENS.0, UNKNOWN_TOKENS.1),
        };
        self.first_item.get_or_insert(self.bytes);
        let bytes = tokens * BYTES_PER_TOKEN;
        let room = STREAM_BYTES_MAX - self.stream.len();
        if let Some(modality) = modality
            && room > 0
        {
            self.media.items.push(MediaItem {
                id: hash,
                modality,
                start: self.stream.len() as u32,
            });
        }
        self.stream
            .extend(hash.to_le_bytes().iter().cycle().take(bytes.min(room)));
        self.bytes = self.bytes.saturating_add(bytes);
    }

    fn push(&mut self, bytes: &[u8]) {
        let room = STREAM_BYTES_MAX - self.stream.len();
        self.stream.extend_from_slice(&bytes[..bytes.len().min(room)]);
        self.bytes = self.bytes.saturating_add(bytes.len());
    }
}

/// Whether a message of a chat completion has a part that isn't text.
pub(crate) fn has_item(message: &Value) -> bool {
    let mut parts = message["content"].as_array().into_iter().flatten();
    parts.any(|part| match part["type"].as_str() {
        _ if is_named_media(part) => true,
        Some(kind) => !TEXTS.contains(&kind) && !TEXTUAL.contains(&kind),
        None => !part.is_string(),
    })
}

/// Whether a part has a `uuid` and media. vLLM then ignores the part's type.
fn is_named_media(part: &Value) -> bool {
    let mut keys = part.as_object().into_iter().flat_map(Map::keys);
    !part["uuid"].is_null() && part["role"].is_null() && keys.any(|key| is_media(key))
}

fn is_media(kind: &str) -> bool {
    modality_of(kind).is_some()
}

fn modality_of(kind: &str) -> Option<Modality> {
    let (_, modality) = MEDIA.iter().find(|(word, _)| kind.contains(word))?;
    Some(*modality)
}

/// The modality that a part's keys name.
fn modality_in(part: &Map<String, Value>) -> Option<Modality> {
    part.keys().find_map(|key| modality_of(key))
}

/// Writes any value. The parser limits the recursion depth.
fn data(value: &Value, write: &mut impl FnMut(&[u8])) {
    match value {
        Value::Null => {}
        Value::String(text) => {
            write(text.as_bytes());
            write(b"\n");
        }
        Value::Bool(_) | Value::Number(_) => write(format!("{value}\n").as_bytes()),
        Value::Array(list) => list.iter().for_each(|value| data(value, write)),
        Value::Object(object) => {
            for (key, value) in members(object) {
                write(key.as_bytes());
                write(b": ");
                data(value, write);
            }
        }
    }
}

/// The members that are set and matter to the prompt, sorted by key.
fn members(object: &Map<String, Value>) -> Vec<(&str, &Value)> {
    let all = object.iter().map(|(key, value)| (key.as_str(), value));
    let mut members: Vec<_> = all
        .filter(|(key, value)| !value.is_null() && *key != "cache_control")
        .collect();
    members.sort_unstable_by_key(|(key, _)| *key);
    members
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn hashes(body: Value) -> Vec<u64> {
        Content::of(body.as_object().unwrap(), None, 16).hashes(0)
    }

    #[test]
    fn later_turn_extends_the_hashes_however_the_client_writes_it() {
        let text = "some words of a question. ".repeat(20);
        let image = json!({"type": "image", "source": {"data": "AAAA"}});
        let marked = json!({"type": "text", "text": text, "cache_control": {"type": "ephemeral"}});
        let system = |id: u32| json!([{"type": "text", "text": format!("{BILLING_HEADER}: {id}")}]);
        let first = hashes(json!({"system": system(1), "messages": [
            {"role": "user", "content": [image]}, {"role": "user", "content": [marked]}]}));
        let second = hashes(json!({"system": system(2), "messages": [
            {"content": [image], "role": "user", "name": null}, {"role": "user", "content": text},
            {"role": "user", "content": [{"type": "hologram"}]}]}));
        assert_eq!(first.len(), (512 + text.len() / BYTES_PER_TOKEN) / 16);
        assert!(second.starts_with(&first) && second.len() >= first.len() + 16);
    }

    #[test]
    fn other_image_gives_other_hashes_from_there_on() {
        let chat = |url| {
            let parts =
                json!([{"type": "text", "text": "a".repeat(640)}, {"type": "image_url", "image_url": {"url": url}}]);
            hashes(json!({"messages": [{"role": "user", "content": parts}]}))
        };
        let a = chat("a");
        let b = chat("b");
        assert_eq!(a[..10], b[..10]);
        assert!(a[10..].iter().zip(&b[10..]).all(|(a, b)| a != b));
    }

    #[test]
    fn named_media_differ_between_tenants_whatever_the_type() {
        let differ = |part: Value| {
            let body = json!({"messages": [{"role": "user", "content": [part]}]});
            assert!(has_item(&body["messages"][0]));
            let of = |tenant| Content::of(body.as_object().unwrap(), Some(tenant), 16).hashes(0);
            of("a") != of("b")
        };
        assert!(differ(json!({"type": "image_url", "image_url": "a", "uuid": 1})));
        assert!(differ(
            json!({"type": "text", "text": "", "image_url": "a", "uuid": "x"})
        ));
        assert!(!differ(json!({"type": "image_url", "image_url": "a", "uuid": null})));
    }

    #[test]
    fn named_item_keeps_its_hashes_without_its_data() {
        let chat = |part: Value| hashes(json!({"messages": [{"role": "user", "content": [part]}]}));
        let first = chat(json!({"type": "image_url", "image_url": {"url": "a"}, "uuid": "x"}));
        assert_eq!(
            first,
            chat(json!({"type": "image_url", "image_url": null, "uuid": "x"}))
        );
        assert_eq!(first, chat(json!({"type": "image_url", "uuid": "x"})));
        assert_ne!(
            first,
            chat(json!({"type": "image_url", "image_url": {"url": "a"}, "uuid": "y"}))
        );
    }

    #[test]
    fn many_items_give_a_bounded_number_of_hashes() {
        let items = vec![json!({"type": "image"}); 10_000];
        assert_eq!(hashes(json!({"input": items})).len(), HASHES_MAX);
    }
}
