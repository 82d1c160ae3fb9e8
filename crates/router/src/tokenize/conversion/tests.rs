//! A turn has the same token ids whatever the router remembers, and costs what is new in it.

use std::path::Path;
use std::sync::Arc;

use cairn_facts::ReasoningParser;
use cairn_tokens::{ChatRequest, EMBEDDED_FILES, LoadOptions, Scope, Shared, Terms};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::Value;

use super::sessions::Session;
use super::*;
use crate::body::{PartCache, ScannedBody};

const APIS: [Endpoint; 3] = [Endpoint::Chat, Endpoint::Messages, Endpoint::Responses];
const ENGINES: [(ChatKind, [u32; 3]); 3] = [
    (ChatKind::Vllm, [0, 36, 0]),
    (ChatKind::Sglang, [0, 5, 23]),
    (ChatKind::Sglang, [1, 0, 1]),
];

/// Loop bodies that read or change something besides their message, each in another way.
const PASSES: [&str; 17] = [
    "{{ loop.index }}",
    "{{ loop.revindex % 2 }}{{ loop.last }}",
    "{{ loop.previtem.role if loop.previtem }}{{ loop.nextitem.content if loop.nextitem }}",
    "{{ messages[loop.index0 - 1].content }}{{ messages[loop.index].role if not loop.last }}",
    "{{ messages[-1].role }}{{ messages[0].content }}",
    "{{ messages | length }}",
    "{{ ns.users }}{{ note }}{{ enable_thinking }}",
    "{{ tools | tojson if m.role == 'user' }}",
    "{{ ns.seen }}{% if m.role == 'tool' %}{% set ns.seen = ns.seen + 1 %}{% endif %}",
    "{{ ns.seen }}{{ count() if m.content == 'stop' }}",
    "{{ outer() }}",
    "{% if m.content == 'stop' %}{% break %}{% endif %}",
    "{% if m.role == 'tool' %}<|im_{% continue %}{% endif %}",
    "{{ comma() }}",
    "{{ loop.cycle('a', 'b') }}",
    "{% set note = note ~ 'x' %}{% for other in messages[-2:] %}{{ other.role }}{% endfor %}{{ note }}",
    "\n  {%- if m.role == 'user' -%}\n a {%+ endif %}\n  {% set said %}{{ loop.first }}{% endset %}{{ said | upper }}",
];

/// The built-in template, the templates that are compared with engines, and one for each of [`PASSES`].
fn templates() -> Vec<String> {
    let mut all = vec![EMBEDDED_FILES[2].1.to_owned()];
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/real/templates");
    for file in std::fs::read_dir(folder).unwrap() {
        let source = std::fs::read_to_string(file.unwrap().path()).unwrap();
        // Only the second has added tokens of the built-in tokenizer, and so passes that keep ids.
        let marked = source.replace("<|end|>", "<|im_end|>");
        all.extend([source, marked]);
    }
    all.dedup();
    all.extend(PASSES.map(|pass| {
        format!(
            "{{% set ns = namespace(users=0, seen=0) %}}{{% set comma = joiner() %}}\
             {{% macro count() %}}{{% set ns.seen = ns.seen + 1 %}}{{% endmacro %}}\
             {{% macro inner() %}}{{{{ last }}}}{{% endmacro %}}{{% macro outer() %}}{{{{ inner() }}}}{{% endmacro %}}\
             {{% set last = messages[-1].role %}}\
             {{% for m in messages if m.role == 'user' %}}{{% set ns.users = ns.users + 1 %}}{{% endfor %}}\
             {{% for m in messages if m.role != 'assistant' %}}{{{{ m.role }}}}{{% endfor %}}\n\
             {{% for m in messages -%}}\n {{{{ m.content }}}}<|im_start|>{pass}{{{{ m.tool_calls | default([]) | tojson }}}}\
             <|im_end|>{{{{ m.content }}}}\n  {{% endfor %}}\n{{{{ ns.seen }}}}"
        )
    }));
    all
}

