//! Tests that chats are rendered as by engines.

use std::sync::{Arc, OnceLock};

use cairn_testkit::heap;
use cairn_tokens::{ChatError, ChatRequest, ChatRules, SglangRelease};
use cairn_tokens::{ContentFormatOption, LoadOptions, ModelTokens, PromptEnd, WallClock};
use serde_json::{Value, json};

/// The embedded tokenizer, for engines that accept chat templates from requests.
fn trusting() -> &'static ModelTokens {
    static TOKENS: OnceLock<ModelTokens> = OnceLock::new();
    TOKENS.get_or_init(|| {
        let options = LoadOptions {
            trust_request_chat_template: true,
            ..LoadOptions::default()
        };
        ModelTokens::embedded_with(options).unwrap()
    })
}

/// Renders a body as if its `chat_template` were the model's.
fn render(body: &Value) -> Result<String, ChatError> {
    let mut request = ChatRequest::from_body(body)?;
    let rendered = match request.chat_template.take() {
        Some(template) => trusting().render_chat_with(template, &request),
        None => trusting().render_chat(&request),
    };
    rendered.map(|r| r.text)
}

fn render_with(template: &str, messages: Value) -> Result<String, ChatError> {
    render(&json!({"messages": messages, "chat_template": template}))
}

const LOOP: &str = "{% for m in messages %}{% for c in m.content %}{{ c | tojson }};{% endfor %}{% endfor %}";
const DUMP: &str = "{{ messages | tojson }}";

#[test]
fn string_and_text_part_content_give_equal_ids() {
    let ids = |content: Value| {
        let body = json!({"messages": [{"role": "user", "content": content}]});
        trusting()
            .encode_chat(&ChatRequest::from_body(&body).unwrap())
            .unwrap()
            .ids
    };
    assert_eq!(
        ids(json!("caf\u{e9} \u{1f642}")),
        ids(json!([{"type": "text", "text": "caf\u{e9} \u{1f642}"}]))
    );
    assert_eq!(
        ids(json!("a\nb")),
        ids(json!(["a", {"type": "input_text", "text": "b"}]))
    );
}

