//! The revision of an engine: everything that must be equal for one engine to use the KV blocks of another.
//!
//! A revision is a text for people, such as `vllm 0.35.0, model Qwen/Qwen3-8B, kv fp8`, and is only compared for
//! equality.

use std::fmt;

use crate::digest::scramble;

/// Maximum characters kept per value. With all parts, the engine's type stays below the limit of 1,024 bytes.
pub(crate) const VALUE_CHARS_MAX: usize = 120;

/// What is known about an engine's revision. Empty parts are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revision {
    /// Type and version of the engine.
    pub engine: String,
    /// Directory or repository of the model.
    pub model: String,
    /// Revision of the weights there.
    pub weights: String,
    /// How the KV cache is stored.
    pub kv: String,
    /// The user's name for the revision.
    pub name: String,
}

impl Revision {
    /// Joins the given settings, except values that stand for the engine's default.
    pub fn chosen<'a>(settings: impl IntoIterator<Item = Option<&'a str>>) -> String {
        let given = settings.into_iter().flatten();
        let chosen = given.filter(|value| !matches!(*value, "" | "auto" | "default" | "None"));
        chosen.collect::<Vec<_>>().join(" ")
    }

    /// The text of a revision after the engine has loaded other weights. Without a version of the `weights`, that of the text stays.
    /// A revision that is only a name stays unchanged.
    #[must_use]
    pub fn with_weights(text: &str, model: &str, weights: Option<String>) -> String {
        let keeps_weights = weights.is_none();
        let new = Self {
            model: model.trim_end_matches('/').to_owned(),
            weights: weights.unwrap_or_default(),
            ..Self::default()
        }
        .to_string();
        text.split(", ")
            .filter(|part| keeps_weights || !part.starts_with("weights "))
            .map(|part| if part.starts_with("model ") { &*new } else { part })
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// The user's name in the text of a revision.
    #[must_use]
    pub fn name_in(text: &str) -> Option<&str> {
        text.split(", ").find_map(|part| part.strip_prefix("name "))
    }

    /// The parts of the text of a revision that stand for the weights, and not for the engine or the KV layout.
    #[must_use]
    pub fn weights_in(text: &str) -> Vec<&str> {
        let is_of_weights = |part: &&str| {
            ["model ", "weights ", "name "]
                .iter()
                .any(|label| part.starts_with(label))
        };
        text.split(", ").filter(is_of_weights).collect()
    }

    /// Whether the text of a revision changes with new weights under the same path. Hugging Face's cache has the commit in its
    /// paths.
    #[must_use]
    pub fn identifies_weights(text: &str) -> bool {
        let identifies = |part: &str| part.starts_with("weights ") || part.starts_with("name ");
        text.split(", ").any(identifies) || text.contains("/snapshots/")
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            ("", &self.engine),
            ("model ", &self.model),
            ("weights ", &self.weights),
            ("kv ", &self.kv),
            ("name ", &self.name),
        ];
        let known = parts.into_iter().filter(|(_, value)| !value.is_empty());
        let parts: Vec<String> = known.map(|(label, value)| format!("{label}{}", plain(value))).collect();
        f.write_str(&parts.join(", "))
    }
}

/// A value without separators, of bounded length. A changed value gets a hash, to stay distinct from other values.
pub(crate) fn plain(value: &str) -> String {
    let is_plain = |c: &char| (c.is_ascii_graphic() || *c == ' ') && !matches!(c, ';' | ',');
    let kept: String = value.trim().chars().filter(is_plain).take(VALUE_CHARS_MAX).collect();
    if kept == value {
        return kept;
    }
    let hash = value.bytes().fold(0, |hash, byte| scramble(hash ^ u64::from(byte)));
    format!("{kept}~{hash:016x}")
}
