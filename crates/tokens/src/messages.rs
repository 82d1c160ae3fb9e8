//! Converts chat messages to the form that engines pass to the template: content is flattened or kept as parts, and
//! tool arguments are parsed.
//!
//! The conversion follows what vLLM 0.32 does to a chat request before rendering. Each rule was checked against vLLM's
//! `/tokenize`.

use crate::error::ChatError;
use crate::format::ContentFormat;
use crate::items::{Items, Reading, Shape, Slot};
use crate::request::{ChatRules, PlainMessage, invalid};
use crate::small_map::mapping;
use minijinja::Value as Jinja;
use serde_json::{Map, Value as Json};
use std::borrow::Cow;

/// Marker that replaces media items when searching for the first item in a rendered text. The marker consists of
/// private-use characters, which don't occur in real prompts.
pub(crate) const MEDIA_MARK: &str = "\u{10FFFD}\u{F8FFE}media\u{F8FFE}\u{10FFFD}";

/// Fields of a content part that the engine handles itself. All other fields are passed to the template.
const KNOWN_PART_FIELDS: &[&str] = &[
    "audio_embeds",
    "audio_url",
    "closed",
    "data",
    "file",
    "image_embeds",
    "image_pil",
    "image_url",
    "input_audio",
    "name",
    "prompt_cache_breakpoint",
    "refusal",
    "text",
    "thinking",
    "type",
    "uuid",
    "video_embeds",
    "video_url",
];

/// Start of a line that an Anthropic client adds to system prompts. Engines remove the line, which changes with every
/// request.
const BILLING_HEADER: &str = "x-anthropic-billing-header";

/// A message as passed to the template.
#[derive(Debug, Clone)]
pub(crate) struct Message<'a> {
    pub role: &'a str,
    pub content: Content<'a>,
    has_media: bool,
    fields: Vec<(&'static str, Jinja)>,
}

/// Content of a message: one string, or parts for templates that loop over parts.
#[derive(Debug, Clone)]
pub(crate) enum Content<'a> {
    Text(Cow<'a, str>),
    Parts(Vec<Part<'a>>),
}

/// One part of a list of content.
#[derive(Debug, Clone)]
pub(crate) struct Part<'a> {
    pub kind: PartKind<'a>,
    extra: Vec<(&'a str, &'a Json)>,
}

