//! Tests of the reader of streams.

use super::*;

const STREAM: &str = concat!(
    "data: {\"choices\":[{\"delta\":{\"content\":\"a \\\"usage\\\": x\"}}]}\n\n",
    "data: {\"choices\":[{\"delta\":{}}],\"usage\":null}\n\n",
    "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":7,\"completion_tokens\":1,",
    "\"prompt_tokens_details\":{\"cached_tokens\":4}}}\n\n",
    "data: [DONE]\n\n",
);

fn run(text: &str, chunk_size: usize, strip: bool) -> (String, SseReader) {
    let mut reader = SseReader::new(StreamFormat::Chunks, strip);
    let mut out = Vec::new();
    for chunk in text.as_bytes().chunks(chunk_size) {
        out.extend_from_slice(&reader.push(Bytes::copy_from_slice(chunk)));
    }
    out.extend_from_slice(&reader.finish());
    (String::from_utf8(out).unwrap(), reader)
}

#[test]
fn result_does_not_depend_on_chunk_borders() {
    let stripped = STREAM.replace(
        &STREAM[STREAM.find("data: {\"choices\":[],").unwrap()..STREAM.find("data: [D").unwrap()],
        "",
    );
    for text in [STREAM.to_string(), STREAM.replace('\n', "\r\n")] {
        for chunk_size in 1..text.len() {
            let (unchanged, reader) = run(&text, chunk_size, false);
            assert_eq!(unchanged, text);
            assert!(reader.is_done());
            assert_eq!(reader.usage.unwrap().cached(), Some(4));
            let (out, reader) = run(&text, chunk_size, true);
            assert_eq!(out.replace("\r\n", "\n"), stripped, "chunks of {chunk_size} bytes");
            assert!(reader.is_done());
            assert_eq!(reader.usage.unwrap().prompt_tokens, 7);
        }
    }
}

#[test]
fn any_events_mean_the_same_in_any_chunks() {
    use rand::{RngExt, SeedableRng};
    const PARTS: [&str; 16] = [
        "data: {\"choices\":[{\"delta\":{\"role\":\"assistant\"}}]}\n\n",
        "data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\n",
        "data: {\"choices\":[{\"text\":\"\",\"finish_reason\":\"abort\"}]}\r\n\r\n",
        "data: {\"error\":{\"message\":\"m\",\"code\":400}}\n\n",
        "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":3,\"completion_tokens\":2}}\n\n",
        "data: [DONE]\n\n",
        "event: response.created\ndata: {\"sequence_number\":18446744073709551615}\n\n",
        "event: response.failed\ndata: {\"response\":{\"error\":{\"code\":\"server_error\"}}}\n\n",
        "event: message_start\ndata: {}\n\n",
        "event: content_block_delta\ndata: {}\n\n",
        "event: error\n",
        ": comment\n\n",
        "data: ",
        "\"usage\":{",
        "\r",
        "\n",
    ];
    let formats = [
        StreamFormat::Chunks,
        StreamFormat::Responses,
        StreamFormat::Messages,
        StreamFormat::Unknown,
    ];
    for seed in 0..2_000 {
        let mut random = rand::rngs::SmallRng::seed_from_u64(seed);
        let text: String = (0..random.random_range(0..10))
            .map(|_| PARTS[random.random_range(0..PARTS.len())])
            .collect();
        let read = |size: usize| {
            let mut reader = SseReader::new(formats[seed as usize % 4], false);
            let mut out = Vec::new();
            for chunk in text.as_bytes().chunks(size) {
                out.extend(reader.push(Bytes::copy_from_slice(chunk)));
            }
            out.extend(reader.finish());
            assert_eq!(out, text.as_bytes());
            let status = reader.fault.as_ref().map(|fault| fault.status);
            let output = reader.usage.map(|usage| usage.completion_tokens);
            (
                reader.stage,
                (reader.events, reader.choices.shown),
                reader.next_number,
                reader.is_done(),
                status,
                output,
            )
        };
        assert_eq!(read(random.random_range(1..40)), read(usize::MAX), "{text:?}");
    }
}

#[test]
fn event_too_long_to_parse_is_relayed_unchanged() {
    let text = format!("data: {}\n\n{STREAM}", "x".repeat(EVENT_BYTES_MAX * 2));
    for strip in [false, true] {
        let (out, _) = run(&text, 70_000, strip);
        assert!(out.starts_with("data: xxx"));
        assert!(out.contains("[DONE]"));
    }
}

