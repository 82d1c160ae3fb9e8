//! Compares a pool's tokenizer and chat template with the engines, on samples of each kind of prompt.

use std::time::Duration;

use cairn_facts::dialect;
use cairn_index::EngineType;
use serde_json::{Value, json};

use crate::fleet::chat_rules::RuleSet;
use crate::fleet::engines::Engine;
use crate::fleet::pool::Pool;
use crate::tokenize::from_engine::{EngineTokenizer, TokenizeError, any_healthy, questions};
use crate::tokenize::{self, EncodeInput, Kind, PoolTokenizer, Verification};

/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Tokenizer classes and `tokenizer.json` split the following in different ways: spaces before digits, combining marks,
/// and text after a special token.
const CLASS_SAMPLE: &str = " a  1\n\n2. \u{928}\u{92e}\u{938}\u{94d}\u{924}\u{947} e\u{301}</s>b";

/// Samples of each kind of prompt. The samples' token ids differ between most chat templates, and between engines that
/// render the same template in different ways.
fn samples() -> Vec<(Kind, EncodeInput)> {
    let turns = json!([
        {"role": "user", "content": "What is 2 + 2?"},
        {"role": "assistant", "content": "It is 4 \u{1f642}."},
        {"role": "user", "content": "And 3 × 7? Don't explain."},
    ]);
    let brief = json!([{"role": "system", "content": "Be brief.\n"}, {"role": "user", "content": "Hello"}]);
    let parts = json!([{"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}]);
    let tools = json!([
        {"type": "function", "function": {"parameters": {"type": "object", "required": ["city"],
            "properties": {"city": {"type": "string", "description": "Its name"}}}, "name": "weather"}},
        {"type": "function", "function": {"name": "time", "description": "The time"}},
    ]);
    let called = json!([
        {"role": "user", "content": "Weather?"},
        {"role": "assistant", "content": "", "tool_calls": [
            {"id": "call00001", "type": "function", "function": {"name": "weather", "arguments": "{\"city\": \"Z\u{fc}rich\"}"}}]},
        {"role": "tool", "tool_call_id": "call00001", "content": "rain"},
    ]);
    let with_tools = |choice: Value| json!({"messages": brief, "tools": tools, "tool_choice": choice});
    let chats = [
        (Kind::Chat, json!({"messages": turns})),
        (Kind::Chat, json!({"messages": brief})),
        (Kind::Chat, json!({"messages": parts})),
        (Kind::Tools, json!({"messages": brief, "tools": tools})),
        (Kind::Tools, json!({"messages": called, "tools": tools})),
        (Kind::ToolChoice, with_tools(json!("none"))),
        (Kind::ToolChoice, with_tools(json!("required"))),
        (
            Kind::ToolChoice,
            with_tools(json!({"type": "function", "function": {"name": "time"}})),
        ),
        (
            Kind::Documents,
            json!({"messages": brief, "documents": [{"title": "Rivers", "text": "The Limmat."}]}),
        ),
        (Kind::Reasoning, json!({"messages": brief, "reasoning_effort": "low"})),
        (
            Kind::Reasoning,
            json!({"messages": brief, "chat_template_kwargs": {"enable_thinking": false}}),
        ),
    ];
    let text = EncodeInput::Texts {
        texts: vec![format!("{}{CLASS_SAMPLE}", crate::fleet::properties::SAMPLE_TEXT)],
        add_special: true,
    };
    let chats = chats.into_iter().map(|(kind, chat)| (kind, EncodeInput::chat(chat)));
    std::iter::once((Kind::Text, text)).chain(chats).collect()
}

/// Compares a pool's tokenizer with one engine of each type that wasn't compared while the whole pool had these `rules`.
pub(crate) async fn verify(engine_tokenizer: &EngineTokenizer, pool: &Pool, tokenizer: &PoolTokenizer, rules: RuleSet) {
    for engine_type in &pool.engine_types {
        if tokenizer.verifications().is_current(*engine_type, rules) {
            continue;
        }
        let Some(engine) = any_healthy(pool, Some(*engine_type)) else {
            continue;
        };
        // Without a response, the comparison is tried again later.
        let Some(results) = compare(engine_tokenizer, pool, tokenizer, engine, *engine_type).await else {
            continue;
        };
        let differing: Vec<&str> = Kind::ALL
            .into_iter()
            .filter(|kind| results[*kind as usize] == Verification::Differs)
            .map(Kind::as_str)
            .collect();
        if !differing.is_empty() {
            tracing::warn!(
                pool = pool.name,
                engine = engine.url,
                differing = differing.join(", "),
                "the router's token ids differ from the engine's; requesting ids from the engine instead. Set \
                 `tokenizer` under [[pool]] to the engine's own tokenizer directory, and its chat template options \
                 to the engine's values"
            );
        }
        for kind in Kind::ALL {
            tokenizer
                .verifications()
                .set(*engine_type, kind, results[kind as usize]);
        }
        tokenizer.verifications().set_rules(*engine_type, rules);
    }
}

/// The result for each kind of prompt. `None` if the engine doesn't answer.
async fn compare(
    engine_tokenizer: &EngineTokenizer,
    pool: &Pool,
    tokenizer: &PoolTokenizer,
    engine: &Engine,
    engine_type: EngineType,
) -> Option<[Verification; Kind::ALL.len()]> {
    let tokens = tokenizer.get()?;
    let own_settings = engine.settings().map(|settings| [settings.chat]);
    let reported = own_settings.as_ref().map_or(&pool.chat_settings[..], |own| own);
    let rules = RuleSet::of([dialect(engine_type).chat], reported);
    let mut results = [Verification::Unknown; Kind::ALL.len()];
    for (kind, sample) in samples() {
        let own = tokenize::ids(&tokens, &sample, rules);
        for question in questions(pool, engine, Some(&sample), None) {
            let answer = tokio::time::timeout(TIMEOUT, engine_tokenizer.token_ids(engine, &question))
                .await
                .ok()?;
            let found = match (answer, &own) {
                (Ok(theirs), Some(own)) if own.first() == Some(&theirs) => Verification::Equal,
                (Ok(_), _) => Verification::Differs,
                // Not every template accepts every chat.
                (Err(TokenizeError::Rejected), None) => Verification::Equal,
                (Err(TokenizeError::Rejected | TokenizeError::Unsupported), _) => Verification::Unsupported,
                (Err(TokenizeError::Failed), _) => return None,
            };
            let result = &mut results[kind as usize];
            *result = match (*result, found) {
                (Verification::Differs, _) | (_, Verification::Differs) => Verification::Differs,
                (Verification::Unsupported, _) | (_, Verification::Unsupported) => Verification::Unsupported,
                (_, found) => found,
            };
        }
    }
    Some(results)
}
