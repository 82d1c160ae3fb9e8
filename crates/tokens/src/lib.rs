//! Tokenization with Hugging Face tokenizers and chat templates, giving exactly the token ids that the engine computes.
//!
//! [`ModelTokens`] is the tokenizer and chat template of one model. A request is rendered by the rules of one engine
//! ([`ChatRules`]): message content is flattened or kept as a list, tools get the engine's fields and order, and the
//! template runs in an environment like that of `transformers`. The text is encoded as by Python's `tokenizers`. A
//! prefix that was encoded before only costs a hash and a copy.
//!
//! This crate opens no socket and logs no prompt. The bounded segment cache keeps token ids under a [`Digest`] of their
//! text, and serves them only within the [`Terms::scope`] that they came from. Only the default scope uses the encoder's
//! tables of words, so no other scope's text makes anybody else's quicker.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod cache;
mod classes;
mod detokenizer;
mod digest;
mod embedded;
mod encoder;
mod error;
mod files;
mod format;
mod harmony;
mod items;
mod media;
mod messages;
mod model;
mod numbers;
mod options;
mod passes;
mod request;
mod sample;
mod segments;
mod sglang;
mod shared;
mod small_map;
mod template;
mod words;

pub use cache::{Cache, CacheStats, Scope};
pub use detokenizer::{Detokenizer, Piece};
pub use digest::Digest;
pub use embedded::EMBEDDED_FILES;
pub use encoder::Pipeline;
pub use error::{ChatError, EncodeError, LoadError};
pub use format::ContentFormat;
pub use items::{Item, Items, Memo};
pub use model::{ModelTokens, Prompt, PromptEnd, Rendered, Terms};
pub use numbers::{json_text, parse_json};
pub use options::{ContentFormatOption, LoadOptions, WallClock};
pub use request::{ChatRequest, ChatRules, PlainMessage, SglangRelease, Truncate};
pub use sample::SampleReport;
pub use sglang::rewrites_schema as sglang_rewrites_schema;
pub use shared::Shared;

/// A token id, as used by tokenizers and engines.
pub type Token = u32;