#[test]
fn json_key_order_and_white_space_do_not_change_ids() {
    let ids = |text: &str| {
        let body: Value = serde_json::from_str(text).unwrap();
        trusting()
            .encode_chat(&ChatRequest::from_body(&body).unwrap())
            .unwrap()
            .ids
    };
    let tools = r#""tools":[{"function":{"parameters":{"type":"object"},"name":"f"},"type":"function"}]"#;
    let same = r#"{ "tools" : [ {"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}} ],
        "messages": [ {"content": "hi", "role": "user", "unknown": 1} ], "model": "x" }"#;
    assert_eq!(
        ids(&format!(r#"{{"messages":[{{"role":"user","content":"hi"}}],{tools}}}"#)),
        ids(same)
    );
}

#[test]
fn templates_that_loop_over_content_receive_parts() {
    let check = |template: &str, content: Value, expect: &str| {
        let got = render_with(template, json!([{"role": "user", "content": content}])).unwrap();
        assert_eq!(got, expect, "{template}");
    };
    let parts =
        || json!([{"type": "text", "text": "p1"}, "plain", {"type": "text", "text": "p2", "cache_control": {"x": 1}}]);
    check(
        LOOP,
        parts(),
        r#"{"type": "text", "text": "p1"};{"type": "text", "text": "plain"};{"type": "text", "text": "p2", "cache_control": {"x": 1}};"#,
    );
    check(LOOP, json!("s"), r#"{"type": "text", "text": "s"};"#);
    check("{{ messages[0].content }}", parts(), "p1\nplain\np2");
    check("{{ messages[0].content }}", json!([]), "");
    // Content is also recognised through assignments, slices, filters, macros and item access.
    for template in [
        "{% set all = messages[1:] %}{% for x in all | list %}{% for c in x['content'] %}{% endfor %}{% endfor %}{{ messages[0].content is string }}",
        "{% macro show(what) %}{% for c in what %}{% endfor %}{% endmacro %}{% for m in messages %}{{ show(m.content) }}{% endfor %}{{ messages[0].content is string }}",
        "{% macro show(a, what) %}{% for c in what %}{% endfor %}{% endmacro %}{% for m in messages %}{{ show(what=m.content, a=1) }}{% endfor %}{{ messages[0].content is string }}",
        "{% for m in messages %}{% set content = m.content %}{% for c in content %}{% endfor %}{% endfor %}{{ messages[0].content is string }}",
    ] {
        check(template, json!("s"), "False");
    }
    for template in [
        "{% for m in messages %}{% for c in m.other %}{% endfor %}{% endfor %}{{ messages[0].content is string }}",
        "{% macro show(what) %}{% for c in what %}{% endfor %}{% endmacro %}{{ messages[0].content is string }}",
    ] {
        check(template, json!("s"), "True");
    }
}

#[test]
fn tool_calls_are_objects_in_engine_key_order() {
    let call = json!([{"zed": 1, "type": "function", "function": {"zip": 2, "name": "f", "arguments": "{\"b\": 1, \"a\": 2.0}"}, "id": "x"}]);
    let got = render_with(
        DUMP,
        json!([{"role": "assistant", "content": null, "tool_calls": call, "reasoning": "r"}]),
    )
    .unwrap();
    assert_eq!(
        got,
        r#"[{"role": "assistant", "content": "", "tool_calls": [{"id": "x", "function": {"arguments": {"b": 1, "a": 2.0}, "name": "f", "zip": 2}, "type": "function", "zed": 1}], "reasoning": "r", "reasoning_content": "r"}]"#
    );
    for arguments in ["", "not json", "[1]", "null"] {
        let call = json!([{"id": "x", "type": "function", "function": {"name": "f", "arguments": arguments}}]);
        let got = render_with(DUMP, json!([{"role": "assistant", "tool_calls": call}])).unwrap();
        assert!(got.contains(r#""arguments": {}"#), "{arguments}: {got}");
    }
    let none = render_with(DUMP, json!([{"role": "assistant", "content": "a", "tool_calls": []}])).unwrap();
    assert_eq!(none, r#"[{"role": "assistant", "content": "a"}]"#);
}

#[test]
fn tools_get_engine_defaults_and_lose_unknown_fields() {
    let tools = json!([
        {"function": {"parameters": {"type": "object", "d": "<\u{e9}&'>"}, "name": "f", "extra": 1}, "type": "function", "foo": 1},
        {"type": "function", "function": {"name": "g", "strict": true, "description": "d"}}]);
    let body = json!({"messages": [{"role": "user", "content": "x"}], "tools": tools, "chat_template": "{{ tools | tojson }}"});
    assert_eq!(
        render(&body).unwrap(),
        "[{\"type\": \"function\", \"function\": {\"name\": \"f\", \"description\": null, \"parameters\": {\"type\": \"object\", \"d\": \"<\u{e9}&'>\"}}}, {\"type\": \"function\", \"function\": {\"name\": \"g\", \"description\": \"d\", \"parameters\": null, \"strict\": true}}]"
    );
}

#[test]
fn developer_messages_are_merged_into_system_message() {
    let messages = || {
        json!([
        {"role": "user", "content": "u"}, {"role": "developer", "content": "dev"}, {"role": "system", "content": "sys"}])
    };
    let got = render_with(DUMP, messages()).unwrap();
    assert_eq!(
        got,
        r#"[{"role": "system", "content": "dev\n\nsys"}, {"role": "user", "content": "u"}]"#
    );
    let knows = "{% if messages[1].role == 'developer' %}{{ messages[1].role }}{% endif %}";
    assert_eq!(render_with(knows, messages()).unwrap(), "developer");
}

#[test]
fn continue_final_message_leaves_last_message_open() {
    let open = |template: &str, content: Value| {
        render(
            &json!({"messages": [{"role": "user", "content": "u"}, {"role": "assistant", "content": content}],
            "chat_template": template, "continue_final_message": true, "add_generation_prompt": false}),
        )
    };
    let plain = "{% for m in messages %}<{{ m.role }}>{{ m.content }}</s>{% endfor %}";
    assert_eq!(
        open(plain, json!("so far, ")).unwrap(),
        "<user>u</s><assistant>so far, "
    );
    let trims = "{% for m in messages %}<{{ m.role }}>{{ m.content | trim }}</s>{% endfor %}";
    assert_eq!(open(trims, json!("so far, ")).unwrap(), "<user>u</s><assistant>so far,");
    let parts = open(
        LOOP,
        json!([{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]),
    )
    .unwrap();
    assert!(parts.ends_with(r#"{"type": "text", "text": "b"#), "{parts}");
    let drops = open("{{ messages[0].content }}", json!("gone"))
        .unwrap_err()
        .to_string();
    assert!(drops.contains("continue_final_message"), "{drops}");
    let both = json!({"messages": [{"role": "user", "content": "u"}], "continue_final_message": true});
    let both = render(&both).unwrap_err().to_string();
    assert!(both.contains("add_generation_prompt"), "{both}");
}

#[test]
fn template_kwargs_are_passed_as_by_the_engine() {
    let kwargs =
        json!({"a": null, "b": "auto", "c": 0, "padding": true, "bos_token": "B", "documents": [{"text": "t"}]});
    let template = "{{ a is defined }}{{ b is defined }}{{ c }}{{ padding is defined }}{{ bos_token }}{{ documents }}{{ tools }}{{ add_generation_prompt }}";
    let body = json!({"messages": [{"role": "user", "content": "x"}], "chat_template": template, "chat_template_kwargs": kwargs});
    assert_eq!(render(&body).unwrap(), "FalseFalse0FalseB[{'text': 't'}]NoneTrue");
    let effort = |effort: &str, own: Value| {
        render(&json!({"messages": [{"role": "user", "content": "x"}], "reasoning_effort": effort, "chat_template_kwargs": own,
            "chat_template": "{{ reasoning_effort }}{{ enable_thinking }}"})).unwrap()
    };
    assert_eq!(effort("high", json!({})), "highTrue");
    assert_eq!(effort("none", json!(null)), "noneFalse");
    assert_eq!(effort("low", json!({"enable_thinking": false})), "lowFalse");
}

#[test]
fn configured_content_format_replaces_the_detected_one() {
    let content = |content_format, template: &str| {
        let tokens = ModelTokens::embedded_with(LoadOptions {
            chat_template: Some(template.to_owned()),
            content_format,
            ..LoadOptions::default()
        });
        let body = json!({"messages": [{"role": "user", "content": "ab"}]});
        let request = ChatRequest::from_body(&body).unwrap();
        tokens.unwrap().render_chat(&request).unwrap().text
    };
    let plain = "{{ messages[0].content | tojson }}";
    let part = r#"{"type": "text", "text": "ab"}"#;
    assert_eq!(content(ContentFormatOption::Auto, plain), r#""ab""#);
    assert_eq!(content(ContentFormatOption::OpenAi, plain), format!("[{part}]"));
    assert_eq!(content(ContentFormatOption::Auto, LOOP), format!("{part};"));
    assert_eq!(content(ContentFormatOption::String, LOOP), r#""a";"b";"#);
}

#[test]
fn effort_of_a_client_without_thinking_depends_on_the_template() {
    for (template, effort) in [
        ("{{ messages[0].content }}", "low"),
        ("{{ enable_thinking }}{{ messages[0].content }}", "none"),
        ("{{ reasoning_effort }}{{ messages[0].content }}", "none"),
        // Other values mean the highest level.
        ("{% if reasoning_effort == 'low' %}low{% else %}max{% endif %}", "low"),
        (
            "{% if reasoning_effort == 'none' %}{{ raise_exception('unknown') }}{% endif %}{{ reasoning_effort }}",
            "low",
        ),
    ] {
        let options = LoadOptions {
            chat_template: Some(template.to_owned()),
            ..LoadOptions::default()
        };
        let tokens = ModelTokens::embedded_with(options).unwrap();
        assert_eq!(tokens.effort_without_thinking(), effort, "{template}");
    }
}

#[test]
fn strftime_now_uses_configured_clock() {
    let now = chrono::NaiveDate::from_ymd_opt(2026, 2, 3)
        .unwrap()
        .and_hms_opt(4, 5, 6)
        .unwrap();
    let options = LoadOptions {
        chat_template: Some("{{ strftime_now('%d %b %Y') }}".to_owned()),
        clock: WallClock(Arc::new(move || now)),
        ..LoadOptions::default()
    };
    let tokens = ModelTokens::embedded_with(options).unwrap();
    let body = json!({"messages": [{"role": "user", "content": "x"}]});
    assert_eq!(
        tokens
            .render_chat(&ChatRequest::from_body(&body).unwrap())
            .unwrap()
            .text,
        "03 Feb 2026"
    );
}

#[test]
fn template_choice_depends_on_tools_files_and_trust() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("tokenizer.json"),
        include_str!("../../assets/tokenizer.json"),
    )
    .unwrap();
    let config = json!({"bos_token": {"content": "<|startoftext|>"}, "chat_template": [
        {"name": "default", "template": "plain{{ bos_token }}"}, {"name": "tool_use", "template": "tools"}, {"name": "rag", "template": "{{ broken"}]});
    std::fs::write(dir.path().join("tokenizer_config.json"), config.to_string()).unwrap();
    let tokens = ModelTokens::load(dir.path(), LoadOptions::default()).unwrap();
    let text = |body: &Value| {
        tokens
            .render_chat(&ChatRequest::from_body(body).unwrap())
            .map(|r| r.text)
    };
    let messages = json!([{"role": "user", "content": "x"}]);
    let tools = json!([{"type": "function", "function": {"name": "f"}}]);
    assert_eq!(text(&json!({"messages": messages})).unwrap(), "plain<|startoftext|>");
    assert_eq!(text(&json!({"messages": messages, "tools": tools})).unwrap(), "tools");
    let own = text(&json!({"messages": messages, "chat_template": "{{ 1 }}"})).unwrap_err();
    assert_eq!(own, ChatError::RequestTemplateRejected);
    let hidden =
        text(&json!({"messages": messages, "chat_template_kwargs": {"chat_template": "{{ 1 }}"}})).unwrap_err();
    assert_eq!(hidden, ChatError::RequestTemplateRejected);
    let by_name = json!({"messages": messages, "chat_template": "tool_use"});
    assert_eq!(text(&by_name), Err(ChatError::RequestTemplateRejected));
    let trust = LoadOptions {
        trust_request_chat_template: true,
        ..LoadOptions::default()
    };
    let tokens = ModelTokens::load(dir.path(), trust).unwrap();
    assert_eq!(
        tokens
            .render_chat(&ChatRequest::from_body(&by_name).unwrap())
            .unwrap()
            .text,
        "tools"
    );
    std::fs::write(dir.path().join("chat_template.jinja"), "from a file").unwrap();
    let tokens = ModelTokens::load(dir.path(), LoadOptions::default()).unwrap();
    let body = json!({"messages": messages, "tools": tools});
    assert_eq!(
        tokens
            .render_chat(&ChatRequest::from_body(&body).unwrap())
            .unwrap()
            .text,
        "from a file"
    );
}

#[test]
fn prompt_with_image_is_encoded_up_to_the_image() {
    let template = "{% for m in messages %}<|im_start|>{{ m.role }}\n{% for c in m.content %}{% if c.type == 'text' %}{{ c.text }}{% else %}<think>{% endif %}{% endfor %}<|im_end|>\n{% endfor %}";
    let image = json!({"type": "image_url", "image_url": {"url": "http://example.org/cat.png"}});
    let body = |content: Value| json!({"messages": [{"role": "system", "content": "Look closely."}, {"role": "user", "content": content}], "chat_template": template});
    let encode = |body: &Value| {
        let mut request = ChatRequest::from_body(body).unwrap();
        let options = LoadOptions {
            chat_template: request.chat_template.take().map(str::to_owned),
            ..LoadOptions::default()
        };
        ModelTokens::embedded_with(options)
            .unwrap()
            .encode_chat(&request)
            .unwrap()
    };
    let whole = encode(&body(
        json!([{"type": "text", "text": "What is this? "}, {"type": "text", "text": "And this?"}]),
    ));
    let media = encode(&body(
        json!([{"type": "text", "text": "What is this? "}, image, {"type": "text", "text": "And this?"}]),
    ));
    assert_eq!(media.end, PromptEnd::Media);
    let text = trusting().decode(&media.ids, false).unwrap();
    assert_eq!(
        text,
        "<|im_start|>system\nLook closely.<|im_end|>\n<|im_start|>user\nWhat is this? "
    );
    assert!(whole.ids.len() > media.ids.len());
    // With a template that expects a string, the position of the image is unknown, so the whole message is left out.
    let plain = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}";
    let mut request = body(json!([{"type": "text", "text": "What is this? "}, image]));
    request["chat_template"] = plain.into();
    let media = encode(&request);
    assert_eq!(media.end, PromptEnd::Media);
    let text = trusting().decode(&media.ids, false).unwrap();
    assert!(
        text.starts_with("<|im_start|>system\nLook closely.<|im_end|>\n<|im_start|>") && !text.contains("What"),
        "{text}"
    );
}

#[test]
fn template_of_a_request_is_never_compiled() {
    let nested = "{% set ns = namespace(s=[]) %}{% for i in range(99999) %}{% set ns.s = [ns.s] %}{% endfor %}";
    let sum = format!("{{{{ 1{} }}}}", "+1".repeat(100_000));
    let messages = json!([{"role": "user", "content": "x"}]);
    for template in ["{{ 1 }}", "{{ broken", nested, &sum] {
        let member = json!({"messages": messages, "chat_template": template});
        let argument = json!({"messages": messages, "chat_template_kwargs": {"chat_template": template}});
        let sglang = ChatRules::Sglang(SglangRelease::V1_0);
        for (body, rules) in [
            (&member, ChatRules::Vllm),
            (&argument, ChatRules::Vllm),
            (&argument, sglang),
        ] {
            let request = ChatRequest::from_body(body).unwrap().with_rules(rules);
            assert_eq!(
                trusting().encode_chat(&request),
                Err(ChatError::RequestTemplateRejected)
            );
        }
    }
}

#[test]
fn malicious_templates_are_stopped_without_panic() {
    for template in [
        "{% for a in range(100000) %}{% for b in range(100000) %}{% for c in range(100000) %}x{% endfor %}{% endfor %}{% endfor %}",
        "{% set ns = namespace(s='xxxxxxxxxxxxxxxx') %}{% for a in range(60) %}{% set ns.s = ns.s ~ ns.s %}{% endfor %}{{ ns.s | length }}",
        // Five million steps are too many, even without output.
        "{% for a in range(5000) %}{% for b in range(1000) %}{% endfor %}{% endfor %}x",
        "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}",
        "{{ 'x' * 9999999999 }}",
        "{{ 'a'.rjust(4000000000) }}",
        "{{ ('a' * 1000000).replace('', 'bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb' * 1000) }}",
        &format!("{{{{ {}1{} }}}}", "(".repeat(5_000), ")".repeat(5_000)),
        &"{% if true %}".repeat(3_000),
        &"x".repeat(1 << 20),
    ] {
        let name: String = template.chars().take(40).collect();
        let error = heap::within(256 << 20, || {
            render_with(template, json!([{"role": "user", "content": "x"}])).unwrap_err()
        });
        assert!(
            matches!(error, ChatError::TooMuchWork | ChatError::Template { .. }),
            "{name}: {error:?}"
        );
    }
    let mut deep = json!(1);
    for _ in 0..120 {
        deep = json!([deep]);
    }
    let body = json!({"messages": [{"role": "user", "content": "x"}], "chat_template": "{{ deep | tojson }}", "chat_template_kwargs": {"deep": deep}});
    let _ = render(&body);
}

#[test]
fn indentation_counts_against_the_limit_of_a_template() {
    let deep = (0..100).fold(json!(vec![0; 50_000]), |inner, _| json!([inner]));
    let with = |template: &str| {
        let messages = json!([{"role": "user", "content": "x"}]);
        render(&json!({"messages": messages, "chat_template": template, "chat_template_kwargs": {"deep": deep}}))
    };
    assert!(with("{{ deep | tojson }}").is_ok());
    assert!(with("{{ deep | tojson(indent=4) }}").is_err());
}

#[test]
fn invalid_request_error_names_the_field() {
    for (body, field) in [
        (json!([]), "body"),
        (json!({}), "messages"),
        (json!({"messages": "hi"}), "messages"),
        (json!({"messages": []}), "messages"),
        (json!({"messages": ["hi"]}), "messages"),
        (json!({"messages": [{"content": "x"}]}), "messages"),
        (json!({"messages": [{"role": "user", "content": 5}]}), "messages"),
        (json!({"messages": [{"role": "user", "content": [5]}]}), "messages"),
        (
            json!({"messages": [{"role": "user", "content": [{"type": "text", "text": 5}]}]}),
            "messages",
        ),
        (
            json!({"messages": [{"role": "user", "content": [{"type": "hologram"}]}]}),
            "messages",
        ),
        (
            json!({"messages": [{"role": "assistant", "tool_calls": [5]}]}),
            "messages",
        ),
        (
            json!({"messages": [{"role": "user", "content": "x"}], "tools": {}}),
            "tools",
        ),
        (
            json!({"messages": [{"role": "user", "content": "x"}], "tools": [{"type": "function"}]}),
            "tools",
        ),
        (
            json!({"messages": [{"role": "user", "content": "x"}], "chat_template_kwargs": []}),
            "chat_template_kwargs",
        ),
        (
            json!({"messages": [{"role": "user", "content": "x"}], "add_generation_prompt": "yes"}),
            "add_generation_prompt",
        ),
    ] {
        let error = render(&body).unwrap_err().to_string();
        assert!(error.starts_with(field), "{body}: {error}");
    }
}

#[test]
fn template_error_does_not_contain_prompt_text() {
    let canary = "canary-8d1f";
    for template in [
        "{{ messages[0].content + 1 }}",
        "{{ messages[0].content | nofilter }}",
        "{{ nothing.at.all }}",
        "{{ messages[0].content.nope() }}",
    ] {
        let error = render_with(template, json!([{"role": "user", "content": canary}])).unwrap_err();
        assert!(
            !error.to_string().contains(canary) && !format!("{error:?}").contains(canary),
            "{error:?}"
        );
    }
}

#[test]
fn multibyte_text_is_split_without_panic() {
    let wide = "\u{d7}\u{1f642}\u{4f60}\u{e9}";
    for n in (0..40).chain(500..530) {
        let text = format!("{}{}", "x".repeat(n), wide.repeat(300));
        let ids = trusting().encode_prompt(&text, false).unwrap();
        assert_eq!(trusting().decode(&ids, false).unwrap(), text);
        let spaced = format!("{}{}", "x".repeat(n), format!("{wide} ").repeat(300));
        let ids = trusting().encode_prompt(&spaced, false).unwrap();
        assert_eq!(trusting().decode(&ids, false).unwrap(), spaced);
    }
}

#[test]
fn json_parser_rejects_lone_surrogates() {
    for text in [
        r#"{"content":"\ud83e"}"#,
        r#"{"content":"\ud83e x"}"#,
        r#"{"content":"\udd14"}"#,
        r#"{"content":"\ud83e\u0041"}"#,
    ] {
        for _ in 0..3 {
            assert!(serde_json::from_str::<Value>(text).is_err(), "{text}");
        }
    }
    assert!(serde_json::from_str::<Value>(r#"{"content":"\ud83e\udd14"}"#).is_ok());
}

#[test]
fn common_part_of_two_prompts_ends_before_the_difference() {
    let tokens = ModelTokens::embedded().unwrap();
    let encode = |body: Value| tokens.encode_chat(&ChatRequest::from_body(&body).unwrap()).unwrap();
    let system = json!({"role": "system", "content": "Look closely, and answer in one sentence."});
    let plain = encode(json!({"messages": [system, {"role": "user", "content": "a"}]}));
    let tools = json!([{"type": "function", "function": {"name": "f"}}]);
    let mut common = encode(json!({"messages": [system, {"role": "user", "content": "a"}], "tools": tools}));
    common.keep_common(&plain);
    assert_eq!(common.end, PromptEnd::Difference);
    let text = tokens.decode(&common.ids, false).unwrap();
    assert!(text.contains("answer in one") && !text.contains("<|im_end|>"), "{text}");
    let mut same = plain.clone();
    same.keep_common(&plain);
    assert_eq!(same, plain);
}