/// The caches of a router, and a model.
struct Router {
    parts: Arc<PartCache>,
    tokens: ModelTokens,
}

/// The result of one request.
struct Turn {
    /// The chat as the body of a chat completion.
    chat: Value,
    /// `None` if the template rejects the chat.
    ids: Option<Vec<u32>>,
    new_bytes: usize,
    encoded_bytes: usize,
}

impl Router {
    fn new(template: &str, shared: &Arc<Shared>, part_bytes: usize) -> Self {
        let options = LoadOptions {
            chat_template: Some(template.to_owned()),
            shared: Arc::clone(shared),
            ..LoadOptions::default()
        };
        Self {
            parts: Arc::new(PartCache::new(part_bytes)),
            tokens: ModelTokens::embedded_with(options).unwrap(),
        }
    }

    fn serve(&self, endpoint: Endpoint, engine: (ChatKind, [u32; 3]), tenant: &str, body: &Value) -> Option<Turn> {
        let settings = [ChatSettings {
            release: Some(engine.1),
            reasoning_parser: ReasoningParser::ThinkTags,
            ..ChatSettings::default()
        }];
        let converters = Converters {
            kind: Some(engine.0),
            settings: &settings,
            rules: RuleSet::of([engine.0], &settings),
            tokens: Some(&self.tokens),
        };
        let body = ScannedBody::new(body.to_string().into()).unwrap();
        let scope = Scope::of(Some(tenant));
        let chat = converters.chat(endpoint, &Source::new(&body, &self.parts, scope))?;

        let mut encoded_bytes = 0;
        let mut terms = Terms {
            scope,
            keep_going: &mut |bytes| {
                encoded_bytes += bytes;
                true
            },
        };
        let request = chat.request().unwrap().with_rules(converters.rules.only().unwrap());
        let prompt = self.tokens.encode_chat_within(&request, &mut terms);
        Some(Turn {
            chat: chat.to_body().into(),
            ids: prompt.ok().map(|prompt| prompt.ids),
            new_bytes: chat.new_bytes,
            encoded_bytes,
        })
    }
}

/// Compares a router that remembers with one that converts, renders and encodes all of each turn.
fn compare_warm_with_cold(seeds: std::ops::Range<u64>, edits: usize) {
    let (shared, uncached) = (Shared::new(16 << 20), Shared::new(0));
    // Keeps both vocabularies loaded.
    let _loaded = [&shared, &uncached].map(|shared| Router::new("", shared, 0));
    for template in templates() {
        let cold = Router::new(&template, &uncached, 0);
        let mut rendered = 0;
        for seed in seeds.clone() {
            // A small cache also evicts in the middle of a conversation.
            let warm = Router::new(&template, &shared, if seed % 4 == 3 { 1 << 20 } else { 64 << 20 });
            let endpoint = APIS[seed as usize % 3];
            let mut session = Session::new(endpoint.api().prompt.conversation(), SmallRng::seed_from_u64(seed));
            for edit in 0..edits {
                session.edit();
                // The parts of one engine's rules later meet those of another.
                let engine = ENGINES[(seed as usize / 3 + 4 * edit / 3 / edits) % 3];
                let [got, want] = [&warm, &cold].map(|router| router.serve(endpoint, engine, "", &session.body));
                let context = format!("seed {seed}, edit {edit}: {template}\n{}", session.body);
                let chats = [&got, &want].map(|turn| turn.as_ref().map(|turn| turn.chat.to_string()));
                assert_eq!(chats[0], chats[1], "{context}");
                let Some((got, want)) = got.zip(want) else { continue };

                let rules = RuleSet::of(
                    [engine.0],
                    &[ChatSettings {
                        release: Some(engine.1),
                        ..ChatSettings::default()
                    }],
                );
                let request = ChatRequest::from_body(&want.chat)
                    .unwrap()
                    .with_rules(rules.only().unwrap());
                let want = cold.tokens.encode_chat(&request).ok().map(|prompt| prompt.ids);
                assert_eq!(got.ids, want, "{context}");
                rendered += usize::from(want.is_some());
            }
        }
        assert!(rendered > 0, "no chat was rendered: {template}");
    }
}

