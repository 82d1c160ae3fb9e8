//! Renders chats in the Harmony format, as vLLM 0.32 does for models of the type `gpt_oss`. vLLM ignores these models'
//! chat template.
//!
//! A prompt is a sequence of marks (special tokens) and texts. Each text is encoded separately, and a special token that
//! occurs in a text is encoded like any other text.

mod messages;
mod schema;

use crate::Token;
use crate::error::ChatError;
use crate::items::{Items, NO_ITEMS};
use crate::request::{ChatRequest, invalid};
use serde_json::Value as Json;
use std::fmt::Write;

/// `model_type` of the models that use this format.
pub(crate) const MODEL_TYPE: &str = "gpt_oss";

/// A special token that structures the prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    Start,
    Channel,
    Message,
    End,
    Call,
}

/// One piece of a prompt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Piece {
    Mark(Mark),
    Text(String),
}

/// The ids of the marks in one vocabulary.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Marks([Token; 5]);

impl Marks {
    const NAMES: [&str; 5] = ["<|start|>", "<|channel|>", "<|message|>", "<|end|>", "<|call|>"];

    /// Finds the marks. `None` if the vocabulary lacks one.
    pub fn find(id: impl Fn(&str) -> Option<Token>) -> Option<Self> {
        let mut ids = [0; 5];
        for (found, name) in ids.iter_mut().zip(Self::NAMES) {
            *found = id(name)?;
        }
        Some(Self(ids))
    }

    pub fn id(&self, mark: Mark) -> Token {
        self.0[mark as usize]
    }
}

/// Renders a request. `today` is the date that the engine shows to the model.
pub(crate) fn render(
    request: &ChatRequest<'_>,
    tools: Option<&dyn Items>,
    today: &str,
) -> Result<Vec<Piece>, ChatError> {
    let functions = Vec::from_iter(tools.unwrap_or(&NO_ITEMS).iter().map(|tool| tool.json));
    let all = Vec::from_iter(request.messages.iter().map(|message| message.json));
    let (instructions, rest) = messages::split_instructions(&all)?;
    let mut out = Pieces::default();
    out.message("system", &system_text(request, !functions.is_empty(), today)?);
    if instructions.as_ref().is_some_and(|text| !text.is_empty()) || !functions.is_empty() {
        let mut sections = Vec::new();
        sections.extend(instructions.map(|text| messages::instructions_text(&text)));
        if !functions.is_empty() {
            sections.push(tools_text(&functions)?);
        }
        out.message("developer", &sections.join("\n\n"));
    }
    messages::render(rest, &mut out)?;
    out.mark(Mark::Start);
    out.text("assistant");
    Ok(out.0)
}

/// Collects the pieces of a prompt.
#[derive(Default)]
struct Pieces(Vec<Piece>);

impl Pieces {
    fn mark(&mut self, mark: Mark) {
        self.0.push(Piece::Mark(mark));
    }

    fn text(&mut self, text: &str) {
        if !text.is_empty() {
            self.0.push(Piece::Text(text.to_owned()));
        }
    }

    /// A message without a channel.
    fn message(&mut self, author: &str, text: &str) {
        self.whole(author, None, &[text], Mark::End);
    }

    fn whole(&mut self, author: &str, channel: Option<&str>, texts: &[&str], end: Mark) {
        self.mark(Mark::Start);
        self.text(author);
        if let Some(channel) = channel {
            self.mark(Mark::Channel);
            self.text(channel);
        }
        self.mark(Mark::Message);
        for text in texts {
            self.text(text);
        }
        self.mark(end);
    }
}

fn system_text(request: &ChatRequest<'_>, has_functions: bool, today: &str) -> Result<String, ChatError> {
    let effort = match request.reasoning_effort.map(Json::as_str) {
        None => "medium",
        Some(Some(level @ ("low" | "medium" | "high"))) => level,
        Some(_) => {
            return Err(invalid(
                "reasoning_effort",
                "must be low, medium or high for this model",
            ));
        }
    };
    let mut text = format!(
        "You are ChatGPT, a large language model trained by OpenAI.\nKnowledge cutoff: 2024-06\nCurrent date: {today}\n\n\
         Reasoning: {effort}\n\n\
         # Valid channels: analysis, commentary, final. Channel must be included for every message."
    );
    if has_functions {
        text.push_str("\nCalls to these tools must go to the commentary channel: 'functions'.");
    }
    Ok(text)
}

/// Describes functions as TypeScript declarations.
fn tools_text(tools: &[&Json]) -> Result<String, ChatError> {
    let mut out = "# Tools\n\n## functions\n\nnamespace functions {\n\n".to_owned();
    for tool in tools {
        let function = &tool["function"];
        let name = function["name"].as_str();
        let name = name.ok_or_else(|| invalid("tools", "every function must have a name, as a string"))?;
        for line in function["description"].as_str().unwrap_or_default().lines() {
            let _ = writeln!(out, "// {line}");
        }
        match &function["parameters"] {
            Json::Null => {
                let _ = write!(out, "type {name} = () => any;\n\n");
            }
            schema => {
                let _ = write!(out, "type {name} = (_: {}) => any;\n\n", schema::typescript(schema)?);
            }
        }
    }
    out.push_str("} // namespace functions");
    Ok(out)
}
