//! The fields of a chat request that determine the prompt.

use crate::Token;
use crate::error::ChatError;
use crate::items::{Items, NO_ITEMS};
use serde_json::{Map, Value};
use std::borrow::Cow;

/// The engine whose rules make a prompt of a chat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum ChatRules {
    /// vLLM 0.32, which renders models of the type `gpt_oss` in the Harmony format, and others with the chat template.
    #[default]
    Vllm,
    /// SGLang, which uses the chat template for all models.
    Sglang(SglangRelease),
}

/// The releases of SGLang that render chats in different ways, from the oldest to the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SglangRelease {
    /// 0.5.23.
    V0_5,
    /// 1.0.1.
    V1_0,
}

/// The fields of a chat request that determine the prompt, borrowed from the parsed body.
#[derive(Debug, Clone, Copy)]
pub struct ChatRequest<'a> {
    /// The engine whose rules apply.
    pub rules: ChatRules,
    /// `messages`: the conversation.
    pub messages: &'a dyn Items,
    /// `tools`; `None` if absent or null.
    pub tools: Option<&'a dyn Items>,
    /// [`Self::KEEPS_SCHEMAS`].
    pub keeps_schemas: bool,
    /// `tool_choice`: `"none"`, `"auto"`, `"required"` or an object that names a function.
    pub tool_choice: Option<&'a Value>,
    /// `documents`, for retrieval templates.
    pub documents: Option<&'a Value>,
    /// `reasoning_effort`: a level, or with SGLang also a number.
    pub reasoning_effort: Option<&'a Value>,
    /// `reasoning`: SGLang's object with an effort.
    pub reasoning: Option<&'a Value>,
    /// `thinking`: an object as in Anthropic's API, which SGLang reads since 1.0.1.
    pub thinking: Option<&'a Value>,
    /// `add_generation_prompt`; engines default to true.
    pub add_generation_prompt: bool,
    /// `continue_final_message`: whether the last message is left open, for the model to continue.
    pub continue_final_message: bool,
    /// `add_special_tokens`; engines default to false, since the template contains the special tokens.
    pub add_special_tokens: bool,
    /// `chat_template`: the name of one of the model's templates, or a template that only engines render.
    pub chat_template: Option<&'a str>,
    /// `chat_template_kwargs`.
    pub chat_template_kwargs: Option<&'a Map<String, Value>>,
    /// `truncate_prompt_tokens` and `truncation_side`.
    pub truncate: Option<Truncate>,
}

/// A message that consists only of a role and a text, as most messages do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlainMessage<'a> {
    /// `role`.
    pub role: Cow<'a, str>,
    /// `content`.
    pub content: Cow<'a, str>,
}

/// Limits the number of prompt tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Truncate {
    /// Number of tokens to keep.
    pub keep: usize,
    /// Whether tokens are removed from the start of the prompt; otherwise from the end.
    pub from_left: bool,
}

impl Default for ChatRequest<'_> {
    fn default() -> Self {
        Self {
            rules: ChatRules::default(),
            messages: &NO_ITEMS,
            tools: None,
            keeps_schemas: false,
            tool_choice: None,
            documents: None,
            reasoning_effort: None,
            reasoning: None,
            thinking: None,
            add_generation_prompt: false,
            continue_final_message: false,
            add_special_tokens: false,
            chat_template: None,
            chat_template_kwargs: None,
            truncate: None,
        }
    }
}

impl<'a> ChatRequest<'a> {
    /// A member that no engine has. It marks a chat that stands for a body of `/v1/responses`, where SGLang doesn't rewrite
    /// the schemas of tools.
    pub const KEEPS_SCHEMAS: &'static str = "cairn_keeps_schemas";

