//! The paths at which engines obey `cache_salt`, and those that cache no KV.
//!
//! At any other path, a request may use the unsalted blocks and files, which all clients share.

use cairn_index::EngineType;

use crate::dialect::SaltGuard;
use crate::dialects::dialect;

/// Major, minor and patch number.
pub type ReleaseNumber = [u32; 3];

/// The known paths that run the model. The last entry stands for all other paths, at which no engine is trusted.
const KV_PATHS: [&str; 29] = [
    "/v1/chat/completions",
    "/v1/completions",
    "/v1/responses",
    "/v1/messages",
    "/generate",
    "/v1/embeddings",
    "/inference/v1/generate",
    "/skyrl/v1/generate",
    "/v1/chat/completions/batch",
    "/v1/messages/batches",
    "/invocations",
    "/pooling",
    "/encode",
    "/classify",
    "/v1/classify",
    "/score",
    "/v1/score",
    "/rerank",
    "/v1/rerank",
    "/v2/rerank",
    "/v2/embed",
    "/generative_scoring",
    "/v1/decisions",
    "/v1/systemone",
    "/cohere/v2/chat",
    "/v1/audio/transcriptions",
    "/v1/audio/translations",
    "/v1/audio/speech",
    "a path that Cairn doesn't know",
];

const _: () = assert!(KV_PATHS.len() <= u32::BITS as usize, "each path needs a bit");

/// The paths at which an API server answers without the model.
const PATHS_WITHOUT_KV: [&str; 17] = [
    "/tokenize",
    "/detokenize",
    "/v1/tokenize",
    "/v1/detokenize",
    "/v1/messages/count_tokens",
    "/v1/chat/completions/render",
    "/v1/completions/render",
    "/v1/messages/render",
    "/v1/responses/render",
    "/v1/chat/completions/derender",
    "/v1/completions/derender",
    "/parse_function_call",
    "/separate_reasoning",
    "/version",
    "/tokenizer_info",
    "/model_info",
    "/get_model_info",
];

/// A path at which an engine may cache KV blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KvPath(u8);

impl KvPath {
    /// `None` if no engine caches KV at this decoded `path`.
    #[must_use]
    pub fn at(path: &str) -> Option<Self> {
        if let Some(at) = KV_PATHS.iter().position(|known| *known == path) {
            return Some(Self(at as u8));
        }
        (!PATHS_WITHOUT_KV.contains(&path)).then_some(Self(KV_PATHS.len() as u8 - 1))
    }

    /// The path in sentences. It has nothing of a client's text.
    #[must_use]
    pub fn name(self) -> &'static str {
        KV_PATHS[usize::from(self.0)]
    }
}

/// A set of paths at which the salt is obeyed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SaltedPaths(u32);

impl SaltedPaths {
    /// No path.
    pub const NONE: Self = Self(0);
    /// All paths, also unknown ones.
    pub const ALL: Self = Self(u32::MAX);

    /// The set of these paths.
    ///
    /// # Panics
    /// If a path is unknown. In a constant, that is an error of the compiler.
    #[must_use]
    pub const fn listed(mut paths: &[&str]) -> Self {
        let mut bits = 0;
        while let [path, rest @ ..] = paths {
            let mut at = 0;
            while !KV_PATHS[at].as_bytes().eq_ignore_ascii_case(path.as_bytes()) {
                at += 1;
            }
            bits |= 1 << at;
            paths = rest;
        }
        Self(bits)
    }

    /// The paths of either.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The paths of both.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Whether the salt is obeyed at a path.
    #[must_use]
    #[inline]
    pub fn has(self, path: KvPath) -> bool {
        self.0 >> path.0 & 1 != 0
    }
}

/// What decides how an engine treats salts.
#[derive(Clone, Copy)]
pub struct EngineKind<'a> {
    /// The engine's family.
    pub family: EngineType,
    /// The version that it reports.
    pub version: Option<&'a str>,
    /// See [`cairn_index::Description::has_rust_front`].
    pub has_rust_front: bool,
    /// See [`crate::Settings::model_obeys_salt`].
    pub model_obeys_salt: bool,
}

/// How one engine treats salts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SaltSupport {
    /// The paths at which the keys of its blocks have the salt.
    pub paths: SaltedPaths,
    /// Set if that holds only for some requests to some of these paths.
    pub guard: Option<&'static SaltGuard>,
    /// Whether its KV events lack the salt, so that the index lists all its blocks as unsalted.
    pub is_hidden_in_events: bool,
}

