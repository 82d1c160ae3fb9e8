//! Chat messages as SGLang passes them to the template.

use super::to_jinja;
use super::tools;
use crate::error::ChatError;
use crate::format::ContentFormat;
use crate::items::{Items, Reading, Shape, Slot};
use crate::messages::MEDIA_MARK;
use crate::request::{ChatRules, PlainMessage, SglangRelease, invalid};
use crate::small_map::mapping;
use minijinja::Value as Jinja;
use serde_json::{Map, Value as Json};
use std::borrow::Cow;

/// Roles besides `user`, matched case-insensitively.
const ROLES: [&str; 7] = [
    "system",
    "assistant",
    "tool",
    "function",
    "developer",
    "latest_reminder",
    "root",
];

const REASONING: &str = "reasoning_content";

/// A conversation, and whether it contains media.
#[derive(Clone)]
pub(super) struct Messages<'a> {
    list: Vec<Slot<Message<'a>>>,
    pub has_media: bool,
}

#[derive(Clone)]
struct Message<'a> {
    role: Cow<'a, str>,
    content: Content<'a>,
    /// Whether the content comes after the other fields, which is the case if the client sent a list of parts.
    content_last: bool,
    has_media: bool,
    fields: Vec<(&'static str, Jinja)>,
}

#[derive(Clone)]
enum Content<'a> {
    Text(Cow<'a, str>),
    Parts(Vec<Part<'a>>),
}

#[derive(Clone)]
enum Part<'a> {
    Text(&'a str),
    Media(&'static str),
    ToolReference(&'a Json),
}

impl<'a> Messages<'a> {
    /// Converts `messages` for a template that expects this content format.
    pub fn read(messages: &'a dyn Items, format: ContentFormat, release: SglangRelease) -> Result<Self, ChatError> {
        let shape = Shape::Message(ChatRules::Sglang(release), format);
        let read = |message| Message::read(message, format, release);
        // `close` may change the last message.
        let list = Slot::all(messages, shape, messages.count().saturating_sub(1), read)?;
        let has_media = list.iter().filter_map(Slot::open).any(|message| message.has_media);
        Self::not_empty(list, has_media)
    }

    /// Converts messages that consist only of roles and texts. The content stays a string, also for templates that
    /// accept lists.
    pub fn plain(messages: &'a [PlainMessage<'a>]) -> Result<Self, ChatError> {
        let read = |message: &'a PlainMessage<'a>| {
            Ok(Slot::Open(Message::of_text(
                role(&message.role)?,
                message.content.as_ref(),
            )))
        };
        let list = messages.iter().map(read).collect::<Result<Vec<_>, ChatError>>()?;
        Self::not_empty(list, false)
    }

    fn not_empty(list: Vec<Slot<Message<'a>>>, has_media: bool) -> Result<Self, ChatError> {
        if list.is_empty() {
            return Err(invalid("messages", "must contain at least one message"));
        }
        Ok(Self { list, has_media })
    }

    /// Handles a final assistant message. With `continued`, removes the message and returns the text, which SGLang
    /// appends to the prompt. Otherwise the message becomes a user message; since 1.0.1, only if it has no reasoning.
    pub fn close(&mut self, continued: bool, release: SglangRelease) -> Option<String> {
        let last = self.list.last()?.open().filter(|last| last.role == "assistant")?;
        let Content::Text(text) = &last.content else {
            return None;
        };
        let has_reasoning = last.fields.iter().any(|(name, _)| *name == REASONING);
        if has_reasoning && !continued && release >= SglangRelease::V1_0 {
            return None;
        }
        let text = text.to_string();
        self.list.pop();
        if continued {
            return Some(text);
        }
        self.list.push(Slot::Open(Message::of_text("user".into(), text)));
        None
    }

    /// Returns the conversation with a marker in place of every media item.
    pub fn with_marks(&self) -> Self {
        let mut marked = self.clone();
        for message in marked.list.iter_mut().filter_map(Slot::open_mut) {
            if let Content::Parts(parts) = &mut message.content {
                for part in parts.iter_mut().filter(|part| matches!(part, Part::Media(_))) {
                    *part = Part::Text(MEDIA_MARK);
                }
            }
        }
        marked
    }

    pub fn to_jinja(&self) -> Jinja {
        Slot::to_jinja(&self.list)
    }
}

impl<'a> Message<'a> {
    fn of_text(role: Cow<'a, str>, text: impl Into<Cow<'a, str>>) -> Self {
        Self {
            role,
            content: Content::Text(text.into()),
            content_last: false,
            has_media: false,
            fields: Vec::new(),
        }
    }

    fn read(message: &'a Json, format: ContentFormat, release: SglangRelease) -> Result<Self, ChatError> {
        let object = message.as_object();
        let object = object.ok_or_else(|| invalid("messages", "every message must be an object"))?;
        let name = object.get("role").and_then(Json::as_str);
        let role = role(name.ok_or_else(|| invalid("messages", "every message must have a role, as a string"))?)?;
        let mut out = Self::of_text(role, "");
        match object.get("content") {
            None | Some(Json::Null) if out.role != "user" => {}
            Some(Json::String(text)) => out.content = Content::Text(text.into()),
            Some(Json::Array(parts)) => {
                let parts = parts.iter().map(|part| read_part(part, &out.role));
                let parts: Vec<Part<'a>> = parts.filter_map(Result::transpose).collect::<Result<_, _>>()?;
                out.has_media = parts.iter().any(|part| matches!(part, Part::Media(_)));
                out.content_last = format == ContentFormat::OpenAi;
                out.content = content_of(parts, &out.role, format);
            }
            _ => return Err(invalid("messages", "content must be a string or a list of parts")),
        }
        if out.role != "user" {
            out.fields = read_fields(object, &out.role, release)?;
        }
        Ok(out)
    }
}

impl Reading for Message<'_> {
    fn is_settled(&self) -> bool {
        !self.has_media
    }

    fn to_jinja(&self) -> Jinja {
        let content = match &self.content {
            Content::Text(text) => Jinja::from(text.as_ref()),
            Content::Parts(parts) => parts.iter().map(Part::to_jinja).collect::<Vec<_>>().into(),
        };
        let mut pairs = vec![("role", Jinja::from(self.role.as_ref()))];
        let (before, after) = if self.content_last {
            (None, Some(content))
        } else {
            (Some(content), None)
        };
        pairs.extend(before.map(|content| ("content", content)));
        pairs.extend(self.fields.iter().cloned());
        pairs.extend(after.map(|content| ("content", content)));
        mapping(pairs)
    }
}

impl Part<'_> {
    fn to_jinja(&self) -> Jinja {
        match self {
            Part::Text(text) => mapping([("type", "text".into()), ("text", Jinja::from(*text))]),
            Part::Media(kind) => mapping([("type", Jinja::from(*kind))]),
            Part::ToolReference(name) => mapping([("type", "tool_reference".into()), ("name", to_jinja(name))]),
        }
    }
}