#[test]
fn warm_ids_equal_cold_ids() {
    compare_warm_with_cold(0..3, 6);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn warm_ids_equal_cold_ids_in_long_sessions() {
    compare_warm_with_cold(0..18, 24);
}

#[test]
fn equal_messages_are_not_the_same() {
    let message = serde_json::json!({"role": "user", "content": "again"});
    let body = serde_json::json!({"messages": [message, message]});
    let ids = |test: &str| {
        let router = Router::new(&format!("{{{{ {test} }}}}"), &Shared::new(1 << 20), 1 << 20);
        router.serve(Endpoint::Chat, ENGINES[0], "", &body);
        router.serve(Endpoint::Chat, ENGINES[0], "", &body).unwrap().ids
    };
    assert!(ids("messages[0] is sameas false").is_some());
    assert_eq!(ids("messages[0] is sameas(messages[1])"), None);
}

#[test]
fn tiny_messages_of_one_tenant_leave_anothers_turns_cached() {
    let parts = Arc::new(PartCache::new(8 << 20));
    let mut router = Router::new(EMBEDDED_FILES[2].1, &Shared::with_cache(Arc::clone(&parts)), 0);
    router.parts = parts;
    let mut session = Session::new(None, SmallRng::seed_from_u64(1));
    (0..20).for_each(|_| session.add_step());
    let serve = |tenant: &str, body: &Value| router.serve(Endpoint::Chat, ENGINES[0], tenant, body).unwrap();

    serve("a", &session.body);
    for request in 0..10 {
        let message = |number| serde_json::json!({"role": "user", "content": format!("{request} {number}")});
        serve(
            "b",
            &serde_json::json!({"messages": Vec::from_iter((0..1_000).map(message))}),
        );
    }
    assert!(router.parts.stats().evicted > 5_000);
    let turn = serve("a", &session.body);
    assert_eq!((turn.new_bytes, turn.encoded_bytes), (0, 0));
}

#[test]
fn turn_costs_what_is_new_and_only_for_its_tenant() {
    let router = Router::new(EMBEDDED_FILES[2].1, &Shared::new(16 << 20), 64 << 20);
    for (endpoint, engine) in APIS.into_iter().flat_map(|api| ENGINES.map(|engine| (api, engine))) {
        let mut session = Session::new(endpoint.api().prompt.conversation(), SmallRng::seed_from_u64(1));
        (0..20).for_each(|_| session.add_step());
        let serve = |tenant: &str, session: &Session| {
            let tenant = format!("{tenant} {endpoint:?} {engine:?}");
            let before = router.tokens.cache_stats();
            let turn = router.serve(endpoint, engine, &tenant, &session.body).unwrap();
            let after = router.tokens.cache_stats();
            let lookups = after.hits + after.misses - before.hits - before.misses;
            (turn.new_bytes, turn.encoded_bytes, lookups)
        };

        let first = serve("a", &session);
        let (new_bytes, encoded_bytes, lookups) = serve("a", &session);
        assert_eq!((new_bytes, encoded_bytes), (0, 0), "{endpoint:?} {engine:?}");
        // Known passes of the template need no lookup of their text.
        assert!(
            lookups < 12 && first.2 > 40,
            "{endpoint:?} {engine:?}: {lookups} {first:?}"
        );
        assert_eq!(serve("b", &session), first, "{endpoint:?} {engine:?}");

        session.add_step();
        assert!(serve("a", &session).0 < 400, "{endpoint:?} {engine:?}");
    }
}