impl SaltSupport {
    /// Looks an engine up in its family's table.
    #[must_use]
    pub fn of(engine: EngineKind<'_>) -> Self {
        let rules = &dialect(engine.family).salt;
        let release = engine.version.and_then(release_number).unwrap_or(rules.assumed_release);
        let mut support = Self {
            is_hidden_in_events: release < rules.in_events_since,
            ..Self::default()
        };

        if let Some(front) = rules.of_rust_front.filter(|_| engine.has_rust_front) {
            if release >= front.since {
                support.paths = front.obeyed.union(front.guard.paths);
                support.guard = Some(&front.guard);
            }
            return support;
        }
        if engine.model_obeys_salt {
            support.paths = rules.obeyed_by_most_models;
        }
        for (_, paths) in rules.obeyed.iter().filter(|(since, _)| release >= *since) {
            support.paths = support.paths.union(*paths);
        }
        support
    }

    /// The paths at which every request keeps its salt.
    #[must_use]
    pub fn unguarded(&self) -> SaltedPaths {
        let guarded = self.guard.map_or(SaltedPaths::NONE, |guard| guard.paths);
        SaltedPaths(self.paths.0 & !guarded.0)
    }
}

/// Reads `0.27.0`, `0.5.10.post1` or `0.26.1rc1.dev7+g1a2b`. A build without git's tags has no number: `0.1.dev7`, `0.0.0.dev1`.
pub(crate) fn release_number(version: &str) -> Option<ReleaseNumber> {
    let mut parts = version.split('.').map(|part| {
        let digits = part.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse::<u32>().ok()
    });
    let number = [parts.next()??, parts.next()??, parts.next()??];
    (number != [0; 3]).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn support(family: EngineType, version: &str, has_rust_front: bool) -> SaltSupport {
        SaltSupport::of(EngineKind {
            family,
            version: Some(version),
            has_rust_front,
            model_obeys_salt: true,
        })
    }

    #[test]
    fn rust_front_end_of_sglang_has_a_table_of_its_own() {
        let rust = support(EngineType::Sglang, "1.0.1", true);
        assert_eq!(rust.paths, SaltedPaths::listed(&["/generate", "/v1/chat/completions"]));
        assert_eq!(rust.unguarded(), SaltedPaths::listed(&["/generate"]));
        assert_eq!(support(EngineType::Sglang, "0.5.22", true).paths, SaltedPaths::NONE);
        let [python, rust] = [false, true].map(|is_rust| support(EngineType::Vllm, "0.36.0", is_rust));
        assert_eq!(python, rust);
    }

    #[test]
    fn salt_counts_only_at_the_listed_paths_of_a_release() {
        use EngineType::{Generic, Sglang, Trtllm, Vllm};
        let cases = [
            (Sglang, "0.5.23", "/v1/messages", false),
            (Sglang, "1.0.1", "/v1/messages", true),
            (Sglang, "0.5.23", "/v1/chat/completions", true),
            (Sglang, "0.5.10.post1", "/v1/chat/completions", false),
            (Sglang, "0.5.9", "/generate", false),
            (Sglang, "7.0.0", "/v1/embeddings", false),
            (Sglang, "1.0.1", "/v2/embed", false),
            (Sglang, "0.0.0.dev1+g1a2b", "/v1/messages", false),
            (Sglang, "0.0.0.dev1+g1a2b", "/generate", true),
            (Vllm, "0.26.1rc1.dev7+g1a2b", "/v1/messages", false),
            (Vllm, "0.27.0+cpu", "/v1/messages", true),
            (Vllm, "0.1.dev7+g1a2b", "/v1/completions", true),
            (Vllm, "0.9.2", "/v1/completions", false),
            (Vllm, "0.35.0", "/v2/embed", false),
            (Vllm, "0.36.0", "/v2/embed", true),
            (Vllm, "0.36.0", "/cohere/v2/chat", false),
            (Vllm, "0.36.0", "/v1/embeddings", true),
            (Vllm, "0.36.0", "/v1/of_a_plugin", false),
            (Vllm, "0.36.0", "/v1/completions/", false),
            (Vllm, "99999999999.1.1", "/v1/messages", true),
            (Trtllm, "1.4.0", "/v1/chat/completions", true),
            (Trtllm, "1.4.0", "/v1/responses", false),
            (Generic, "0.36.0", "/v1/chat/completions", false),
        ];
        for (engine_type, version, path, is_obeyed) in cases {
            let paths = support(engine_type, version, false).paths;
            let found = paths.has(KvPath::at(path).unwrap());
            assert_eq!(found, is_obeyed, "{engine_type:?} {version} {path}");
        }
        let with_harmony = EngineKind {
            family: Trtllm,
            version: None,
            has_rust_front: false,
            model_obeys_salt: false,
        };
        assert_eq!(SaltSupport::of(with_harmony).paths, SaltedPaths::NONE);
        assert_eq!(KvPath::at("/tokenize"), None);
    }
}
