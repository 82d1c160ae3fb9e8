//! The router's converters as a plain function, for simulated engines.

use bytes::Bytes;
use cairn_facts::{ChatKind, ChatSettings};
use cairn_tokens::{ModelTokens, Scope};
use serde_json::{Map, Value};

use super::Converters;
use crate::api::Endpoint;
use crate::body::{PartCache, ScannedBody, Source};
use crate::fleet::chat_rules::RuleSet;

/// The members of a chat completion that give the same prompt as `body` does at `path`, on an engine of this kind. `None` if only
/// a real engine can render the body.
#[must_use]
pub fn chat_completion_of(
    path: &str,
    body: Bytes,
    (kind, settings): (ChatKind, ChatSettings),
    tokens: &ModelTokens,
) -> Option<Map<String, Value>> {
    let converters = Converters {
        kind: Some(kind),
        settings: &[settings],
        rules: RuleSet::of([kind], &[settings]),
        tokens: Some(tokens),
    };
    let (body, cache) = (ScannedBody::new(body).ok()?, PartCache::new(0));
    let chat = converters.chat(Endpoint::of_path(path)?, &Source::new(&body, &cache, Scope::default()))?;
    Some(chat.to_body())
}