/// Type and content of a part.
#[derive(Debug, Clone)]
pub(crate) enum PartKind<'a> {
    Text(Cow<'a, str>),
    Media(&'static str),
    ToolReference(&'a str),
}

/// A conversation, and whether it contains media.
#[derive(Debug, Clone)]
pub(crate) struct Conversation<'a> {
    messages: Vec<Slot<Message<'a>>>,
    pub has_media: bool,
}

impl<'a> Conversation<'a> {
    /// Converts `messages` for a template that expects this content format. With `is_continued`, all messages stay open,
    /// because a merge of system messages can make any of them the last one.
    pub fn read(messages: &'a dyn Items, format: ContentFormat, is_continued: bool) -> Result<Self, ChatError> {
        if messages.count() == 0 {
            return Err(invalid("messages", "must contain at least one message"));
        }
        let mut has_media = false;
        let read = |message| read_message(message, format, &mut has_media);
        let settling = if is_continued { 0 } else { messages.count() };
        let messages = Slot::all(messages, Shape::Message(ChatRules::Vllm, format), settling, read)?;
        Ok(Self { messages, has_media })
    }

    /// Converts messages that consist only of roles and texts.
    pub fn plain(messages: &'a [PlainMessage<'a>], format: ContentFormat) -> Result<Self, ChatError> {
        if messages.is_empty() {
            return Err(invalid("messages", "must contain at least one message"));
        }
        let nothing_else = Map::new();
        let read = |message: &'a PlainMessage<'a>| -> Result<Slot<Message<'a>>, ChatError> {
            let (content, _) = content_of(&message.role, vec![Part::of(&message.content)], format);
            Ok(Slot::Open(Message {
                role: &message.role,
                content,
                has_media: false,
                fields: read_fields(&nothing_else, &message.role)?,
            }))
        };
        Ok(Self {
            messages: messages.iter().map(read).collect::<Result<_, _>>()?,
            has_media: false,
        })
    }

    /// Changes developer messages to system messages, and merges all system messages into one at the start. For
    /// templates that don't support the developer role.
    pub fn developer_to_system(&mut self) {
        if self.with_role("developer").next().is_none() {
            return;
        }
        let open = self.messages.iter_mut().filter_map(Slot::open_mut);
        for message in open.filter(|m| m.role == "developer") {
            message.role = "system";
            message.fields.retain(|(name, _)| *name != "tools");
        }
        let is_system = |slot: &Slot<Message<'_>>| slot.open().is_some_and(|m| m.role == "system");
        if self.with_role("system").count() <= 1 && self.messages.first().is_some_and(is_system) {
            return;
        }

        let texts = self.with_role("system").map(|m| m.content.joined_text());
        let texts: Vec<String> = texts.filter(|text| !text.is_empty()).collect();
        let merged = Message {
            role: "system",
            content: Content::Text(texts.join("\n\n").into()),
            has_media: false,
            fields: Vec::new(),
        };
        self.messages.retain(|slot| !is_system(slot));
        self.messages.insert(0, Slot::Open(merged));
    }

    /// The system messages, or the developer messages. These are never settled.
    fn with_role(&self, role: &'static str) -> impl Iterator<Item = &Message<'a>> {
        self.messages
            .iter()
            .filter_map(Slot::open)
            .filter(move |m| m.role == role)
    }

    /// The last message of a continued chat.
    pub fn last_mut(&mut self) -> Option<&mut Message<'a>> {
        self.messages.last_mut()?.open_mut()
    }

    /// Returns the conversation with a marker in place of every media item.
    pub fn with_marks(&self) -> Self {
        let mut marked = self.clone();
        for message in marked.messages.iter_mut().filter_map(Slot::open_mut) {
            if let Content::Parts(parts) = &mut message.content {
                for part in parts.iter_mut().filter(|p| matches!(p.kind, PartKind::Media(_))) {
                    part.kind = PartKind::Text(MEDIA_MARK.into());
                    part.extra.clear();
                }
            }
        }
        marked
    }

    pub fn to_jinja(&self) -> Jinja {
        Slot::to_jinja(&self.messages)
    }
}

impl Reading for Message<'_> {
    fn is_settled(&self) -> bool {
        !self.has_media && self.role != "system" && self.role != "developer"
    }

    fn to_jinja(&self) -> Jinja {
        let content = match &self.content {
            Content::Text(text) => Jinja::from(text.as_ref()),
            Content::Parts(parts) => parts.iter().map(Part::to_jinja).collect::<Vec<_>>().into(),
        };
        let head = [("role", Jinja::from(self.role)), ("content", content)];
        mapping(head.into_iter().chain(self.fields.iter().cloned()))
    }
}

impl Content<'_> {
    fn joined_text(&self) -> String {
        match self {
            Content::Text(text) => text.to_string(),
            Content::Parts(parts) => {
                let texts: Vec<&str> = parts.iter().filter_map(Part::text).collect();
                texts.join("\n")
            }
        }
    }
}

impl Part<'_> {
    pub fn text(&self) -> Option<&str> {
        match &self.kind {
            PartKind::Text(text) => Some(text),
            PartKind::Media(_) | PartKind::ToolReference(_) => None,
        }
    }

    fn to_jinja(&self) -> Jinja {
        let mut pairs = match &self.kind {
            PartKind::Text(text) => vec![("type", Jinja::from("text")), ("text", Jinja::from(text.as_ref()))],
            PartKind::Media(modality) => vec![("type", Jinja::from(*modality))],
            PartKind::ToolReference(name) => {
                vec![("type", Jinja::from("tool_reference")), ("name", Jinja::from(*name))]
            }
        };
        pairs.extend(self.extra.iter().map(|(k, v)| (*k, to_jinja(v))));
        mapping(pairs)
    }
}