    /// Reads the body of a `/v1/chat/completions` or `/tokenize` request, for vLLM's rules.
    pub fn from_body(body: &'a Value) -> Result<Self, ChatError> {
        let body = body
            .as_object()
            .ok_or_else(|| invalid("body", "must be a JSON object"))?;
        let messages = match body.get("messages") {
            Some(Value::Array(list)) => list,
            Some(_) => return Err(invalid("messages", "must be a list of messages")),
            None => return Err(invalid("messages", "is missing")),
        };
        let tools = match body.get("tools") {
            Some(Value::Array(list)) => Some(list as &dyn Items),
            Some(_) | None => None,
        };
        Self::from_parts(messages, tools, body)
    }

    /// Like [`Self::from_body`], for a body whose lists of messages and tools were read apart from the other members.
    pub fn from_parts(
        messages: &'a dyn Items,
        tools: Option<&'a dyn Items>,
        body: &'a Map<String, Value>,
    ) -> Result<Self, ChatError> {
        if tools.is_none() && body.get("tools").is_some_and(|tools| !tools.is_null()) {
            return Err(invalid("tools", "must be a list of tools"));
        }
        let chat_template_kwargs = match body.get("chat_template_kwargs") {
            None | Some(Value::Null) => None,
            Some(Value::Object(map)) => Some(map),
            Some(_) => return Err(invalid("chat_template_kwargs", "must be an object")),
        };
        let set = |name: &str| body.get(name).filter(|v| !v.is_null());
        Ok(Self {
            rules: ChatRules::Vllm,
            messages,
            tools,
            keeps_schemas: tools.is_some() && body.contains_key(Self::KEEPS_SCHEMAS),
            tool_choice: set("tool_choice"),
            documents: set("documents"),
            reasoning_effort: set("reasoning_effort"),
            reasoning: set("reasoning"),
            thinking: set("thinking"),
            add_generation_prompt: flag(body, "add_generation_prompt", true)?,
            continue_final_message: flag(body, "continue_final_message", false)?,
            add_special_tokens: flag(body, "add_special_tokens", false)?,
            chat_template: text(body, "chat_template")?,
            chat_template_kwargs,
            truncate: Truncate::from_body(body)?,
        })
    }

    /// The same request for the rules of another engine.
    #[must_use]
    pub fn with_rules(self, rules: ChatRules) -> Self {
        Self { rules, ..self }
    }

    /// Whether `tool_choice` forbids tool calls.
    pub(crate) fn forbids_tools(&self) -> bool {
        self.tool_choice.is_some_and(|choice| choice == "none")
    }
}

impl Truncate {
    /// Reads `truncate_prompt_tokens` and `truncation_side`. The value -1 (the model's limit) gives `None`, since the
    /// engine applies that limit.
    pub fn from_body(body: &Map<String, Value>) -> Result<Option<Self>, ChatError> {
        let keep = match body.get("truncate_prompt_tokens") {
            None | Some(Value::Null) => return Ok(None),
            Some(v) => v
                .as_i64()
                .ok_or_else(|| invalid("truncate_prompt_tokens", "must be an integer"))?,
        };
        // vLLM truncates on the left by default.
        let from_left = text(body, "truncation_side")?.is_none_or(|side| side == "left");
        Ok(usize::try_from(keep).ok().map(|keep| Self { keep, from_left }))
    }

    pub(crate) fn apply(self, ids: &mut Vec<Token>) {
        if self.from_left {
            ids.drain(..ids.len().saturating_sub(self.keep));
        } else {
            ids.truncate(self.keep);
        }
    }
}

pub(crate) fn invalid(field: &'static str, reason: impl Into<String>) -> ChatError {
    ChatError::Invalid {
        field,
        reason: reason.into(),
    }
}

fn flag(body: &Map<String, Value>, name: &'static str, default: bool) -> Result<bool, ChatError> {
    match body.get(name) {
        None => Ok(default),
        Some(Value::Bool(b)) => Ok(*b),
        Some(_) => Err(invalid(name, "must be true or false")),
    }
}

fn text<'a>(body: &'a Map<String, Value>, name: &'static str) -> Result<Option<&'a str>, ChatError> {
    match body.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(s)) => Ok(Some(s)),
        Some(_) => Err(invalid(name, "must be a string")),
    }
}
