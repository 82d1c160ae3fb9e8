//! Random input for the router's parsers: valid input is read as by a simple reference, and damaged input gives an
//! error within limits on time and memory.

use bytes::Bytes;
use cairn_blocks::ClusterSeed;
use cairn_index::codec::encode_command;
use cairn_index::{Command, Tier};
use cairn_router::testing::{
    Prompts, edited_body, form_field, relay_stream, request_fields, saved_engines, strict_body,
};
use cairn_testkit::damage::{each_damaged, parts};
use cairn_testkit::{heap, instructions, sources};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

/// Memory that a parser may need for this input.
fn memory_for(bytes: &[u8]) -> usize {
    (1 << 20) + 200 * bytes.len()
}

fn random_text(random: &mut SmallRng) -> String {
    const LETTERS: [char; 14] = [
        'a',
        'b',
        ' ',
        '"',
        '\\',
        '\n',
        '\0',
        '{',
        '}',
        ',',
        ':',
        '/',
        '\u{d7}',
        '\u{1f642}',
    ];
    (0..random.random_range(0..12))
        .map(|_| LETTERS[random.random_range(0..14)])
        .collect()
}

fn random_value(random: &mut SmallRng, depth: u32) -> Value {
    match random.random_range(0..if depth == 0 { 5 } else { 7 }) {
        0 => Value::Null,
        1 => json!(random.random::<bool>()),
        2 => json!(random.random::<i64>() >> random.random_range(0..64)),
        3 => json!(f64::from(random.random::<i32>()) / 64.0),
        4 => json!(random_text(random)),
        5 => (0..random.random_range(0..4))
            .map(|_| random_value(random, depth - 1))
            .collect(),
        _ => {
            let members =
                (0..random.random_range(0..4)).map(|_| (random_text(random), random_value(random, depth - 1)));
            Value::Object(members.collect())
        }
    }
}

/// Writes a value with random white space, and with escapes that a serialiser wouldn't use.
fn write(value: &Value, random: &mut SmallRng, out: &mut String) {
    let space = |random: &mut SmallRng| ["", "", " ", "\n\t", "\r"][random.random_range(0..5)];
    out.push_str(space(random));
    match value {
        Value::Array(items) => {
            out.push('[');
            for (at, item) in items.iter().enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                write(item, random, out);
            }
            out.push(']');
        }
        Value::Object(members) => {
            out.push('{');
            for (at, (key, value)) in members.iter().enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                write(&json!(key), random, out);
                out.push(':');
                write(value, random, out);
            }
            out.push('}');
        }
        Value::String(text) if random.random_bool(0.2) => {
            out.push('"');
            text.encode_utf16()
                .for_each(|unit| out.push_str(&format!("\\u{unit:04x}")));
            out.push('"');
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => out.push_str(&value.to_string()),
    }
    out.push_str(space(random));
}