fn read_message<'a>(message: &'a Json, format: ContentFormat, has_media: &mut bool) -> Result<Message<'a>, ChatError> {
    let message = message
        .as_object()
        .ok_or_else(|| invalid("messages", "every message must be an object"))?;
    let role = message
        .get("role")
        .and_then(Json::as_str)
        .ok_or_else(|| invalid("messages", "every message must have a role, as a string"))?;
    let parts = match message.get("content") {
        None | Some(Json::Null) => Vec::new(),
        Some(Json::String(text)) => vec![Part::of(text)],
        Some(Json::Array(list)) => list
            .iter()
            .map(read_part)
            .filter_map(Result::transpose)
            .collect::<Result<_, _>>()?,
        Some(_) => {
            return Err(invalid(
                "messages",
                "content must be a string, a list of parts, or null",
            ));
        }
    };
    let (content, media) = content_of(role, parts, format);
    *has_media |= media;
    Ok(Message {
        role,
        content,
        has_media: media,
        fields: read_fields(message, role)?,
    })
}

/// Returns the content of a message as passed to the template, and whether the content has media.
fn content_of<'a>(role: &str, mut parts: Vec<Part<'a>>, format: ContentFormat) -> (Content<'a>, bool) {
    if role == "system" {
        strip_billing_header(&mut parts);
    }
    let media = parts.iter().any(|p| matches!(p.kind, PartKind::Media(_)));
    let content = match format {
        ContentFormat::OpenAi => Content::Parts(parts),
        ContentFormat::String => Content::Text(flatten(parts, media)),
    };
    match role {
        "tool" => (flatten_tool(content), media),
        _ => (content, media),
    }
}

/// Joins text parts with newlines. A marker at the start stands for media, whose placeholders depend on the model.
fn flatten(parts: Vec<Part<'_>>, media: bool) -> Cow<'_, str> {
    let texts = parts.into_iter().map(|part| match part.kind {
        PartKind::Text(text) => text,
        PartKind::ToolReference(name) => name.into(),
        PartKind::Media(_) => "".into(),
    });
    let mark = media.then_some(Cow::from(MEDIA_MARK));
    let texts = mark.into_iter().chain(texts).filter(|text| !text.is_empty());
    texts.reduce(|all, text| all + "\n" + text).unwrap_or_default()
}

/// Joins the content of a tool message into one string if all parts are text, since most templates expect a string.
fn flatten_tool(content: Content<'_>) -> Content<'_> {
    match content {
        Content::Parts(parts) if parts.iter().all(|p| matches!(p.kind, PartKind::Text(_))) => {
            let texts: Vec<&str> = parts.iter().filter_map(Part::text).collect();
            Content::Text(texts.join("\n").into())
        }
        other @ (Content::Parts(_) | Content::Text(_)) => other,
    }
}

impl<'a> Part<'a> {
    fn of(text: &'a str) -> Self {
        Self {
            kind: PartKind::Text(text.into()),
            extra: Vec::new(),
        }
    }
}

fn read_part(part: &Json) -> Result<Option<Part<'_>>, ChatError> {
    let part = match part {
        Json::String(text) => return Ok(Some(Part::of(text))),
        Json::Object(part) => part,
        _ => return Err(invalid("messages", "a content part must be a string or an object")),
    };
    let typed = match part.get("type") {
        Some(Json::String(kind)) => Some(kind.as_str()),
        Some(Json::Null) | None => None,
        Some(_) => return Err(invalid("messages", "a content part's type must be a string")),
    };
    let extra = || {
        part.iter()
            .map(|(k, v)| (k.as_str(), v))
            .filter(|(k, _)| !KNOWN_PART_FIELDS.contains(k))
            .collect()
    };
    let field = match typed {
        Some("text" | "input_text" | "output_text") => "text",
        Some("thinking") => "thinking",
        Some("refusal") => "refusal",
        Some("tool_reference") => {
            let name = part.get("name").and_then(Json::as_str).unwrap_or_default();
            return Ok(Some(Part {
                kind: PartKind::ToolReference(name),
                extra: Vec::new(),
            }));
        }
        Some(other) => {
            let modality =
                modality(other).ok_or_else(|| invalid("messages", "a content part has an unsupported type"))?;
            return Ok(Some(Part {
                kind: PartKind::Media(modality),
                extra: extra(),
            }));
        }
        None => {
            let found = part.keys().find_map(|key| modality(key));
            let modality = found.ok_or_else(|| invalid("messages", "a content part has no type"))?;
            return Ok(Some(Part {
                kind: PartKind::Media(modality),
                extra: extra(),
            }));
        }
    };
    match part.get(field) {
        Some(Json::String(text)) => Ok(Some(Part {
            kind: PartKind::Text(text.into()),
            extra: extra(),
        })),
        None | Some(Json::Null) => Ok(None),
        Some(_) => Err(invalid("messages", "a text part's text must be a string")),
    }
}

fn modality(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "image_url" | "input_image" | "image_pil" | "image_embeds" => "image",
        "audio_url" | "input_audio" | "audio_embeds" => "audio",
        "video_url" | "video_embeds" => "video",
        "prompt_embeds" => "prompt_embeds",
        _ => return None,
    })
}

