//! Tracing exports, which mix model calls with other spans.

use serde_json::{Value, json};

use crate::trace_fields::with;

fn span(fields: &Value, tokens: u32) -> Value {
    let mut span = json!({"time_ms": tokens, "input": "text", "prompt_tokens": tokens, "output_tokens": 1});
    span.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    span
}

fn prompts(text: &str) -> Vec<u32> {
    with(text, &[]).unwrap().rows.iter().map(|row| row.input).collect()
}

#[test]
fn only_model_calls_of_a_tracing_export_are_requests() {
    let langfuse = |kind: &str, model: Value| json!({"traceId": "a", "type": kind, "model": model});
    let attribute = |name: &str, kind: &str| json!({"attributes": {name: kind}});
    let nested = |kind: &str| json!({"attributes": {"openinference": {"span": {"kind": kind}}}});
    for (call, other) in [
        (langfuse("GENERATION", json!("m")), langfuse("SPAN", Value::Null)),
        (langfuse("GENERATION", Value::Null), langfuse("TOOL", json!(""))),
        (json!({"run_type": "llm"}), json!({"run_type": "chain", "model": "m"})),
        (json!({"span_kind": "LLM"}), json!({"span_kind": "RETRIEVER"})),
        (nested("LLM"), nested("AGENT")),
        (
            attribute("gen_ai.operation.name", "chat"),
            attribute("gen_ai.operation.name", "invoke_agent"),
        ),
    ] {
        let spans = json!([span(&other, 0), span(&call, 700), span(&other, 900)]);
        for text in [
            spans.to_string(),
            json!({"trace": {"id": "a"}, "observations": spans}).to_string(),
        ] {
            assert_eq!(prompts(&text), [700], "{text}");
            let trace = with(&text, &[]).unwrap();
            assert_eq!(trace.origin.unread_requests, 0);
            assert!(trace.summary().to_string().contains("other spans"));
        }
    }
}

#[test]
fn table_of_spans_keeps_only_its_model_calls() {
    let head = "time_ms,traceId,type,model,prompt_tokens,output_tokens\n";
    assert_eq!(
        prompts(&format!("{head}0,a,SPAN,,0,0\n1,a,GENERATION,m,700,1\n2,a,EVENT,,,\n")),
        [700]
    );
    let head = "time_ms,run_type,prompt_tokens,output_tokens\n";
    assert_eq!(prompts(&format!("{head}0,chain,700,1\n1,llm,700,1\n")), [700]);
}

#[test]
fn purpose_of_a_request_makes_it_no_other_span() {
    for fields in [
        json!({"type": "agent"}),
        json!({"type": "agent", "trace_id": "a", "model": "m"}),
        json!({"metadata": {"run_type": "chain"}}),
    ] {
        assert_eq!(prompts(&span(&fields, 700).to_string()), [700], "{fields}");
    }
}
