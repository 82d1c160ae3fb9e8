//! The input of the tokenizer: the texts or the chat of one request.

use cairn_tokens::ModelTokens;
use serde_json::Value;

use super::kinds::{Kind, Kinds};
use crate::body::{FullChat, Turns};

/// Maximum number of bytes of a prompt's text that policies read.
const TEXT_BYTES_MAX: usize = 64 * 1024;

/// Most messages of a chat that is rendered on an I/O thread. Some models' templates search the chat for each message.
const INLINE_MESSAGES_MAX: usize = 256;
/// Most JSON values of such a chat. Numbers and empty values have no text, but a template prints them.
const INLINE_VALUES_MAX: usize = 16_384;
/// Longest text of such a chat. If the router has seen the text before, rendering it and finding its ids takes about 1 ms.
const INLINE_BYTES_MAX: usize = 1 << 20;

/// The input of the tokenizer.
#[derive(Clone, Debug)]
pub(crate) enum EncodeInput {
    /// The prompts of a text completion.
    Texts {
        /// The prompts.
        texts: Vec<String>,
        /// Whether the tokenizer adds special tokens.
        add_special: bool,
    },
    /// A chat whose messages consist of roles and texts only.
    PlainChat(Turns),
    /// Any other chat.
    Chat(Box<FullChat>),
}

impl EncodeInput {
    /// A chat of the router itself, as the body of a chat completion.
    pub(super) fn chat(body: Value) -> Self {
        Self::Chat(Box::new(FullChat::of(body)))
    }

    /// The features of the prompt that engines may render differently.
    pub(crate) fn kinds(&self) -> Kinds {
        match self {
            Self::Texts { .. } => Kinds::default().with(Kind::Text, true),
            Self::PlainChat(_) => Kinds::default().with(Kind::Text, true).with(Kind::Chat, true),
            Self::Chat(chat) => Kinds::of_chat(chat),
        }
    }

    /// Whether the input has media, or parts of an unknown type.
    pub(crate) fn has_items(&self) -> bool {
        match self {
            Self::Texts { .. } | Self::PlainChat(_) => false,
            Self::Chat(chat) => chat.messages.0.iter().any(|message| message.has_item),
        }
    }

    /// Length of all texts in bytes.
    pub(crate) fn byte_len(&self) -> usize {
        match self {
            Self::Texts { texts, .. } => texts.iter().map(String::len).sum(),
            Self::PlainChat(turns) => turns.byte_len(),
            Self::Chat(chat) => chat.size().text_bytes,
        }
    }

    /// Length of the texts that probably have to be encoded, in bytes.
    pub(super) fn new_bytes(&self) -> usize {
        match self {
            Self::Texts { .. } | Self::PlainChat(_) => self.byte_len(),
            Self::Chat(chat) => chat.new_bytes,
        }
    }

    /// Whether the template may take too long for an I/O thread, however little of the text is new.
    pub(super) fn has_many_parts(&self) -> bool {
        match self {
            Self::Texts { .. } => false,
            Self::PlainChat(turns) => turns.count() > INLINE_MESSAGES_MAX,
            Self::Chat(chat) => {
                let size = chat.size();
                chat.messages.0.len() > INLINE_MESSAGES_MAX
                    || size.values > INLINE_VALUES_MAX
                    || size.text_bytes > INLINE_BYTES_MAX
            }
        }
    }

    /// The prompt's text, at most [`TEXT_BYTES_MAX`] bytes from the start. Equal conversations give equal texts,
    /// whatever the order of the JSON keys.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        match self {
            Self::Texts { texts, .. } => {
                for text in texts {
                    push_text(&mut out, text);
                }
            }
            Self::PlainChat(turns) => {
                for message in turns.messages() {
                    for text in [&message.role, "\n", &message.content, "\n"] {
                        push_text(&mut out, text);
                    }
                }
            }
            Self::Chat(chat) => {
                for message in chat.messages.json() {
                    push_text(&mut out, message["role"].as_str().unwrap_or_default());
                    push_text(&mut out, "\n");
                    match &message["content"] {
                        Value::String(text) => push_text(&mut out, text),
                        Value::Array(parts) => {
                            for part in parts {
                                push_text(&mut out, part["text"].as_str().unwrap_or_default());
                            }
                        }
                        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {}
                    }
                    push_text(&mut out, "\n");
                }
            }
        }
        out
    }

    /// Whether a single text is longer than any prompt of `tokens_max` tokens can be.
    pub(super) fn surely_longer_than(&self, tokens: &ModelTokens, tokens_max: usize) -> bool {
        match self {
            Self::Texts { texts, .. } => texts.iter().any(|text| tokens.surely_longer_than(text, tokens_max)),
            Self::PlainChat(turns) => {
                let messages = turns.messages();
                messages
                    .iter()
                    .any(|m| tokens.surely_longer_than(&m.content, tokens_max))
            }
            Self::Chat(chat) => {
                let longer = |value: &Value| value.as_str().is_some_and(|t| tokens.surely_longer_than(t, tokens_max));
                chat.messages.json().any(|message| {
                    longer(&message["content"])
                        || message["content"]
                            .as_array()
                            .into_iter()
                            .flatten()
                            .any(|part| longer(&part["text"]))
                })
            }
        }
    }
}

fn push_text(out: &mut String, text: &str) {
    out.push_str(start(text, TEXT_BYTES_MAX.saturating_sub(out.len())));
}

/// The part of a text that policies read.
pub(crate) fn start_of(text: &str) -> &str {
    start(text, TEXT_BYTES_MAX)
}

/// The longest start of `text` with at most `bytes_max` bytes.
fn start(text: &str, bytes_max: usize) -> &str {
    let mut end = bytes_max.min(text.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::ScannedBody;

    fn chat(json: &str) -> EncodeInput {
        EncodeInput::chat(serde_json::from_str(json).unwrap())
    }

    #[test]
    fn equal_chats_have_equal_texts() {
        let a = chat(r#"{"messages":[{"role":"user","content":"hi"}]}"#);
        let b = chat(r#"{"messages":[{"content":[{"type":"text","text":"hi"}],"role":"user"}]}"#);
        assert_eq!(a.text(), b.text());
        let body = ScannedBody::new(r#"{"messages":[{"content":"h\u0069","role":"user"}]}"#.into()).unwrap();
        assert_eq!(EncodeInput::PlainChat(body.turns(0).unwrap()).text(), a.text());
    }

    #[test]
    fn long_text_ends_at_a_character_border() {
        for ch in ["\u{d7}", "\u{1f642}", "\u{6f22}"] {
            let texts = vec!["x".repeat(TEXT_BYTES_MAX - 1), ch.repeat(3)];
            let text = EncodeInput::Texts {
                texts,
                add_special: true,
            }
            .text();
            assert!(text.len() <= TEXT_BYTES_MAX && text.len() > TEXT_BYTES_MAX - 4);
        }
    }

    #[test]
    fn chat_with_many_empty_parts_is_not_rendered_inline() {
        let has_many_parts = |messages: usize, numbers: usize| {
            let chat = serde_json::json!({"messages": vec![Value::Null; messages], "tools": [vec![0; numbers]]});
            EncodeInput::chat(chat).has_many_parts()
        };
        assert!(!has_many_parts(256, 10_000));
        assert!(has_many_parts(257, 0));
        assert!(has_many_parts(1, 20_000));
    }
}
