//! Tests that chats follow the rules of SGLang 0.5.23 and 1.0.1, which are in `protocol.py` and `serving_chat.py`.

use cairn_testkit::instructions;
use cairn_tokens::{ChatRequest, ChatRules, LoadOptions, ModelTokens, SglangRelease};
use serde_json::{Value, json};

/// What SGLang 0.5.23 makes of a chat with this template.
fn sglang(template: &str, body: &Value) -> Result<String, String> {
    render(SglangRelease::V0_5, template, body)
}

fn render(release: SglangRelease, template: &str, body: &Value) -> Result<String, String> {
    let tokens = with_template(template);
    let request = ChatRequest::from_body(body)
        .unwrap()
        .with_rules(ChatRules::Sglang(release));
    let rendered = tokens.render_chat(&request).map_err(|error| error.to_string())?;
    Ok(rendered.text + "+" + &rendered.appended)
}

fn with_template(template: &str) -> ModelTokens {
    let options = LoadOptions {
        chat_template: Some(template.to_owned()),
        ..LoadOptions::default()
    };
    ModelTokens::embedded_with(options).unwrap()
}

#[test]
fn sglang_messages_have_declared_fields_in_order() {
    const TEXT: &str = "{{ messages | tojson }}";
    const PARTS: &str =
        "{% for m in messages %}{% for c in m.content %}{% endfor %}{% endfor %}{{ messages | tojson }}";
    let user = json!({"role": "user", "content": "a", "name": "dropped"});
    let call = json!({"type": "function", "id": "c", "more": 1,
        "function": {"arguments": "{\"b\": 1, \"a\": 2.0}", "name": "f"}});
    let called = json!([
        {"tool_calls": [call], "reasoning_content": "r", "content": null, "role": "Assistant", "other": 1},
        {"tool_call_id": "c", "role": "tool", "content": [{"type": "text", "text": "x"}, {"type": "text", "text": "y"}]},
    ]);
    let assistant = r#"{"role": "assistant", "content": "", "reasoning_content": "r", "tool_calls": [{"id": "c", "index": null, "type": "function", "function": {"name": "f", "arguments": {"b": 1, "a": 2.0}}}]}"#;
    let check = |template: &str, body: Value, expected: &str| {
        assert_eq!(sglang(template, &body).as_deref(), Ok(expected), "{template}: {body}");
    };
    check(
        TEXT,
        json!({"messages": [user]}),
        r#"[{"role": "user", "content": "a"}]+"#,
    );
    check(
        TEXT,
        json!({"messages": called}),
        &format!(r#"[{assistant}, {{"role": "tool", "content": "x y", "tool_call_id": "c"}}]+"#),
    );
    check(
        PARTS,
        json!({"messages": called}),
        &format!(r#"[{assistant}, {{"role": "tool", "tool_call_id": "c", "content": "x y"}}]+"#),
    );
    let parts = json!([{"role": "developer", "content": [{"type": "text", "text": "a"}], "name": "n"}, user]);
    check(
        PARTS,
        json!({"messages": parts}),
        r#"[{"role": "developer", "name": "n", "content": [{"type": "text", "text": "a"}]}, {"role": "user", "content": "a"}]+"#,
    );
    // An assistant message at the end becomes a user message, or is appended to the prompt.
    let open = json!([user, {"role": "assistant", "content": "It is "}]);
    check(
        TEXT,
        json!({"messages": open}),
        r#"[{"role": "user", "content": "a"}, {"role": "user", "content": "It is "}]+"#,
    );
    check(
        TEXT,
        json!({"messages": open, "continue_final_message": true}),
        r#"[{"role": "user", "content": "a"}]+It is "#,
    );
    let mut broken = called;
    broken[0]["tool_calls"][0]["function"]["arguments"] = "no JSON".into();
    assert!(sglang(TEXT, &json!({"messages": broken})).is_err());
}

#[test]
fn sglang_tools_keep_the_clients_order_and_follow_tool_choice() {
    let tools = json!([
        {"function": {"parameters": {"type": "object", "properties": {"a": {"type": "varchar(255)"}, "b": {"type": ["int32", "long", "null"]}}},
            "other": 1, "name": "f", "strict": null}, "type": "function", "more": 2},
        {"type": "function", "function": {"name": "g"}, "defer_loading": true},
    ]);
    let f = r#"{"type": "function", "function": {"parameters": {"type": "object", "properties": {"a": {"type": "string"}, "b": {"type": ["integer", "null"]}}}, "name": "f", "description": null}, "defer_loading": null}"#;
    let g = r#"{"type": "function", "function": {"name": "g", "description": null, "parameters": null, "defer_loading": true}, "defer_loading": true}"#;
    let messages = json!([{"role": "user", "content": "a"}]);
    for (choice, expected) in [
        (json!(null), format!("[{f}, {g}]+")),
        (json!("auto"), format!("[{f}, {g}]+")),
        (json!("required"), format!("[{f}, {g}]+")),
        (json!("none"), "null+".to_owned()),
        (
            json!({"type": "function", "function": {"name": "g"}}),
            format!("[{g}]+"),
        ),
    ] {
        let body = json!({"messages": messages, "tools": tools, "tool_choice": choice});
        assert_eq!(sglang("{{ tools | tojson }}", &body), Ok(expected), "{choice}");
    }
    // A template that fails gets bare functions instead.
    let flat = "{% for tool in tools %}{% if tool.function %}{{ raise_exception('flat') }}{% endif %}{{ tool.name }}{% endfor %}";
    assert_eq!(
        sglang(flat, &json!({"messages": messages, "tools": tools})).as_deref(),
        Ok("fg+")
    );
}

#[test]
fn sglang_passes_reasoning_options_and_only_documents_among_the_arguments() {
    let template = "{{ reasoning_effort }}|{{ thinking }}|{{ enable_thinking }}|{{ documents }}";
    for (options, expected) in [
        (json!({}), "|||None+"),
        (json!({"reasoning_effort": "low"}), "low|True|True|None+"),
        (json!({"reasoning_effort": "none"}), "none|False|False|None+"),
        (json!({"reasoning": {"effort": "high"}}), "high|True|True|None+"),
        (
            json!({"reasoning_effort": "high", "chat_template_kwargs": {"enable_thinking": false, "reasoning_effort": "low"}}),
            "low|True|False|None+",
        ),
        (json!({"documents": [{"text": "d"}]}), "|||None+"),
        (
            json!({"chat_template_kwargs": {"documents": [{"text": "d"}]}}),
            "|||[{'text': 'd'}]+",
        ),
    ] {
        let mut body = options.clone();
        body["messages"] = json!([{"role": "user", "content": "a"}]);
        assert_eq!(sglang(template, &body).as_deref(), Ok(expected), "{options}");
    }
}

#[test]
fn sglang_releases_differ() {
    const TEMPLATE: &str = "{% for tool in tools or [] %}{{ tool | list }}{% endfor %}{{ reasoning_effort }}{{ enable_thinking }}\
                            {% for m in messages %} {{ m.role }}:{{ m.reasoning_content }}{% endfor %}";
    let user = json!({"role": "user", "content": "a"});
    let tool = |schema: Value| json!([{"type": "function", "function": {"name": "f", "parameters": schema}}]);
    let thought = json!([{"type": "thinking", "thinking": "r"}, {"type": "text", "text": "b"}]);
    for (mut body, old, new) in [
        (
            json!({"tools": tool(json!({}))}),
            "['type', 'function', 'defer_loading'] user:+",
            "['type', 'function'] user:+",
        ),
        (
            json!({"thinking": {"type": "disabled", "effort": "low"}}),
            " user:+",
            "lowFalse user:+",
        ),
        (json!({"thinking": {}}), " user:+", "True user:+"),
        (
            json!({"messages": [{"role": "assistant", "content": "b", "reasoning": "r"}, user]}),
            " assistant: user:+",
            " assistant:r user:+",
        ),
        (
            json!({"messages": [user, {"role": "assistant", "content": thought}]}),
            " user: user:+",
            " user: assistant:r+",
        ),
    ] {
        if body["messages"].is_null() {
            body["messages"] = json!([user]);
        }
        assert_eq!(sglang(TEMPLATE, &body).as_deref(), Ok(old), "{body}");
        assert_eq!(
            render(SglangRelease::V1_0, TEMPLATE, &body).as_deref(),
            Ok(new),
            "{body}"
        );
    }
}

#[test]
fn sglang_1_copies_needed_definitions_to_the_top() {
    const TEMPLATE: &str =
        "{% for tool in tools or [] %}{{ tool.function.parameters['$defs'] | default({}) | list }}{% endfor %}";
    let chat = |schema: &Value| {
        json!({"messages": [{"role": "user", "content": "a"}],
            "tools": [{"type": "function", "function": {"name": "f", "parameters": schema}}]})
    };
    let to = |name: &str| json!({"$ref": format!("#/$defs/{name}")});
    let embedded = json!({"$defs": {"c/ d": to("a"), "unused": {}, "a": {"items": to("c~1%20d")}}, "anyOf": [to("a")]});
    for (schema, names) in [
        (json!({"items": embedded}), "['c/ d', 'a']+"),
        (json!({"items": embedded, "not": embedded}), "['c/ d', 'a']+"),
        (json!({"items": embedded, "$defs": {"own": {}}}), "['own']+"),
        (json!({"items": embedded, "not": {"$defs": {"a": {}}}}), "[]+"),
        (json!({"items": embedded, "not": {"$id": "other"}}), "[]+"),
    ] {
        let got = render(SglangRelease::V1_0, TEMPLATE, &chat(&schema));
        assert_eq!(got.as_deref(), Ok(names), "{schema}");
    }
    let mut body = chat(&json!({"items": embedded}));
    assert_eq!(sglang(TEMPLATE, &body).as_deref(), Ok("[]+"));
    body[ChatRequest::KEEPS_SCHEMAS] = true.into();
    assert_eq!(render(SglangRelease::V1_0, TEMPLATE, &body).as_deref(), Ok("[]+"));
    let nested = (0..5).fold(json!({}), |inner, n| json!({"$defs": {n.to_string(): inner}}));
    assert!(render(SglangRelease::V1_0, TEMPLATE, &chat(&json!({"items": nested}))).is_err());
}

#[test]
fn sglang_reads_long_integers_as_floats() {
    let text = br#"{"messages": [{"role": "user", "content": ""}], "chat_template_kwargs": {"n": [100000000000000000000, 7]}}"#;
    let body = cairn_tokens::parse_json(text).unwrap();
    assert_eq!(sglang("{{ n | tojson }}", &body).as_deref(), Ok("[1e+20, 7]+"));
}

#[test]
fn only_a_field_counts_as_reading_the_reasoning() {
    for (expression, reads) in [
        ("m.reasoning_content", true),
        ("m['reasoning_content']", true),
        ("m.get('reasoning_content', '')", true),
        ("reasoning_content ~ 'reasoning_content'", false),
    ] {
        let tokens = with_template(&format!(
            "{{% for m in messages %}}{{{{ {expression} }}}}{{% endfor %}}"
        ));
        assert_eq!(tokens.reads_reasoning().unwrap(), reads, "{expression}");
    }
}

#[test]
#[ignore = "needs valgrind"]
fn time_grows_linearly_with_types_in_a_schema_needs_valgrind() {
    let body = |size| {
        let names: Vec<String> = (0..size).map(|at| format!("t{at}")).collect();
        let tool = json!({"type": "function", "function": {"name": "f", "parameters": {"type": names}}});
        json!({"messages": [{"role": "user", "content": "a"}], "tools": [tool]})
    };
    let tokens = with_template("a");
    instructions::assert_linear(1_000, body, |body| {
        let request = ChatRequest::from_body(&body)
            .unwrap()
            .with_rules(ChatRules::Sglang(SglangRelease::V1_0));
        tokens.render_chat(&request).unwrap()
    });
}