fn role(name: &str) -> Result<Cow<'_, str>, ChatError> {
    if name == "user" || ROLES.contains(&name) {
        return Ok(name.into());
    }
    let lower = name.to_lowercase();
    if ROLES.contains(&lower.as_str()) {
        return Ok(lower.into());
    }
    Err(invalid("messages", "a message has an unknown role"))
}

/// Reads a content part. `None` for reasoning, which SGLang leaves out of the content.
fn read_part<'a>(part: &'a Json, role: &str) -> Result<Option<Part<'a>>, ChatError> {
    Ok(Some(match part["type"].as_str() {
        Some("text") => {
            let text = part["text"].as_str();
            Part::Text(text.ok_or_else(|| invalid("messages", "a text part's text must be a string"))?)
        }
        Some("image_url") => Part::Media("image"),
        Some("video_url") => Part::Media("video"),
        Some("audio_url" | "input_audio") => Part::Media("audio"),
        Some("tool_reference") => Part::ToolReference(&part["name"]),
        Some("thinking" | "reasoning") if role == "assistant" => return Ok(None),
        _ => return Err(invalid("messages", "a content part has an unsupported type")),
    }))
}

/// Joins texts with spaces: in all messages for a template that expects a string, and in tool results for any template.
fn content_of<'a>(parts: Vec<Part<'a>>, role: &str, format: ContentFormat) -> Content<'a> {
    let all_text = parts.iter().all(|part| matches!(part, Part::Text(_)));
    if format == ContentFormat::OpenAi && !(role == "tool" && all_text) {
        return Content::Parts(parts);
    }
    let texts = parts.iter().filter_map(|part| match part {
        Part::Text(text) => Some(*text),
        Part::Media(_) | Part::ToolReference(_) => None,
    });
    Content::Text(texts.collect::<Vec<_>>().join(" ").into())
}

