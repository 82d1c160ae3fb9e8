//! Options for loading a tokenizer, including the limits on work and memory.

use crate::shared::Shared;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::fmt;
use std::sync::Arc;

/// Returns the local time that a template's `strftime_now` prints.
#[derive(Clone)]
pub struct WallClock(pub Arc<dyn Fn() -> chrono::NaiveDateTime + Send + Sync>);

impl Default for WallClock {
    fn default() -> Self {
        Self(Arc::new(|| chrono::Local::now().naive_local()))
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

/// In which form message content is passed to the template: the values of vLLM's `--chat-template-content-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContentFormatOption {
    /// The form that the template expects.
    #[default]
    Auto,
    /// Always a string.
    String,
    /// Always a list of parts.
    OpenAi,
}

/// Options for loading a tokenizer. The defaults match an engine with default settings.
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// Source of a chat template that replaces the model's own (vLLM's `--chat-template`).
    pub chat_template: Option<String>,
    /// Whether requests may name one of the model's chat templates (vLLM's `--trust-request-chat-template`). A request's own
    /// template is never rendered.
    pub trust_request_chat_template: bool,
    /// In which form message content is passed to the template (vLLM's `--chat-template-content-format`).
    pub content_format: ContentFormatOption,
    /// Template variables added to every request (vLLM's `--default-chat-template-kwargs`).
    pub default_chat_template_kwargs: Map<String, Value>,
    /// Whether to omit tools if `tool_choice` is `none` (vLLM's `--exclude-tools-when-tool-choice-none`).
    pub exclude_tools_when_tool_choice_none: bool,
    /// Whether `tokenizer_class` decides how texts are split, as in `transformers` 5. Otherwise `tokenizer.json` does.
    pub by_class: bool,
    /// Maximum length of a text to encode, in bytes.
    pub text_bytes_max: usize,
    /// What the model shares with others. By default, it has a cache of its own.
    pub shared: Arc<Shared>,
    /// Whether to use the fast encoder, if it gives the same ids as the reference encoder.
    pub fast: bool,
    /// Limit on the work of one rendering, in template instructions; producing 64 bytes of text counts as one.
    pub template_fuel: u64,
    /// Clock for `strftime_now`.
    pub clock: WallClock,
}

/// Maximum length of a text in bytes. A 128k-token context in English has half a megabyte, so 16 MiB is enough for all
/// current models, and keeps the work of one request below a second.
pub(crate) const TEXT_BYTES_MAX: usize = 16 << 20;
/// Size of a model's own segment cache in bytes: enough for the ids of about 50 MB of text.
const CACHE_BYTES_MAX: usize = 64 << 20;
/// Maximum work of one rendering, in template instructions. Real templates run tens of instructions per message. This
/// limit allows conversations of many thousand messages, and about 256 MiB of intermediate text. The limit stops an
/// endless loop within a second.
pub(crate) const TEMPLATE_FUEL: u64 = 4_000_000;

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            chat_template: None,
            trust_request_chat_template: false,
            content_format: ContentFormatOption::Auto,
            default_chat_template_kwargs: Map::new(),
            exclude_tools_when_tool_choice_none: false,
            by_class: true,
            text_bytes_max: TEXT_BYTES_MAX,
            shared: Shared::new(CACHE_BYTES_MAX),
            fast: true,
            template_fuel: TEMPLATE_FUEL,
            clock: WallClock::default(),
        }
    }
}
