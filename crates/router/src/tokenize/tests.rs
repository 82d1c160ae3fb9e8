//! Tests of a pool's tokenizer.

use super::*;

/// More than any of these tests needs, also on a busy machine.
const BUDGET: Budget = Budget {
    base: Duration::from_secs(60),
    per_kib: Duration::ZERO,
};

fn embedded() -> PoolTokenizer {
    let tokenizer = PoolTokenizer::new(Encoders::new(Shared::new(64 << 20)));
    tokenizer.load_from(Ok(Place::embedded()), &PoolConfig::default());
    tokenizer
}

#[test]
fn only_the_time_for_long_texts_is_capped() {
    let tokenizer = PoolTokenizer::new(Encoders::new(Shared::new(0)));
    let limit_ms = |base_ms: u64, kib: usize| {
        let budget = Budget {
            base: Duration::from_millis(base_ms),
            per_kib: Duration::from_millis(1),
        };
        tokenizer.limit_for(kib << 10, budget).as_millis()
    };
    assert_eq!([limit_ms(50, 100), limit_ms(50, 9_000)], [150, 2_000]);
    assert_eq!([limit_ms(30_000, 0), limit_ms(30_000, 9_000)], [30_000; 2]);
}

#[test]
fn changed_template_settings_apply_without_a_load() {
    let tokenizer = embedded();
    let mut pool = PoolConfig {
        chat_template: "file".into(),
        template_text: Some("{{ greeting }}".into()),
        ..toml::from_str("default_chat_template_kwargs.greeting = 'hello'").unwrap()
    };
    let tokens = tokenizer.with_settings(&pool).unwrap().get().unwrap();
    let body = serde_json::json!({"messages": [{"role": "user", "content": "a"}]});
    let request = cairn_tokens::ChatRequest::from_body(&body).unwrap();
    assert_eq!(tokens.render_chat(&request).unwrap().text, "hello");
    assert_eq!(tokenizer.encoders.shared.built(), 1);

    pool.template_text = Some("{% if".into());
    assert!(tokenizer.with_settings(&pool).is_none());
}

#[tokio::test]
async fn known_chat_without_cached_ids_leaves_the_io_thread() {
    let tokenizer = embedded();
    let content = String::from_iter((0..40_000).map(|number| format!("{number} ")));
    let body = serde_json::json!({"messages": [{"role": "user", "content": content}]});
    let mut chat = crate::body::FullChat::of(body);
    let want = ModelTokens::embedded().unwrap().encode_chat(&chat.request().unwrap());
    chat.new_bytes = 0;

    let input = Arc::new(EncodeInput::Chat(Box::new(chat)));
    let plan = tokenizer.plan(&input, &[EngineType::Vllm], RuleSet::of([ChatKind::Vllm], &[]));
    let encode = || Box::pin(tokenizer.encode(&input, plan, BUDGET, Job::default()));
    let busy = tokenizer.blocking.acquire_many(BLOCKING_MAX as u32).await;
    let mut first = encode();
    assert!(futures::poll!(&mut first).is_pending());
    drop(busy);
    let first = first.await.unwrap();
    assert_eq!((&first.prompts[0], first.degraded), (&want.unwrap().ids, None));

    let _busy = tokenizer.blocking.acquire_many(BLOCKING_MAX as u32).await;
    assert_eq!(encode().await.unwrap().prompts, first.prompts);
}

#[tokio::test]
async fn blocking_thread_gives_the_same_ids() {
    let tokenizer = embedded();
    let text = "a prefix that many requests share, and words. ".repeat(2_000);
    let tokens = tokenizer.get().unwrap();
    let want = tokens.encode_prompt(&text, true).unwrap();
    let input = EncodeInput::Texts {
        texts: vec![text],
        add_special: true,
    };
    let plan = tokenizer.plan(&input, &[EngineType::Vllm], RuleSet::of([ChatKind::Vllm], &[]));
    let got = tokenizer
        .encode(&Arc::new(input), plan, BUDGET, Job::default())
        .await
        .unwrap();
    assert_eq!(got.prompts, [want]);
    assert_eq!(got.degraded, None);
}

#[tokio::test]
async fn prompt_far_too_long_is_rejected_without_encoding() {
    let tokenizer = embedded();
    let content = "x".repeat(16 << 20);
    let chat = serde_json::json!({"messages": [{"role": "user", "content": content}]});
    let input = Arc::new(EncodeInput::chat(chat));
    let plan = tokenizer.plan(&input, &[EngineType::Vllm], RuleSet::of([ChatKind::Vllm], &[]));
    let error = tokenizer
        .encode(
            &input,
            plan,
            BUDGET,
            Job {
                tokens_max: Some(4096),
                ..Job::default()
            },
        )
        .await
        .unwrap_err();
    assert_eq!(error.code, "context_length_exceeded");
    assert!(error.message.contains("4096") && error.message.contains("at least"));
}

#[tokio::test]
async fn only_tokens_before_doubtful_tools_are_used() {
    let tokenizer = embedded();
    let engines = [EngineType::Vllm];
    tokenizer
        .verifications()
        .set(EngineType::Vllm, Kind::Tools, Verification::Differs);
    let system = "Look closely. ".repeat(30);
    let messages = serde_json::json!([{"role": "system", "content": system}, {"role": "user", "content": "a"}]);
    let tools = serde_json::json!([{"type": "function", "function": {"name": "f"}}]);
    for (chat, degraded) in [
        (serde_json::json!({"messages": messages}), None),
        (
            serde_json::json!({"messages": messages, "tools": tools}),
            Some(Degraded::Mismatch),
        ),
    ] {
        let input = Arc::new(EncodeInput::chat(chat));
        let plan = tokenizer.plan(&input, &engines, RuleSet::of([ChatKind::Vllm], &[]));
        let got = tokenizer
            .encode(
                &input,
                plan,
                BUDGET,
                Job {
                    can_wait: true,
                    ..Job::default()
                },
            )
            .await
            .unwrap();
        assert_eq!(got.degraded, degraded);
        let text = tokenizer.get().unwrap().decode(&got.prompts[0], false).unwrap();
        assert!(text.contains(&system[..400]), "{text}");
        assert_eq!(text.contains("<|im_end|>"), degraded.is_none(), "{text}");
    }
}