/// A request with random values in the fields that the router reads, and in others.
fn random_body(random: &mut SmallRng) -> Map<String, Value> {
    let mut body = Map::new();
    for name in [
        "model",
        "stream",
        "max_tokens",
        "n",
        "temperature",
        "stream_options",
        "vllm_xargs",
    ] {
        if random.random_bool(0.5) {
            let value = match name {
                "model" => json!(random_text(random)),
                "stream" => json!(random.random::<bool>()),
                "max_tokens" => json!(random.random::<u16>()),
                "stream_options" => json!({"include_usage": random.random::<bool>(), "x": random_value(random, 2)}),
                "vllm_xargs" => json!({"kv_cache_report_mode": "full", "x": random_value(random, 2)}),
                _ => random_value(random, 3),
            };
            body.insert(name.to_owned(), value);
        }
    }
    let texts: Vec<String> = (0..random.random_range(1..5)).map(|_| random_text(random)).collect();
    if random.random_bool(0.5) {
        let messages: Vec<Value> = texts
            .iter()
            .map(|text| json!({"role": "user", "content": text}))
            .collect();
        body.insert("messages".to_owned(), json!(messages));
    } else if random.random_bool(0.5) {
        body.insert("prompt".to_owned(), json!(texts));
    } else {
        let tokens: Vec<u32> = (0..random.random_range(1..9)).map(|_| random.random()).collect();
        body.insert("prompt".to_owned(), json!(tokens));
    }
    body.insert(random_text(random), random_value(random, 3));
    body
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn random_bodies_are_read_like_by_serde_json() {
    for seed in 0..5_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let body = random_body(&mut random);
        let mut text = String::new();
        write(&Value::Object(body.clone()), &mut random, &mut text);
        let bytes = Bytes::from(text.clone());
        let endpoint = if body.contains_key("messages") {
            "chat"
        } else {
            "completions"
        };
        let fields = request_fields(endpoint, &bytes).unwrap_or_else(|error| panic!("seed {seed}: {error}\n{text}"));
        assert_eq!(
            fields.model.as_deref(),
            body.get("model").and_then(Value::as_str),
            "{text}"
        );
        assert_eq!(fields.stream, body.get("stream") == Some(&json!(true)), "{text}");
        let max_tokens = body.get("max_tokens").and_then(Value::as_u64);
        assert_eq!(fields.max_tokens.map(u64::from), max_tokens, "{text}");
        if let Some(turns) = fields.turns {
            let messages: Vec<Value> = turns.iter().map(|(r, c)| json!({"role": r, "content": c})).collect();
            assert_eq!(json!(messages), body["messages"], "{text}");
        }
        if let Some(prompts) = fields.prompts {
            let prompts = match prompts.unwrap() {
                Prompts::Texts(texts) => json!(texts),
                Prompts::Tokens(tokens) => json!(tokens[0]),
            };
            assert_eq!(prompts, body["prompt"], "{text}");
        }
        check_edits(&bytes, &body);
    }
}

/// Compares the edited text with an edited map.
fn check_edits(bytes: &Bytes, body: &Map<String, Value>) {
    for prefill_only in [false, true] {
        let edited = edited_body(bytes, "new", prefill_only).unwrap();
        let edited: Map<String, Value> = serde_json::from_slice(&edited).unwrap();
        let mut expected = body.clone();
        expected.insert("model".to_owned(), json!("new"));
        if let Some(arguments) = expected.get_mut("vllm_xargs").and_then(Value::as_object_mut) {
            arguments.remove("kv_cache_report_mode");
        }
        if prefill_only {
            for name in ["n", "stream_options"] {
                expected.remove(name);
            }
            expected.insert("stream".to_owned(), json!(false));
            expected.insert("max_tokens".to_owned(), json!(1));
        } else if let Some(options) = expected.get_mut("stream_options") {
            options["include_usage"] = json!(true);
        } else if expected.get("stream") == Some(&json!(true)) {
            expected.insert("stream_options".to_owned(), json!({"include_usage": true}));
        }
        assert_eq!(edited, expected, "{bytes:?}");
    }
}

/// A value that only Python's parser accepts, or a valid value.
fn lax_value(random: &mut SmallRng) -> Vec<u8> {
    const PIECES: [&[u8]; 7] = [
        br"\ud83d",
        br"\ude42",
        br"\uD83D\n",
        br"\\",
        b"\xed\xa0\xbd",
        b"a",
        b"\xf0\x9f\x99\x82",
    ];
    match random.random_range(0..5) {
        0 => ["NaN", "Infinity", "-Infinity", "1e999", "-1.8E308"][random.random_range(0..5)].into(),
        1 => "9".repeat(random.random_range(290..330)).into(),
        2 => {
            let pieces = (0..random.random_range(0..5)).flat_map(|_| PIECES[random.random_range(0..7)]);
            b"\"".iter().chain(pieces).chain(b"\"").copied().collect()
        }
        3 => {
            let (open, close) = [("[", "]"), ("{\"a\":", "}"), ("[[],", ",{}]")][random.random_range(0..3)];
            let levels = random.random_range(120..135);
            [
                open.repeat(levels).into(),
                lax_value(random),
                close.repeat(levels).into(),
            ]
            .concat()
        }
        _ => random_value(random, 2).to_string().into(),
    }
}

