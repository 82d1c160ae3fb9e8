//! The revision of an engine: everything that must be equal for one engine to use the KV blocks of another.
//!
//! A revision travels as a text for people, such as `vllm 0.35.0, model Qwen/Qwen3-8B, kv fp8`. Only this file reads and writes
//! that text.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

use crate::EngineType;
use crate::digest::scramble;

/// Maximum characters kept per value. With all parts, the engine's type stays below the limit of 1,024 bytes.
pub(crate) const VALUE_CHARS_MAX: usize = 120;
/// The digits of the hash that ends a changed value.
const HASH_DIGITS: usize = 16;
/// What precedes the value of each part, in the order of [`Revision::values`].
const LABELS: [&str; 5] = ["", "model ", "weights ", "kv ", "name "];
const SEPARATOR: &str = ", ";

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

    /// Reads the text of a revision. Writing the result gives the same text.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut values = <[String; LABELS.len()]>::default();
        for part in text.split(SEPARATOR) {
            let at = LABELS.iter().rposition(|label| part.starts_with(label)).unwrap_or(0);
            part[LABELS[at].len()..].clone_into(&mut values[at]);
        }
        let [engine, model, weights, kv, name] = values;
        Self {
            engine,
            model,
            weights,
            kv,
            name,
        }
    }

    /// The version of an engine of this family, if the revision has one.
    #[must_use]
    pub fn version_of(&self, family: EngineType) -> Option<&str> {
        self.engine.strip_prefix(family.as_str())?.strip_prefix(' ')
    }

    /// Whether the revision changes with new weights under the same path. Hugging Face's cache has the commit in its paths, and
    /// `main` is its default branch.
    #[must_use]
    pub fn identifies_weights(&self) -> bool {
        !matches!(&*self.weights, "" | "main") || !self.name.is_empty() || self.model.contains("/snapshots/")
    }

    /// What keeps the stored blocks of a pool's engines with this revision apart from all others. `layout` is
    /// [`crate::Caching::layout`]. Stored blocks keep their names only while this formula stays.
    #[must_use]
    pub fn salt(&self, pool: &str, layout: Option<u64>) -> u64 {
        let layout = layout.map(|layout| format!("\0{layout:x}")).unwrap_or_default();
        xxh3_64(format!("{pool}\0{self}{layout}").as_bytes())
    }

    fn values(&self) -> [&str; LABELS.len()] {
        [&self.engine, &self.model, &self.weights, &self.kv, &self.name]
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = LABELS.into_iter().zip(self.values());
        let known = known.filter(|(_, value)| !value.is_empty());
        let parts = Vec::from_iter(known.map(|(label, value)| format!("{label}{}", plain(value))));
        f.write_str(&parts.join(SEPARATOR))
    }
}

/// A value without separators, of bounded length. A changed value gets a hash, to stay distinct from other values. A result
/// stays as it is.
pub(crate) fn plain(value: &str) -> String {
    let is_plain = |c: &char| (c.is_ascii_graphic() || *c == ' ') && !matches!(c, ';' | ',');
    let is_result = value.rsplit_once('~').is_some_and(|(kept, hash)| {
        kept.len() <= VALUE_CHARS_MAX && hash.len() == HASH_DIGITS && value.chars().all(|c| is_plain(&c))
    });
    let kept: String = value.trim().chars().filter(is_plain).take(VALUE_CHARS_MAX).collect();
    if is_result || kept == value {
        return value.to_owned();
    }
    let hash = value.bytes().fold(0, |hash, byte| scramble(hash ^ u64::from(byte)));
    format!("{kept}~{hash:0HASH_DIGITS$x}")
}