/// Returns the fields other than role and content, in SGLang's order. Unknown fields are dropped.
fn read_fields(
    message: &Map<String, Json>,
    role: &str,
    release: SglangRelease,
) -> Result<Vec<(&'static str, Jinja)>, ChatError> {
    const FIELDS: [&str; 7] = [
        "tool_call_id",
        "name",
        "phase",
        REASONING,
        "tool_calls",
        "tools",
        "prefix",
    ];
    let mut fields = Vec::new();
    for name in FIELDS {
        let Some(value) = message.get(name).filter(|v| !v.is_null()) else {
            if name == REASONING && role == "assistant" && release >= SglangRelease::V1_0 {
                fields.extend(other_reasoning(message).map(|text| (name, text.into())));
            }
            continue;
        };
        let value = match (name, value) {
            ("tool_calls", Json::Array(calls)) => calls.iter().map(tool_call).collect::<Result<Vec<_>, _>>()?.into(),
            ("tools", Json::Array(tools)) => {
                let tools = tools.iter().map(|tool| tools::read(tool, release, false));
                tools.collect::<Result<Vec<_>, ChatError>>()?.into()
            }
            ("tool_calls" | "tools", _) => return Err(invalid("messages", "tool_calls and tools must be lists")),
            (_, value) => to_jinja(value),
        };
        fields.push((name, value));
    }
    Ok(fields)
}

/// The reasoning of a message without `reasoning_content`: its `reasoning`, or else its parts of that kind.
fn other_reasoning(message: &Map<String, Json>) -> Option<String> {
    if let Some(Json::String(text)) = message.get("reasoning") {
        return Some(text.clone());
    }
    let parts = message.get("content")?.as_array()?.iter();
    let thoughts = parts.filter(|part| part["type"] == "thinking" || part["type"] == "reasoning");
    let texts: Vec<&str> = thoughts
        .filter_map(|part| part["thinking"].as_str().or(part["text"].as_str()))
        .collect();
    (!texts.is_empty()).then(|| texts.concat())
}

/// Converts a tool call. Fields that the client left out are null, and the arguments must be a JSON object.
fn tool_call(call: &Json) -> Result<Jinja, ChatError> {
    let function = call.get("function").filter(|function| function.is_object());
    let function = function.ok_or_else(|| invalid("messages", "every tool call must have a function object"))?;
    let arguments = match &function["arguments"] {
        Json::String(text) => match crate::parse_json(text.as_bytes()) {
            Ok(parsed @ Json::Object(_)) => to_jinja(&parsed),
            Ok(_) | Err(_) => {
                return Err(invalid(
                    "messages",
                    "the arguments of a tool call must be a JSON object",
                ));
            }
        },
        other => to_jinja(other),
    };
    let function = mapping([("name", to_jinja(&function["name"])), ("arguments", arguments)]);
    Ok(mapping([
        ("id", to_jinja(&call["id"])),
        ("index", to_jinja(&call["index"])),
        ("type", "function".into()),
        ("function", function),
    ]))
}