/// A chat with lax values and with members of the router, and the expected body after editing.
fn lax_body(random: &mut SmallRng) -> (Vec<u8>, Vec<u8>) {
    let [a, b, c, d, e] = [(); 5].map(|()| lax_value(random));
    let parts: [(&[u8], bool); 13] = [
        (br#"{"messages":[{"role":"user","content":"#, true),
        (&a, true),
        (br#"}],"\udc00":"#, true),
        (&b, true),
        (br#","kv\u005ftransfer_params":"#, false),
        (&c, false),
        (br#","vllm_xargs":{"x":"#, true),
        (&d, true),
        (br#","bootstrap_host":"#, false),
        (&e, false),
        (b"}", true),
        (br#","kv_transfer_params":1"#, false),
        (br#","model":"new"}"#, true),
    ];
    let joined = |all: bool| {
        let chosen = parts.iter().filter(|(_, stays)| all || *stays);
        chosen.flat_map(|(bytes, _)| *bytes).copied().collect::<Vec<u8>>()
    };
    (joined(true), joined(false))
}

/// A text in one of the ten encodings that Python detects.
fn encoded(text: &str, random: &mut SmallRng) -> Vec<u8> {
    let text = format!("{}{text}", ["", "\u{feff}"][random.random_range(0..2)]);
    match random.random_range(0..5) {
        0 => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        1 => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        2 => text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
        3 => text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        _ => text.into(),
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn lax_bodies_lose_only_the_members_of_the_router() {
    for seed in 0..2_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (body, left) = lax_body(&mut random);
        let body = Bytes::from(std::str::from_utf8(&body).map_or(body.clone(), |text| encoded(text, &mut random)));
        let fields = request_fields("chat", &body).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(fields.model.as_deref(), Some("new"), "seed {seed}");
        assert_eq!(edited_body(&body, "new", false).unwrap(), left, "seed {seed}");
        let strict = serde_json::from_slice::<Value>(&strict_body(&body).unwrap());
        assert!(strict.is_ok(), "seed {seed}: {strict:?}");
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn damaged_bodies_are_read_as_json_objects_or_rejected() {
    let bodies: Vec<Vec<u8>> = (0..40)
        .map(|seed| {
            let mut random = SmallRng::seed_from_u64(seed);
            let (body, mut text) = (Value::Object(random_body(&mut random)), String::new());
            write(&body, &mut random, &mut text);
            match seed % 4 {
                0 => lax_body(&mut random).0,
                1 => encoded(&text, &mut random),
                _ => text.into(),
            }
        })
        .collect();
    let samples: Vec<&[u8]> = bodies.iter().map(Vec::as_slice).collect();
    each_damaged(&samples, 400, |bytes| {
        let body = Bytes::copy_from_slice(bytes);
        for endpoint in ["chat", "completions", "responses", "messages", "generate"] {
            let _ = heap::within(memory_for(bytes), || request_fields(endpoint, &body));
        }
        let parse = |text: &[u8]| serde_json::from_slice::<Map<String, Value>>(text);
        match strict_body(&body) {
            Ok(strict) => assert!(parse(&strict).is_ok(), "{body:?}"),
            Err(error) => assert!(parse(bytes).is_err(), "{error}: {body:?}"),
        }
    });
}

/// A stream of chunks, and the same stream without the usage event.
fn random_stream(random: &mut SmallRng) -> (String, String) {
    let end = ["\n\n", "\r\n\r\n"][random.random_range(0..2)];
    let (mut whole, mut stripped) = (String::new(), String::new());
    let mut push = |event: String, stays: bool| {
        whole.push_str(&format!("{event}{end}"));
        stripped.push_str(&if stays { format!("{event}{end}") } else { String::new() });
    };
    for _ in 0..random.random_range(0..6) {
        let text = random_text(random).replace('a', "\"usage\":{");
        push(
            format!(
                "data: {}",
                json!({"choices": [{"delta": {"content": text}}], "usage": null})
            ),
            true,
        );
    }
    if random.random_bool(0.1) {
        push(": ping".to_owned(), true);
    }
    if random.random_bool(0.7) {
        push(
            format!("data: {}", json!({"choices": [], "usage": {"prompt_tokens": 7}})),
            false,
        );
    }
    push("data: [DONE]".to_owned(), true);
    (whole, stripped)
}

#[test]
fn random_streams_are_relayed_from_any_parts() {
    for seed in 0..5_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (whole, stripped) = random_stream(&mut random);
        for (strip_usage, expected) in [(false, &whole), (true, &stripped)] {
            let parts = parts(whole.as_bytes(), &mut random);
            let relayed = relay_stream("chat", strip_usage, parts.iter().copied());
            assert_eq!(String::from_utf8(relayed.bytes).unwrap(), *expected, "seed {seed}");
            assert!(relayed.is_complete, "seed {seed}");
            assert_eq!(relayed.usage, (whole != stripped).then_some((7, None)), "seed {seed}");
        }
    }
}

#[test]
fn damaged_streams_are_relayed_unchanged_in_limited_memory() {
    let streams: Vec<String> = (0..20)
        .map(|seed| random_stream(&mut SmallRng::seed_from_u64(seed)).0)
        .collect();
    let samples: Vec<&[u8]> = streams.iter().map(String::as_bytes).collect();
    let mut random = SmallRng::seed_from_u64(1);
    each_damaged(&samples, 300, |bytes| {
        let parts = parts(bytes, &mut random);
        for endpoint in ["chat", "messages", "other"] {
            let relay = || relay_stream(endpoint, false, parts.iter().copied());
            assert_eq!(heap::within(memory_for(bytes), relay).bytes, bytes);
        }
        relay_stream("chat", true, parts.iter().copied());
    });
}

#[test]
#[ignore = "needs valgrind"]
fn nested_usages_take_linear_work_needs_valgrind() {
    let relay = |event: String| assert_eq!(relay_stream("messages", false, [event.as_bytes()]).usage, None);
    instructions::assert_linear(1_000, |count| "{\"usage\":".repeat(count), relay);
}

#[test]
fn random_forms_have_their_field() {
    for seed in 0..3_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let model: String = random_text(&mut random).replace(['\n', '\0'], "");
        let (mut fields, at) = (Vec::new(), random.random_range(0..5));
        for number in 0..5 {
            let content = vec![random.random::<u8>() | 1; random.random_range(0..300)];
            let head =
                format!("--xyz\r\nContent-Disposition: form-data; name=\"f{number}\"; filename=\"model\"\r\n\r\n");
            fields.extend([head.as_bytes(), &content, b"\r\n"].concat());
            if number == at {
                let head = "--xyz\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\n";
                fields.extend(format!("{head}{model}\r\n").into_bytes());
            }
        }
        fields.extend(b"--xyz--\r\n");
        assert_eq!(
            form_field("xyz", &Bytes::from(fields), "model"),
            Some(model),
            "seed {seed}"
        );
    }
}

/// The file of known engines: length-prefixed commands.
fn engines_file(count: u32) -> Vec<u8> {
    let registration = |number: u32| Command::RegisterSource {
        spec: sources::engine(&format!("http://10.0.0.{number}:8000"), "m", 16, &[Tier::Gpu]),
        resume: None,
    };
    let cluster = Command::InitCluster {
        cluster: "c".into(),
        seed: ClusterSeed(7),
    };
    let commands = std::iter::once(cluster).chain((0..count).map(registration));
    let encoded = commands.map(|command| encode_command(&command));
    encoded
        .flat_map(|bytes| [&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat())
        .collect()
}

#[test]
fn damaged_file_of_engines_is_read_up_to_the_damage() {
    let file = engines_file(5);
    let (state, read) = saved_engines(&file);
    assert_eq!((state.registry().workers.len(), read), (5, Ok(())));
    each_damaged(&[&file], 20_000, |bytes| {
        let (state, _) = heap::within(memory_for(bytes), || saved_engines(bytes));
        assert!(state.registry().workers.len() <= bytes.len() / 50);
    });
}
