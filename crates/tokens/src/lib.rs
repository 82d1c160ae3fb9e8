//! Tokenization with Hugging Face tokenizers and chat templates, giving exactly the token ids that the engine computes.
//!
//! [`ModelTokens`] is the tokenizer and chat template of one model. A request is rendered by the rules of one engine
//! ([`ChatRules`]): message content is flattened or kept as a list, tools get the engine's fields and order, and the
//! template runs in an environment like that of `transformers`. The text is encoded as by Python's `tokenizers`. A
//! prefix that was encoded before only costs a hash and a copy.
//!
//! This crate opens no socket and logs no prompt. Only the bounded segment cache keeps prompt text, and never exposes
//! that text.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod classes;
mod detokenizer;
mod embedded;
mod encoder;
mod error;
mod files;
mod format;
mod harmony;
mod media;
mod messages;
mod model;
mod numbers;
mod options;
mod request;
mod sample;
mod segment_cache;
mod segments;
mod sglang;
mod small_map;
mod template;

pub use detokenizer::{Detokenizer, Piece};
pub use embedded::EMBEDDED_FILES;
pub use encoder::Pipeline;
pub use error::{ChatError, EncodeError, LoadError};
pub use format::ContentFormat;
pub use model::{ModelTokens, Prompt, PromptEnd, Rendered};
pub use numbers::{json_text, parse_json};
pub use options::{ContentFormatOption, LoadOptions, WallClock};
pub use request::{ChatRequest, ChatRules, PlainMessage, SglangRelease, Truncate};
pub use sample::SampleReport;
pub use segment_cache::CacheStats;
pub use sglang::rewrites_schema as sglang_rewrites_schema;

/// A token id, as used by tokenizers and engines.
pub type Token = u32;
