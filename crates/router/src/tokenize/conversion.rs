//! The chat that a pool's engines derive from a body. Engine families convert `/v1/messages` and `/v1/responses` in different ways.

pub(crate) mod for_engines;

use cairn_facts::{ChatKind, ChatSettings};
use cairn_tokens::{ChatRules, ModelTokens};

use crate::api::{Conversation, Endpoint};
use crate::body::{FullChat, Source, sglang, vllm};
use crate::fleet::chat_rules::{RuleSet, or_default};

/// What the conversion depends on.
#[derive(Clone, Copy)]
pub(crate) struct Converters<'a> {
    /// `None` if the engines make prompts in different ways.
    pub kind: Option<ChatKind>,
    pub settings: &'a [ChatSettings],
    pub rules: RuleSet,
    /// The model's tokenizer and templates, if loaded.
    pub tokens: Option<&'a ModelTokens>,
}

impl Converters<'_> {
    /// The chat of a body; `None` if only engines can render the body.
    pub(crate) fn chat(&self, endpoint: Endpoint, source: &Source<'_>) -> Option<FullChat> {
        if source.body.has_too_many_arguments() {
            return None;
        }
        let mut chat = match endpoint.api().prompt.conversation() {
            None => self.unconverted(source)?,
            Some(conversation) => self.converted(conversation, source)?,
        };
        chat.new_bytes = source.new_bytes();
        Some(chat)
    }

    fn unconverted(&self, source: &Source<'_>) -> Option<FullChat> {
        let mut chat = FullChat::read(source)?;
        if self.rules.reads_thinking() {
            chat.options.extend(source.body.object(&["thinking"]));
        }
        Some(chat)
    }

    fn converted(&self, conversation: Conversation, source: &Source<'_>) -> Option<FullChat> {
        match (conversation, self.kind?) {
            // Here both families have further rules for models with the Harmony format.
            (Conversation::Responses, _) if self.tokens.is_some_and(ModelTokens::is_harmony_model) => None,
            (Conversation::Responses, ChatKind::Vllm) => {
                let mut chat = vllm::chat_of_responses(source)?;
                // Here vLLM adds the special tokens again that the chat template has already added.
                chat.set("add_special_tokens", true);
                Some(chat)
            }
            (Conversation::Messages, ChatKind::Vllm) => self.vllm_messages(source),
            (Conversation::Messages | Conversation::Responses, ChatKind::Sglang) => {
                let converters = or_default(self.settings).map(|settings| self.sglang_converter(settings));
                sglang::chat_of(conversation, source, &Vec::from_iter(converters))
            }
        }
    }

    fn vllm_messages(&self, source: &Source<'_>) -> Option<FullChat> {
        let mut chat = vllm::chat_of_messages(source, self.settings)?;
        if chat.option("reasoning_effort") == "none"
            && let Some(tokens) = self.tokens
        {
            chat.set("reasoning_effort", tokens.effort_without_thinking());
        }
        if vllm::has_later_system(&chat) && !self.keeps_later_system(ChatRules::Vllm)? {
            vllm::merge_system(source, &mut chat);
        }
        Some(chat)
    }

    /// How an SGLang engine with these settings converts bodies.
    fn sglang_converter(&self, settings: ChatSettings) -> sglang::Converter {
        let release = sglang::Release::of(&settings);
        let of_template = || self.keeps_later_system(ChatRules::Sglang(release.chat_rules()));
        sglang::Converter {
            release,
            reasoning_parser: settings.reasoning_parser,
            keeps_later_system: settings.supports_inline_system.or_else(of_template),
            reads_reasoning: self.tokens.and_then(|tokens| tokens.reads_reasoning().ok()),
        }
    }

    /// Whether engines leave system messages in the middle of a conversation in place. `None` without the chat template.
    fn keeps_later_system(&self, rules: ChatRules) -> Option<bool> {
        self.tokens?.keeps_later_system(rules).ok()
    }
}

#[cfg(test)]
mod sessions;
#[cfg(test)]
mod tests;