/// Whether a stream that ends properly after these events counts as whole.
fn is_whole(format: StreamFormat, events: &[String]) -> bool {
    let mut reader = SseReader::new(format, false);
    reader.needs_whole = true;
    reader.end.needs_token = true;
    reader.end.choices = 2;
    reader.end.may_lack_done = true;
    reader.push(events.concat().into());
    reader.finish();
    reader.end.has_last_event && reader.fault.is_none()
}

#[test]
fn stream_is_whole_only_with_the_last_event_of_its_api() {
    use StreamFormat::{Chunks, Messages, Responses};
    let bare = |kind: &str, rest: &str| format!("data: {{\"type\":\"{kind}\"{rest}}}\n\n");
    let named = |kind: &str, rest: &str| format!("event: {kind}\n{}", bare(kind, rest));
    let done = || "data: [DONE]\n\n".to_owned();

    for event in [&bare as &dyn Fn(&str, &str) -> String, &named] {
        let begun = [
            event("response.created", ""),
            event("response.output_text.delta", r#","delta":"a""#),
        ];
        let completed = || event("response.completed", "");
        for (end, expected) in [
            (vec![completed()], true),
            (vec![completed(), done()], true),
            (vec![done()], false),
            (vec![], false),
        ] {
            assert_eq!(is_whole(Responses, &[&begun[..], &end].concat()), expected, "{end:?}");
        }
    }
    for format in [Responses, Messages] {
        assert!(!is_whole(format, &[": ping\n\n".into()]));
    }

    for (delta, tokens, expected) in [
        (r#"{"stop_reason":"end_turn"}"#, 1, true),
        (r#"{"stop_reason":"end_turn"}"#, 0, false),
        (r#"{"stop_reason":"refusal"}"#, 0, true),
        ("{}", 1, false),
    ] {
        let end = format!(r#","delta":{delta},"usage":{{"input_tokens":5,"output_tokens":{tokens}}}"#);
        let events = [
            named("message_start", ""),
            named("message_delta", &end),
            named("message_stop", ""),
        ];
        assert_eq!(is_whole(Messages, &events), expected, "{end}");
    }

    let both = r#"data: {"choices":[{"text":"a","finish_reason":"stop"},{"text":"b","finish_reason":"stop"}]}"#;
    assert!(is_whole(Chunks, &[format!("{both}\n\n")]));
    assert!(!is_whole(
        Chunks,
        &[format!("{}\n\n", both.replacen("\"stop\"", "null", 1))]
    ));
}

fn chunk(index: usize, text: &str, reason: Option<&str>) -> String {
    let choice = serde_json::json!({"index": index, "delta": {"content": text}, "finish_reason": reason});
    format!("data: {{\"choices\":[{choice}]}}\n\n")
}

#[test]
fn stream_without_done_needs_the_end_of_each_choice() {
    let token = |index| chunk(index, "a", None);
    let stop = |index| chunk(index, "", Some("stop"));
    let call = r#"data: {"choices":[{"delta":{"tool_calls":[{"index":5}]},"index":1}]}"#;
    for (events, expected) in [
        (vec![token(0), token(1), stop(1), stop(0)], true),
        (vec![token(0), format!("{call}\n\n"), stop(1), stop(0)], true),
        (vec![token(0), token(1), stop(0), token(1), stop(0)], false),
        (vec![token(0), token(1), token(2), stop(0), stop(1)], false),
    ] {
        assert_eq!(is_whole(StreamFormat::Chunks, &events), expected, "{events:?}");
    }
}

#[test]
fn choice_without_output_and_finish_reason_is_an_abort() {
    let role = |index| chunk(index, "", None);
    let token = |index| chunk(index, "a", None);
    let stop = |index| chunk(index, "", Some("stop"));
    let usage = |tokens: u32| format!("data: {{\"choices\":[],\"usage\":{{\"completion_tokens\":{tokens}}}}}\n\n");
    for (choices_min, choices, events, is_aborted) in [
        (1, 1, vec![role(0), usage(0)], true),
        (1, 1, vec![], true),
        (1, 2, vec![role(0), role(1), token(0), stop(0), usage(2)], true),
        (2, 2, vec![token(1), stop(1), usage(2)], true),
        // Healthy servers: with hidden tokens, without output, without finish reasons, without `n`, and without indexes.
        (1, 1, vec![role(0), usage(3)], false),
        (2, 2, vec![stop(0), token(1), stop(1)], false),
        (1, 1, vec![role(0), token(0)], false),
        (2, 2, vec![token(0), token(1)], false),
        (1, 3, vec![role(0), token(0), stop(0)], false),
        (2, 2, vec![token(0), stop(0), token(0), stop(0)], false),
    ] {
        let mut reader = SseReader::new(StreamFormat::Chunks, false);
        reader.needs_whole = true;
        reader.end.needs_token = true;
        reader.end.choices_min = choices_min;
        reader.end.choices = choices;

        let out = reader.push(format!("{}data: [DONE]\n\n", events.concat()).into());
        assert_eq!(reader.fault.is_some(), is_aborted, "{events:?}");
        assert_eq!(out.ends_with(b"[DONE]\n\n"), !is_aborted, "{events:?}");
    }
}

#[test]
fn abort_in_a_long_last_event_ends_with_an_error() {
    for (bytes, is_relayed) in [(2 * EVENT_BYTES_MAX, false), (WHOLE_EVENT_BYTES_MAX + (2 << 20), true)] {
        let response = format!(r#"{{"instructions":"{}","status":"cancelled"}}"#, "x".repeat(bytes));
        let text = format!("event: response.completed\ndata: {{\"response\":{response}}}\n\n");
        let mut reader = SseReader::new(StreamFormat::Responses, false);
        reader.needs_whole = true;

        let frames = text.as_bytes().chunks(bytes / 16).map(Bytes::copy_from_slice);
        let out = frames.map(|frame| reader.push(frame)).collect::<Vec<_>>().concat();
        let after = out.strip_prefix(text.as_bytes());
        assert_eq!(after.is_some(), is_relayed);
        assert!(after.unwrap_or(&out).starts_with(b"event: error\n"));
    }
}

#[test]
fn usage_event_of_an_engine_that_always_reports_usage_stays() {
    let text = concat!(
        "data: {\"choices\":[{\"delta\":{}}],\"usage\":{\"prompt_tokens\":7}}\n\n",
        "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":7}}\n\n",
        "data: [DONE]\n\n",
    );
    for chunk_size in [1, 20, text.len()] {
        assert_eq!(run(text, chunk_size, true).0, text);
    }
}

#[test]
fn usage_event_that_the_option_has_caused_is_removed() {
    // Ollama writes zeros into each chunk of a completion.
    for (tokens, may_force_usage) in [(0, true), (0, false), (7, false)] {
        let usage = |tokens| format!("\"usage\":{{\"prompt_tokens\":{tokens},\"completion_tokens\":{tokens}}}");
        let chunk = format!("data: {{\"choices\":[{{\"text\":\"a\"}}],{}}}\n\n", usage(tokens));
        let text = format!(
            "{chunk}{chunk}data: {{\"choices\":[],{}}}\n\ndata: [DONE]\n\n",
            usage(9)
        );
        let mut reader = SseReader::new(StreamFormat::Chunks, true);
        reader.may_force_usage = may_force_usage;

        assert_eq!(reader.push(text.into()), format!("{chunk}{chunk}data: [DONE]\n\n"));
        assert_eq!(reader.usage.unwrap().completion_tokens, Some(9));
    }
}

#[test]
fn other_formats_report_cached_tokens_too() {
    let read = |format, text: &'static str| {
        let mut reader = SseReader::new(format, true);
        assert_eq!(
            [reader.push(Bytes::from_static(text.as_bytes())), reader.finish()].concat(),
            text.as_bytes()
        );
        reader.usage.and_then(|usage| usage.cached())
    };
    let start = r#"{"type":"message_start","message":{"usage":{"input_tokens":3,"cache_read_input_tokens":16}}}"#;
    let anthropic = format!("event: message_start\ndata: {start}\n\n").leak();
    assert_eq!(read(StreamFormat::Messages, anthropic), Some(16));
    let done = r#"{"response":{"usage":{"input_tokens":9,"input_tokens_details":{"cached_tokens":8}}}}"#;
    assert_eq!(read(StreamFormat::Messages, done), Some(8));
    let sglang = r#"data: {"text":"a","meta_info":{"prompt_tokens":9,"cached_tokens":4}}"#;
    assert_eq!(read(StreamFormat::Unknown, sglang), Some(4));
}

#[test]
fn last_event_has_the_output_length_and_the_first_the_cached_tokens() {
    let mut reader = SseReader::new(StreamFormat::Messages, false);
    for event in [
        r#"{"message":{"usage":{"input_tokens":30,"output_tokens":0,"cache_read_input_tokens":16}}}"#,
        r#"{"delta":{"text":"a"}}"#,
        r#"{"type":"message_delta","usage":{"output_tokens":12}}"#,
    ] {
        reader.push(Bytes::from(format!("data: {event}\n\n")));
    }
    let usage = reader.usage.unwrap();
    assert_eq!(
        (usage.prompt_tokens, usage.completion_tokens, usage.cached()),
        (30, Some(12), Some(16))
    );
}
