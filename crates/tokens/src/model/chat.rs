//! Encodes conversations.

use super::{ModelTokens, Prompt, PromptEnd, Rendered, Terms};
use crate::Token;
use crate::error::{ChatError, EncodeError};
use crate::format::ContentFormat;
use crate::harmony::{self, Marks, Piece};
use crate::passes;
use crate::request::{ChatRequest, ChatRules, PlainMessage};
use serde_json::{Map, Value, json};
use std::sync::atomic::Ordering;

impl ModelTokens {
    /// Encodes a conversation as `/v1/chat/completions` does.
    ///
    /// # Errors
    /// [`ChatError`]; engines respond to these errors with status 400.
    pub fn encode_chat(&self, request: &ChatRequest<'_>) -> Result<Prompt, ChatError> {
        self.chat(request, None)
    }

    /// Encodes a conversation within a budget, see [`Self::encode_prompt_within`].
    ///
    /// # Errors
    /// As [`Self::encode_chat`].
    pub fn encode_chat_within(&self, request: &ChatRequest<'_>, terms: &mut Terms<'_>) -> Result<Prompt, ChatError> {
        self.chat(request, Some(terms))
    }

    /// Encodes a conversation that consists only of roles and texts, with default options. Gives the same ids as
    /// [`Self::encode_chat`] for a fraction of the work.
    ///
    /// # Errors
    /// As [`Self::encode_chat`].
    pub fn encode_plain_within(
        &self,
        rules: ChatRules,
        messages: &[PlainMessage<'_>],
        terms: &mut Terms<'_>,
    ) -> Result<Prompt, ChatError> {
        if self.uses_harmony(rules) {
            let messages: Vec<Value> = messages
                .iter()
                .map(|message| json!({"role": message.role, "content": message.content}))
                .collect();
            let request = ChatRequest {
                messages: &messages,
                ..ChatRequest::default()
            };
            return self.chat(&request, Some(terms));
        }
        let text = self.templates.render_plain(rules, messages)?;
        Ok(self.encode(&text, text.len(), false, Some(terms))?)
    }

    /// Renders a conversation that consists only of roles and texts with the chat template.
    ///
    /// # Errors
    /// As [`Self::encode_chat`].
    pub fn render_plain(&self, rules: ChatRules, messages: &[PlainMessage<'_>]) -> Result<String, ChatError> {
        self.templates.render_plain(rules, messages)
    }

    /// Renders a conversation with the chat template.
    ///
    /// # Errors
    /// As [`Self::encode_chat`].
    pub fn render_chat(&self, request: &ChatRequest<'_>) -> Result<Rendered, ChatError> {
        self.templates.render(request, None)
    }

    /// Renders a conversation as if [`crate::LoadOptions::chat_template`] were `source`, for tests of many templates. A
    /// template can end the process, so `source` must never come from a client.
    ///
    /// # Errors
    /// As [`Self::encode_chat`].
    pub fn render_chat_with(&self, source: &str, request: &ChatRequest<'_>) -> Result<Rendered, ChatError> {
        self.templates.with_configured(source)?.render(request, None)
    }

    /// Renders the chat template with variables that the caller has prepared, and encodes the text.
    ///
    /// # Errors
    /// As [`Self::encode_chat`].
    pub fn encode_template(&self, variables: &Map<String, Value>) -> Result<Vec<Token>, ChatError> {
        let text = self.templates.render_variables(variables)?;
        Ok(self.encode_prompt(&text, false)?)
    }

    /// The form in which an engine passes message content to the chat template.
    ///
    /// # Errors
    /// [`ChatError::NoTemplate`] if the model has no template, and [`ChatError::Template`] if the template doesn't
    /// compile.
    pub fn content_format(&self, rules: ChatRules) -> Result<ContentFormat, ChatError> {
        self.templates.content_format(rules)
    }

    /// Whether an engine passes system messages in the middle of a chat of `/v1/messages` to the chat template.
    /// Otherwise the engine moves these texts to the start.
    ///
    /// # Errors
    /// As [`Self::content_format`].
    pub fn keeps_later_system(&self, rules: ChatRules) -> Result<bool, ChatError> {
        self.templates.keeps_later_system(rules)
    }

    /// Whether the chat template reads the `reasoning_content` of messages.
    ///
    /// # Errors
    /// As [`Self::content_format`].
    pub fn reads_reasoning(&self) -> Result<bool, ChatError> {
        self.templates.reads_reasoning()
    }

    /// The `reasoning_effort` with which vLLM renders a chat of `/v1/messages` whose client turned thinking off: `low` if
    /// the model doesn't know `none`, or takes it for another level.
    pub fn effort_without_thinking(&self) -> &'static str {
        self.effort_without_thinking.get_or_init(|| {
            let messages = vec![json!({"role": "user", "content": "Hi"})];
            let ids = |effort: &str| {
                let effort = Value::from(effort);
                let request = ChatRequest {
                    messages: &messages,
                    reasoning_effort: Some(&effort),
                    add_generation_prompt: true,
                    ..ChatRequest::default()
                };
                self.encode_chat(&request).map(|prompt| prompt.ids).ok()
            };
            let none = ids("none");
            let is_other_level = || {
                ["low", "medium", "high", "xhigh", "max"]
                    .iter()
                    .any(|level| ids(level) == none)
            };
            if none.is_none() || is_other_level() {
                "low"
            } else {
                "none"
            }
        })
    }

    /// Whether an engine renders this model's chats in the Harmony format instead of the chat template.
    pub fn uses_harmony(&self, rules: ChatRules) -> bool {
        rules == ChatRules::Vllm && self.harmony.is_some()
    }

    /// Whether this is a model of the Harmony format, whichever engine serves it.
    pub fn is_harmony_model(&self) -> bool {
        self.harmony.is_some()
    }

    fn chat(&self, request: &ChatRequest<'_>, mut terms: Option<&mut Terms<'_>>) -> Result<Prompt, ChatError> {
        if let (ChatRules::Vllm, Some(marks)) = (request.rules, &self.harmony) {
            let marks = marks.as_ref().map_err(|()| ChatError::NoTemplate)?;
            return self.harmony(request, marks, terms);
        }
        let mut marks = passes::Marks {
            scope: self.scope_of_segments(terms.as_deref()),
            list: Vec::new(),
        };
        let has_memos = request.messages.iter().any(|message| message.memo.is_some());
        let reuses_passes = has_memos && !self.vocabulary.has_mismatch.load(Ordering::Relaxed);
        let rendered = self.templates.render(request, reuses_passes.then_some(&mut marks))?;
        let text = &rendered.text;
        let special = request.add_special_tokens && request.rules == ChatRules::Vllm;
        let mut prompt = match rendered.known_bytes {
            None if !marks.list.is_empty() => self.encode_marked(text, &marks, special, terms.as_deref_mut())?,
            None => self.encode(text, text.len(), special, terms.as_deref_mut())?,
            Some(known) => {
                let safe = self.vocabulary.splitter.safe_prefix(text, known);
                let mut prompt = self.encode(text, safe, special, terms.as_deref_mut())?;
                if prompt.end != PromptEnd::Budget {
                    prompt.end = PromptEnd::Media;
                }
                prompt
            }
        };
        if prompt.end == PromptEnd::Whole && !rendered.appended.is_empty() {
            let appended = self.encode(&rendered.appended, rendered.appended.len(), false, terms)?;
            prompt.ids.extend(appended.ids);
            prompt.end = appended.end;
        }
        if prompt.end == PromptEnd::Whole
            && let Some(truncate) = request.truncate.filter(|_| request.rules == ChatRules::Vllm)
        {
            truncate.apply(&mut prompt.ids);
        }
        Ok(prompt)
    }

    /// Encodes a conversation in the Harmony format.
    fn harmony(
        &self,
        request: &ChatRequest<'_>,
        marks: &Marks,
        mut terms: Option<&mut Terms<'_>>,
    ) -> Result<Prompt, ChatError> {
        let tools = self.templates.tools_for_vllm(request);
        let pieces = harmony::render(request, tools, &self.templates.today())?;
        let mut prompt = Prompt {
            ids: Vec::new(),
            end: PromptEnd::Whole,
        };
        for piece in &pieces {
            let text = match piece {
                Piece::Mark(mark) => {
                    prompt.ids.push(marks.id(*mark));
                    continue;
                }
                Piece::Text(text) => text,
            };
            let parts = self
                .vocabulary
                .splitter
                .without_added_tokens(text)
                .ok_or(EncodeError::Tokenizer {
                    reason: "the text contains a special token that can't be encoded as text".to_owned(),
                })?;
            for part in parts {
                let encoded = self.encode(part, part.len(), false, terms.as_deref_mut())?;
                prompt.ids.extend(encoded.ids);
                if encoded.end != PromptEnd::Whole {
                    prompt.end = encoded.end;
                    return Ok(prompt);
                }
            }
        }
        Ok(prompt)
    }
}

impl Prompt {
    /// Keeps the ids that both prompts start with. If the prompts differ only in what engines render in several ways,
    /// these ids are certain.
    pub fn keep_common(&mut self, other: &Self) {
        let same = self.ids.iter().zip(&other.ids).take_while(|(a, b)| a == b).count();
        if same == self.ids.len() && same == other.ids.len() && self.end == other.end {
            return;
        }
        // The last common token may still depend on the following text.
        self.ids.truncate(same.saturating_sub(1));
        if self.end != PromptEnd::Budget {
            self.end = PromptEnd::Difference;
        }
    }
}