fn strip_billing_header(parts: &mut Vec<Part<'_>>) {
    parts.retain_mut(|part| {
        let PartKind::Text(text) = &mut part.kind else {
            return true;
        };
        if !text.starts_with(BILLING_HEADER) {
            return true;
        }
        let rest = text
            .split_once('\n')
            .map(|(_, rest)| rest.to_owned())
            .unwrap_or_default();
        *text = rest.into();
        !text.is_empty()
    });
}

/// Returns the fields other than role and content, in the engine's order.
fn read_fields(message: &Map<String, Json>, role: &str) -> Result<Vec<(&'static str, Jinja)>, ChatError> {
    let mut fields = Vec::new();
    if role == "assistant" {
        match message.get("tool_calls") {
            None | Some(Json::Null) => {}
            Some(Json::Array(calls)) if calls.is_empty() => {}
            Some(Json::Array(calls)) => {
                let calls = calls.iter().map(read_tool_call).collect::<Result<Vec<_>, _>>()?;
                fields.push(("tool_calls", calls.into()));
            }
            Some(_) => return Err(invalid("messages", "tool_calls must be a list")),
        }
        let set = |name: &str| message.get(name).filter(|v| !v.is_null());
        if let Some(reasoning) = set("reasoning").or_else(|| set("reasoning_content")) {
            fields.push(("reasoning", to_jinja(reasoning)));
            fields.push(("reasoning_content", to_jinja(reasoning)));
        }
    } else if role == "tool"
        && let Some(id) = message.get("tool_call_id")
    {
        fields.push(("tool_call_id", to_jinja(id)));
    }
    for name in ["name", "task"] {
        if let Some(Json::String(text)) = message.get(name) {
            fields.push((name, Jinja::from(text.as_str())));
        }
    }
    if role == "developer" {
        fields.push(("tools", message.get("tools").map_or_else(|| Jinja::from(()), to_jinja)));
    }
    Ok(fields)
}

/// Converts a tool call, with keys in the engine's order and arguments as an object.
fn read_tool_call(call: &Json) -> Result<Jinja, ChatError> {
    let call = call
        .as_object()
        .ok_or_else(|| invalid("messages", "every tool call must be an object"))?;
    let function = call.get("function").and_then(Json::as_object);
    let plain = call.get("type").is_none_or(|t| t == "function");
    let Some(function) = function.filter(|_| plain) else {
        return Err(invalid(
            "messages",
            "every tool call must have the type function and a function object",
        ));
    };
    let mut named = vec![("arguments", arguments(function.get("arguments")))];
    named.extend(function.get("name").map(|v| ("name", to_jinja(v))));
    named.extend(rest(function, &["arguments", "name"]));
    let function = mapping(named);
    let mut pairs = Vec::new();
    pairs.extend(call.get("id").map(|v| ("id", to_jinja(v))));
    pairs.push(("function", function));
    pairs.extend(call.get("type").map(|v| ("type", to_jinja(v))));
    pairs.extend(rest(call, &["id", "function", "type"]));
    Ok(mapping(pairs))
}

