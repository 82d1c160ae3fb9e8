//! Engines of one pool that make different token ids of the same prompt.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use cairn_agent::inspection::{Advice, ChatRoute, EngineClient, Inspection};
use cairn_checks::{Check, Severity};
use cairn_index::EngineType;
use serde_json::{Value, json};

use super::caches::most_common;
use super::finding::Findings;
use super::fleet::{Engine, Fleet};

/// Longest wait for the token ids of one sample.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A text whose token ids differ between most tokenizers.
const TEXT: &str = "Check: na\u{ef}ve \u{6f22}\u{5b57}, 12345.678; def f(x):\n\treturn x**2";

/// The setting that a sample prompt tests. A difference in one sample makes all later samples differ too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Sample {
    /// The tokenizer.
    Text,
    /// The chat template and its arguments.
    Chat,
    /// In which form the template gets the parts of a message.
    Parts,
    /// How the template gets tools.
    Tools,
    /// Whether the model sees tools that must not be called.
    HiddenTools,
}

/// A digest of the token ids of each sample that the engine can tokenize.
pub type Samples = BTreeMap<Sample, u64>;

/// Requests the token ids of all samples. Nothing is generated.
pub async fn read(client: &EngineClient, inspection: &Inspection) -> Samples {
    let model = inspection.models.first().cloned().unwrap_or_default();
    let brief = json!([{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hello"}]);
    let parts = json!([{"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}]);
    let tools = json!([{"type": "function", "function": {"name": "time", "description": "The time",
        "parameters": {"type": "object", "properties": {}}}}]);
    let routes = &inspection.dialect().routes;
    let hidden_tools_path = match routes.tokenize_chat {
        // Only this path takes `tool_choice` into account. The path needs --enable-scale-out.
        Some(ChatRoute::Render) => "/v1/chat/completions/render",
        Some(ChatRoute::Tokenize) | None => routes.tokenize,
    };
    let samples = [
        (Sample::Text, routes.tokenize, json!({"prompt": TEXT})),
        (Sample::Chat, routes.tokenize, json!({"messages": brief})),
        (Sample::Parts, routes.tokenize, json!({"messages": parts})),
        (
            Sample::Tools,
            routes.tokenize,
            json!({"messages": brief, "tools": tools}),
        ),
        (
            Sample::HiddenTools,
            hidden_tools_path,
            json!({"messages": brief, "tools": tools, "tool_choice": "none"}),
        ),
    ];
    let mut digests = Samples::new();
    for (sample, path, mut body) in samples {
        body["model"] = json!(model);
        // A template that rejects a sample gives no ids.
        let Ok(reply) = client.post(TIMEOUT, path, &body, None).await else {
            continue;
        };
        let ids = reply
            .get("tokens")
            .or_else(|| reply.get("token_ids"))
            .and_then(Value::as_array);
        if let Some(ids) = ids {
            let mut hasher = DefaultHasher::new();
            ids.iter().map(Value::as_u64).for_each(|id| id.hash(&mut hasher));
            digests.insert(sample, hasher.finish());
        }
    }
    digests
}

/// Compares the engines of each pool and type.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let mut groups: BTreeMap<(&str, EngineType), Vec<&Engine>> = BTreeMap::new();
    for engine in fleet.engines.iter().filter(|engine| engine.is_routed_by_blocks()) {
        groups
            .entry((&engine.pool, engine.inspection.engine_type))
            .or_default()
            .push(engine);
    }
    for ((pool, _), engines) in groups {
        let common = |sample: Sample| most_common(engines.iter().filter_map(|engine| engine.tokens.get(&sample)));
        for engine in &engines {
            let differing = engine
                .tokens
                .iter()
                .find(|(sample, digest)| common(**sample) != Some(*digest));
            let Some(((sample, _), advice)) = differing.zip(engine.inspection.advice()) else {
                continue;
            };
            let (check, problem, change) = describe(*sample, advice);
            findings.add(
                Severity::Warning,
                check,
                &*engine.name,
                format!("{problem} than in most engines of pool {pool}, so cached prefixes aren't found"),
                change,
            );
        }
    }
}

fn describe(sample: Sample, advice: &Advice) -> (Check, &'static str, &'static str) {
    match sample {
        Sample::Text => (Check::Tokenizer, "texts have other token ids", advice.tokenizer),
        Sample::Chat => (
            Check::ChatTemplate,
            "chats have other token ids",
            "start all engines of the pool with the same --chat-template and --default-chat-template-kwargs",
        ),
        Sample::Parts => (
            Check::ContentFormat,
            "messages with several parts have other token ids",
            advice.content_format,
        ),
        Sample::Tools => (
            Check::ToolOptions,
            "chats with tools have other token ids",
            "start all engines of the pool with the same --tool-call-parser and --chat-template",
        ),
        Sample::HiddenTools => (
            Check::ToolOptions,
            "chats whose `tool_choice` is `none` have other token ids",
            advice.hidden_tools,
        ),
    }
}
