//! The embedded tokenizer, for the simulated engines and for trying out Cairn without a model.
//!
//! `examples/train_embedded.rs` generates the training text and writes the files.

use crate::error::LoadError;
use crate::files::Files;

/// Names and contents of the tokenizer's files, as in a model's directory.
pub static EMBEDDED_FILES: [(&str, &str); 3] = [
    ("tokenizer.json", include_str!("../assets/tokenizer.json")),
    ("tokenizer_config.json", include_str!("../assets/tokenizer_config.json")),
    ("chat_template.jinja", include_str!("../assets/chat_template.jinja")),
];

pub(crate) fn files() -> Result<Files, LoadError> {
    let [tokenizer, config, template] = EMBEDDED_FILES.map(|(_, text)| text);
    Files::from_texts(tokenizer, config, template)
}
