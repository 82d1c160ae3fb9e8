//! The names that an engine serves.

use cairn_index::EngineType;
use serde_json::Value;

use crate::api::{Api, Effort, ReadError, Route};
use crate::dialects::dialect;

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
    /// Whether the `names` are different models, as at Ollama. Only a known family as the owner, or a common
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
            let is_owner = |known: &EngineType| dialect(*known).owners.iter().any(|owner| card["owned_by"] == *owner);
            models.owner = models.owner.or(EngineType::ALL.into_iter().find(is_owner));
            models.root = models.root.or(root.map(str::to_owned));
            models.max_model_len = models.max_model_len.or(limit);
            has_one_root &= root.is_some() && root == models.root.as_deref();
            models.names.push(name.to_owned());
        }
        models.are_several = models.names.len() > 1 && models.owner.is_none() && !has_one_root;
        models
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
    fn owner_names_the_family() {
        for (owner, expected) in [
            ("vllm", Some(EngineType::Vllm)),
            ("vllm-frontend-rs", Some(EngineType::Vllm)),
            ("sglang", Some(EngineType::Sglang)),
            ("someone", None),
            ("openai-compatible", None),
        ] {
            assert_eq!(Models::of(&[json!({"id": "m", "owned_by": owner})]).owner, expected);
        }
    }
}