fn rest<'a>(object: &'a Map<String, Json>, known: &'a [&str]) -> impl Iterator<Item = (&'a str, Jinja)> {
    object
        .iter()
        .filter(|(k, _)| !known.contains(&k.as_str()))
        .map(|(k, v)| (k.as_str(), to_jinja(v)))
}

/// Parses tool arguments, which are sent as a JSON string. Anything but an object becomes an empty object, so that one
/// invalid tool call doesn't make the whole conversation fail.
fn arguments(arguments: Option<&Json>) -> Jinja {
    match arguments {
        Some(Json::String(text)) => match crate::parse_json(text.as_bytes()) {
            Ok(parsed @ Json::Object(_)) => to_jinja(&parsed),
            Ok(_) | Err(_) => mapping([]),
        },
        Some(object @ Json::Object(_)) => to_jinja(object),
        _ => mapping([]),
    }
}

/// Converts tools as the engine's request model does: fields in a fixed order, defaults filled in, unknown fields
/// dropped.
pub(crate) fn tools_to_jinja(tools: &dyn Items) -> Result<Jinja, ChatError> {
    let shape = Shape::Tool {
        rules: ChatRules::Vllm,
        keeps_schema: true,
    };
    let forms = tools.iter().map(|tool| tool.form(shape, tool_to_jinja));
    forms.collect::<Result<Vec<_>, _>>().map(Jinja::from)
}

fn tool_to_jinja(tool: &Json) -> Result<Jinja, ChatError> {
    let function = tool
        .get("function")
        .and_then(Json::as_object)
        .ok_or_else(|| invalid("tools", "every tool must be an object with a function object"))?;
    let name = function.get("name").filter(|n| n.is_string());
    let name = name.ok_or_else(|| invalid("tools", "every function must have a name, as a string"))?;
    let field = |name: &str| function.get(name).map_or_else(|| Jinja::from(()), to_jinja);
    let mut out = vec![
        ("name", to_jinja(name)),
        ("description", field("description")),
        ("parameters", field("parameters")),
    ];
    let set = |object: &Map<String, Json>, name: &str| object.get(name).filter(|v| !v.is_null()).map(to_jinja);
    out.extend(set(function, "strict").map(|v| ("strict", v)));
    let outer = tool.as_object().and_then(|t| set(t, "defer_loading"));
    out.extend(
        set(function, "defer_loading")
            .or_else(|| outer.clone())
            .map(|v| ("defer_loading", v)),
    );
    let mut pairs = vec![("type", Jinja::from("function")), ("function", mapping(out))];
    pairs.extend(outer.map(|v| ("defer_loading", v)));
    Ok(mapping(pairs))
}

/// Converts a JSON value for the template and keeps the order of keys.
pub(crate) fn to_jinja(value: &Json) -> Jinja {
    convert(value, Jinja::from)
}

/// As [`to_jinja`], with `long` for the integers beyond 64 bits.
pub(crate) fn convert(value: &Json, long: fn(i128) -> Jinja) -> Jinja {
    match value {
        Json::Null => Jinja::from(()),
        Json::Bool(b) => Jinja::from(*b),
        Json::Number(n) => match (n.as_i64(), n.as_u64()) {
            (Some(i), _) => Jinja::from(i),
            (None, Some(u)) => Jinja::from(u),
            (None, None) => Jinja::from(n.as_f64().unwrap_or(f64::NAN)),
        },
        Json::String(s) => crate::numbers::long_integer(s).map_or_else(|| Jinja::from(s.as_str()), long),
        Json::Array(list) => list.iter().map(|v| convert(v, long)).collect::<Vec<_>>().into(),
        Json::Object(object) => mapping(object.iter().map(|(k, v)| (k.as_str(), convert(v, long)))),
    }
}
