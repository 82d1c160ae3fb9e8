//! Errors of loading a tokenizer, rendering a chat and encoding text.

use std::path::PathBuf;

/// Why a tokenizer could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file could not be read.
    #[error("reading {path}: {source}; give the directory that contains the model's tokenizer.json")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A file is larger than the limit, which protects the process's memory.
    #[error("{path} has {bytes} bytes, more than the limit of {limit}; check that it is the right file")]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The file's size in bytes.
        bytes: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// A file isn't valid JSON, or lacks expected fields.
    #[error("{path} is not valid: {reason}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The tokenizer library rejected the tokenizer file.
    #[error("the tokenizer in {path} can't be loaded: {reason}")]
    Tokenizer {
        /// The file.
        path: PathBuf,
        /// The library's error message.
        reason: String,
    },
    /// The chat template doesn't compile.
    #[error("the chat template {name:?} does not compile: {reason}")]
    Template {
        /// Name of the template (`default`, `tool_use`, ...).
        name: String,
        /// The parser's error message.
        reason: String,
    },
}

/// Why a chat couldn't be converted to tokens. Engines respond to these errors with status 400, and callers should do
/// the same.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChatError {
    /// A field has a wrong type or value.
    #[error("{field}: {reason}")]
    Invalid {
        /// Name of the request field.
        field: &'static str,
        /// What is wrong, and what is expected.
        reason: String,
    },
    /// The request contains its own chat template, or names one although that isn't allowed.
    #[error("chat_template: only engines render the chat templates of requests; omit this field")]
    RequestTemplateRejected,
    /// The model has no chat template.
    #[error("the model has no chat template; use /v1/completions, or configure a template")]
    NoTemplate,
    /// The template rejected the conversation, or failed to render it.
    #[error("the chat template rejected the request: {reason}")]
    Template {
        /// The template's error message.
        reason: String,
    },
    /// Rendering exceeded the limit on template instructions.
    #[error("rendering the chat template took too many steps; shorten the conversation")]
    TooMuchWork,
    /// The text could not be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
}

/// Why a text could not be encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The text is longer than the limit.
    #[error("the prompt has {bytes} bytes, more than the limit of {limit}; shorten it")]
    TooLong {
        /// Length of the text in bytes.
        bytes: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The tokenizer failed.
    #[error("the tokenizer failed: {reason}")]
    Tokenizer {
        /// The reason, which never contains the text.
        reason: String,
    },
}
