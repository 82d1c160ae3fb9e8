//! The names that an engine serves.

use cairn_index::EngineType;
use serde_json::Value;

use crate::api::{Api, Effort, ReadError, Route};
use crate::metrics::EngineMetrics;

const MODELS: Route = Route::new("/v1/models", Effort::Small);
/// Entries with longer names are ignored.
const NAME_BYTES_MAX: usize = 512;

/// The response to `GET /v1/models`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Models {
    /// Names of the base model; the first is the model's own name, the others are aliases.
    pub names: Vec<String>,
    /// Loaded adapters.
    pub adapters: Vec<Adapter>,
    /// Directory or repository of the model. SGLang has the served name there.
    pub root: Option<String>,
    /// Maximum length of prompt and output together, in tokens.
    pub max_model_len: Option<u32>,
    /// The engine type named as the model's owner.
    pub owner: Option<EngineType>,
    /// Whether the `names` are different models, as at Ollama. Only vLLM's or SGLang's name as the owner, or a common
    /// `root`, shows that they are one.
    pub are_several: bool,
}

/// A loaded LoRA adapter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adapter {
    /// The adapter's name in requests.
    pub name: String,
    /// The adapter's directory without a trailing slash; `None` if not reported.
    pub path: Option<String>,
}

impl Models {
    /// Asks an engine.
    ///
    /// # Errors
    /// When the request fails, or the response is no list.
    pub async fn read<A: Api>(api: &A) -> Result<Self, ReadError<A::Error>> {
        let listing = MODELS.json(api).await?;
        let fault = "the response is no list of models; check that this is an OpenAI-compatible engine";
        let cards = listing["data"].as_array().ok_or_else(|| MODELS.invalid(fault.into()))?;
        Ok(Self::of(cards))
    }

    fn of(cards: &[Value]) -> Self {
        let mut models = Self::default();
        let mut has_one_root = true;
        for card in cards {
            let name = card["id"].as_str();
            let Some(name) = name.filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len())) else {
                continue;
            };
            let root = card["root"].as_str();
            if card["parent"].is_string() {
                let path = root.filter(|root| *root != name);
                models.adapters.push(Adapter {
                    name: name.to_owned(),
                    path: path.map(|path| path.trim_end_matches('/').to_owned()),
                });
                continue;
            }
            let limit = card["max_model_len"].as_u64().and_then(|n| n.try_into().ok());
            let mut types = EngineType::ALL.into_iter();
            models.owner = models.owner.or(types.find(|known| card["owned_by"] == known.as_str()));
            models.root = models.root.or(root.map(str::to_owned));
            models.max_model_len = models.max_model_len.or(limit);
            has_one_root &= root.is_some() && root == models.root.as_deref();
            models.names.push(name.to_owned());
        }
        models.are_several = models.names.len() > 1 && models.owner.is_none() && !has_one_root;
        models
    }

    /// The engine's type, by the owner and the names on the metrics page. Engines of unknown types often imitate vLLM's API, so
    /// vLLM is the fallback, and any sign of another type wins.
    #[must_use]
    pub fn engine_type(&self, metrics: Option<&EngineMetrics>) -> EngineType {
        let signs = [self.owner, metrics.and_then(|metrics| metrics.engine_type)];
        let other = signs.into_iter().flatten().find(|sign| *sign != EngineType::Vllm);
        other.unwrap_or(EngineType::Vllm)
    }

    /// Whether neither the owner nor the metrics page names a known type.
    #[must_use]
    pub fn is_generic(&self, metrics: Option<&EngineMetrics>) -> bool {
        self.owner.is_none() && metrics.is_none_or(|metrics| metrics.engine_type.is_none())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_are_several_models_unless_shown_to_be_one() {
        for (owner, roots, are_several) in [
            ("library", [None, None], true),
            ("someone", [Some("/a"), Some("/b")], true),
            ("someone", [None, Some("/a")], true),
            ("someone", [Some("/a"), Some("/a")], false),
            ("vllm", [None, None], false),
        ] {
            let cards = [0, 1].map(|i| json!({"id": format!("m{i}"), "owned_by": owner, "root": roots[i]}));
            assert_eq!(Models::of(&cards).are_several, are_several, "{owner}, {roots:?}");
            assert!(!Models::of(&cards[..1]).are_several);
        }
    }

    #[test]
    fn engine_type_is_detected_by_owner_or_metric_names() {
        use EngineType::{Sglang, Vllm};
        for (owner, engine_type, expected, is_generic) in [
            ("vllm", Some(Vllm), Vllm, false),
            ("vllm", None, Vllm, false),
            ("someone", None, Vllm, true),
            ("someone", Some(Vllm), Vllm, false),
            ("sglang", None, Sglang, false),
            ("someone", Some(Sglang), Sglang, false),
        ] {
            let models = Models::of(&[json!({"id": "m", "owned_by": owner})]);
            let metrics = EngineMetrics {
                engine_type,
                ..EngineMetrics::default()
            };
            assert_eq!(models.engine_type(Some(&metrics)), expected, "{owner}, {engine_type:?}");
            assert_eq!(
                models.is_generic(Some(&metrics)),
                is_generic,
                "{owner}, {engine_type:?}"
            );
        }
    }
}
