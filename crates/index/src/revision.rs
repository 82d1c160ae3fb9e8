//! The revision of an engine: everything that must be equal for one engine to use the KV blocks of another.
//!
//! A revision is a text for people, such as `vllm 0.35.0, model Qwen/Qwen3-8B, kv fp8`, and is only compared for
//! equality. The text is registered as a parameter of the engine's type, which earlier releases ignore.

use std::fmt;

use crate::digest::scramble;
use crate::{EngineType, Role, WorkerSpec};

const PARAMETER: &str = "revision=";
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

    /// The text of a revision after the engine has loaded other weights. A revision that is only a name stays
    /// unchanged.
    #[must_use]
    pub fn with_weights(text: &str, model: &str, weights: String) -> String {
        let model = model.trim_end_matches('/').to_owned();
        let new = Self {
            model,
            weights,
            ..Self::default()
        }
        .to_string();
        let parts = text.split(", ").filter(|part| !part.starts_with("weights "));
        parts
            .map(|part| if part.starts_with("model ") { &*new } else { part })
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// The user's name in the text of a revision.
    #[must_use]
    pub fn name_in(text: &str) -> Option<&str> {
        text.split(", ").find_map(|part| part.strip_prefix("name "))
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

impl WorkerSpec {
    /// The text of the worker's revision; `None` if the agent reports none.
    #[must_use]
    pub fn revision(&self) -> Option<&str> {
        self.parameter(PARAMETER)
    }

    /// The value of the parameter that begins with `prefix`.
    pub(crate) fn parameter(&self, prefix: &str) -> Option<&str> {
        let fields = [Some(&self.engine_kind), self.bootstrap.as_ref()].into_iter().flatten();
        let mut parameters = fields.flat_map(|field| field.split(';').skip(1));
        parameters.find_map(|parameter| parameter.trim().strip_prefix(prefix))
    }

    /// Adds the revision.
    pub fn set_revision(&mut self, revision: &Revision) {
        self.field_of_parameters().push_str(&format!("; {PARAMETER}{revision}"));
    }

    /// The field to which parameters are added.
    pub(crate) fn field_of_parameters(&mut self) -> &mut String {
        if (self.engine_type(), self.role) == (EngineType::Sglang, Role::Decode) {
            // Routers of the first release would send whole requests to such a worker if the engine type had a
            // parameter. No release reads such a worker's bootstrap address.
            self.bootstrap.take_if(|address| !address.starts_with(';'));
            self.bootstrap.get_or_insert_default()
        } else {
            &mut self.engine_kind
        }
    }

    /// The description without the revision.
    #[must_use]
    pub fn without_revision(&self) -> Self {
        let without = |field: &String| {
            let kept = field.split(';').filter(|part| !part.trim().starts_with(PARAMETER));
            kept.collect::<Vec<_>>().join(";")
        };
        Self {
            engine_kind: without(&self.engine_kind),
            bootstrap: self.bootstrap.as_ref().map(without).filter(|rest| !rest.is_empty()),
            ..self.clone()
        }
    }
}
