//! Random input for the agent's parsers: valid input is read as by a simple reference, and damaged input gives an error
//! within limits on time and memory.

use bytes::{Bytes, BytesMut};
use cairn_agent::KubernetesConfig;
use cairn_agent::testing::{RespValue, decode_resp, engines_of_watch, parse_store_key};
use cairn_agent::wire::decode;
use cairn_agent::zmtp::{Decoder, Endpoint, Item, encode_command, encode_message};
use cairn_ingest::{EngineEvent, EngineHash, Medium, Removed, Stored};
use cairn_testkit::damage::{decode_parts, each_damaged, parts};
use cairn_testkit::engine::payload::{self, Value, ints, map, positional, text};
use cairn_testkit::heap::memory_for;
use cairn_testkit::{heap, instructions};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const MESSAGE_BYTES_MAX: usize = 1_024;
const FRAMES_MAX: usize = 8;

fn zmtp_items(parts: &[&[u8]]) -> (Vec<Item>, Option<String>) {
    let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
    decode_parts(parts, |buffer| decoder.decode(buffer))
}

/// Encoded messages and commands, and the expected decoded items.
fn random_zmtp(random: &mut SmallRng) -> (BytesMut, Vec<Item>) {
    let (mut bytes, mut items) = (BytesMut::new(), Vec::new());
    for _ in 0..random.random_range(1..6) {
        if random.random_bool(0.2) {
            let body = vec![random.random(); random.random_range(0..400)];
            encode_command(&body, &mut bytes);
            items.push(Item::Command(body.into()));
            continue;
        }
        let frames: Vec<Vec<u8>> = (0..random.random_range(1..11))
            .map(|_| vec![random.random(); [0, 1, 100, 255, 256, 600][random.random_range(0..6)]])
            .collect();
        encode_message(&frames.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut bytes);
        let size: usize = frames.iter().map(Vec::len).sum();
        let mut frames = Vec::from_iter(frames.into_iter().map(Bytes::from));
        let last = frames.len() - 1;
        if size - frames[last].len() > MESSAGE_BYTES_MAX || frames.len() > FRAMES_MAX {
            items.push(Item::Oversized { bytes: size as u64 });
            continue;
        }
        if size > MESSAGE_BYTES_MAX {
            frames[last] = Bytes::from_static(cairn_agent::zmtp::SKIPPED_FRAME);
        }
        items.push(Item::Message(frames));
    }
    (bytes, items)
}

#[test]
fn random_zmtp_messages_are_decoded_from_any_parts() {
    for seed in 0..3_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (bytes, expected) = random_zmtp(&mut random);
        assert_eq!(zmtp_items(&parts(&bytes, &mut random)), (expected, None), "seed {seed}");
    }
}

#[test]
fn damaged_zmtp_streams_are_read_equally_from_any_parts() {
    let samples: Vec<BytesMut> = (0..20)
        .map(|seed| random_zmtp(&mut SmallRng::seed_from_u64(seed)).0)
        .collect();
    let samples: Vec<&[u8]> = samples.iter().map(|bytes| &bytes[..]).collect();
    let mut random = SmallRng::seed_from_u64(1);
    each_damaged(&samples, 300, |bytes| {
        let parts = parts(bytes, &mut random);
        let in_parts = heap::within(memory_for(bytes), || zmtp_items(&parts));
        assert_eq!(in_parts, zmtp_items(&[bytes]));
    });
}

/// An event in one of the two forms of payloads, and the decoded event.
fn random_event(random: &mut SmallRng) -> (Value, EngineEvent) {
    let hashes: Vec<u64> = (0..random.random_range(1..20)).map(|_| random.random()).collect();
    let (medium, name) = [(Medium::Gpu, "GPU"), (Medium::Cpu, "CPU")][random.random_range(0..2)];
    let engine_hashes = hashes.iter().map(|hash| EngineHash(*hash)).collect();
    let is_map = random.random_bool(0.5);
    if random.random_bool(0.3) {
        let event = Removed {
            hashes: engine_hashes,
            medium,
            ..Removed::default()
        };
        let fields = [ints(&hashes), text(name)];
        let value = if is_map {
            let [hashes, medium] = fields;
            map(&[
                ("medium", medium),
                ("type", text("BlockRemoved")),
                ("block_hashes", hashes),
            ])
        } else {
            positional("BlockRemoved", &fields)
        };
        return (value, EngineEvent::Removed(event));
    }
    let block_size = random.random_range(1..40);
    let tokens: Vec<u64> = (0..hashes.len() as u64 * block_size)
        .map(|_| u64::from(random.random::<u32>() >> random.random_range(0..32)))
        .collect();
    let parent = random.random_bool(0.5).then(|| random.random());
    let event = Stored {
        hashes: engine_hashes,
        parent: parent.map(EngineHash),
        tokens: tokens.iter().map(|token| *token as u32).collect(),
        block_size: block_size as u32,
        medium,
        ..Stored::default()
    };
    let fields = [
        ints(&hashes),
        parent.map_or(Value::Nil, Value::from),
        ints(&tokens),
        Value::from(block_size),
        Value::Nil,
        text(name),
    ];
    let names = [
        "block_hashes",
        "parent_block_hash",
        "token_ids",
        "block_size",
        "lora_id",
        "medium",
    ];
    let value = if is_map {
        let mut pairs: Vec<(&str, Value)> = names.into_iter().zip(fields).collect();
        pairs.push(("type", text("BlockStored")));
        pairs.rotate_left(random.random_range(0..7));
        map(&pairs)
    } else {
        positional("BlockStored", &fields)
    };
    (value, EngineEvent::Stored(event))
}

#[test]
fn random_events_are_decoded_and_damaged_ones_rejected_in_limited_memory() {
    let mut payloads = Vec::new();
    for seed in 0..1_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let count = random.random_range(0..6);
        let (values, expected): (Vec<Value>, Vec<EngineEvent>) = (0..count).map(|_| random_event(&mut random)).unzip();
        let payload = payload::batch(values);
        let batch = decode(seed, &payload);
        assert_eq!((batch.events, batch.refused.len()), (expected, 0), "seed {seed}");
        payloads.push(payload);
    }
    let samples: Vec<&[u8]> = payloads.iter().take(40).map(Vec::as_slice).collect();
    each_damaged(&samples, 300, |bytes| {
        let batch = heap::within(memory_for(bytes), || decode(0, bytes));
        assert!(batch.events.len() + batch.refused.len() <= bytes.len().max(1));
    });
}

const PODS: &str = r#"{"type":"ADDED","object":{"metadata":{"name":"vllm-0","namespace":"ml","uid":"u","labels":{"llm-d.ai/role":"decode"},"annotations":{"cairn/port":"http"}},"spec":{"containers":[{"ports":[{"name":"http","containerPort":8200}]}]},"status":{"phase":"Running","podIP":"10.1.2.3","conditions":[{"type":"Ready","status":"True"}]}}}

{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"12"}}}
"#;
const EXPIRED: &str = r#"{"type":"ERROR","object":{"code":410,"message":"too old"}}
"#;

#[test]
fn damaged_pod_events_are_read_equally_from_any_parts() {
    let config = KubernetesConfig::default();
    let read = |parts: &[&[u8]]| engines_of_watch(parts.iter().copied(), &config).map_err(|error| error.to_string());
    let pods = read(&[PODS.as_bytes()]).unwrap();
    assert_eq!(pods[0].engines.as_ref().unwrap()[0].url, "http://10.1.2.3:8200");
    let mut random = SmallRng::seed_from_u64(1);
    each_damaged(
        &[PODS.as_bytes(), [PODS, EXPIRED].concat().as_bytes()],
        3_000,
        |bytes| {
            let parts = parts(bytes, &mut random);
            let in_parts = heap::within(memory_for(bytes), || read(&parts));
            assert_eq!(in_parts, read(&[bytes]));
        },
    );
}

#[test]
#[ignore = "needs valgrind"]
fn empty_lines_take_linear_work_needs_valgrind() {
    let config = KubernetesConfig::default();
    let read = |lines: Vec<u8>| assert_eq!(engines_of_watch([&lines[..]], &config).unwrap(), []);
    instructions::assert_linear(30_000, |count| vec![b'\n'; count], read);
}

#[test]
fn random_endpoints_are_written_as_they_are_read() {
    for seed in 0..20_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut word = |letters: &[u8]| -> String {
            let length = random.random_range(0..12);
            (0..length)
                .map(|_| char::from(letters[random.random_range(0..letters.len())]))
                .collect()
        };
        let text = format!("tcp://{}:{}", word(b"ab1.*[]:/ "), word(b"0123"));
        for text in [text, word(b"tcpi:/*[]019 ")] {
            if let Ok(endpoint) = Endpoint::parse(&text) {
                assert_eq!(Endpoint::parse(&endpoint.to_string()), Ok(endpoint), "{text}");
            }
        }
    }
}

/// A reply of a store and its encoding.
fn random_reply(random: &mut SmallRng, depth: u32, bytes: &mut Vec<u8>) -> RespValue {
    let text = |random: &mut SmallRng| vec![random.random::<u8>(); random.random_range(0..30)];
    match random.random_range(0..if depth < 4 { 6 } else { 5 }) {
        0 => {
            let text = text(random);
            bytes.extend_from_slice(format!("${}\r\n", text.len()).as_bytes());
            bytes.extend_from_slice(&text);
            bytes.extend_from_slice(b"\r\n");
            RespValue::Text(text)
        }
        1 => {
            bytes.extend_from_slice(b"+QUEUED\r\n");
            RespValue::Text(b"QUEUED".to_vec())
        }
        2 => {
            let number = random.random::<i64>() >> random.random_range(0..64);
            bytes.extend_from_slice(format!(":{number}\r\n").as_bytes());
            RespValue::Number(number)
        }
        3 => {
            bytes.extend_from_slice([&b"$-1\r\n"[..], b"*-1\r\n"][random.random_range(0..2)]);
            RespValue::Nil
        }
        4 => {
            bytes.extend_from_slice(b"-ERR unknown command\r\n");
            RespValue::Error("ERR unknown command".to_owned())
        }
        _ => {
            let length = random.random_range(0..6);
            bytes.extend_from_slice(format!("*{length}\r\n").as_bytes());
            RespValue::List((0..length).map(|_| random_reply(random, depth + 1, bytes)).collect())
        }
    }
}

fn replies(parts: &[&[u8]]) -> (Vec<RespValue>, Option<String>) {
    decode_parts(parts, decode_resp)
}

#[test]
fn random_replies_of_stores_are_decoded_and_damaged_ones_rejected_in_limited_memory() {
    let mut samples = Vec::new();
    for seed in 0..3_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut bytes = Vec::new();
        let count = random.random_range(0..5);
        let expected: Vec<RespValue> = (0..count).map(|_| random_reply(&mut random, 0, &mut bytes)).collect();
        assert_eq!(replies(&parts(&bytes, &mut random)), (expected, None), "seed {seed}");
        samples.push(bytes);
    }
    let samples: Vec<&[u8]> = samples.iter().take(40).map(Vec::as_slice).collect();
    let mut random = SmallRng::seed_from_u64(1);
    each_damaged(&samples, 300, |bytes| {
        let parts = parts(bytes, &mut random);
        let in_parts = heap::within(memory_for(bytes), || replies(&parts));
        assert_eq!(in_parts, replies(&[bytes]));
    });
}

#[test]
fn random_keys_of_stores_are_read_and_damaged_ones_ignored() {
    let mut samples = Vec::new();
    for seed in 0..3_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (hash, workers): (u64, u16) = (random.random(), random.random_range(1..200));
        let worker = random.random_range(0..workers);
        let model = ["m", "org/model-7B", "/models/a.b_c"][random.random_range(0..3)];
        let (key, salt, position, count) = match random.random_range(0..4) {
            0 => (
                format!("{model}@{workers}@{worker}@{hash:x}@half"),
                None,
                worker,
                workers,
            ),
            1 => (
                format!("{model}@{workers}@{worker}@{hash:x}@fp8metadata"),
                None,
                worker * 2 + 1,
                workers * 2,
            ),
            2 => {
                let rank = u64::from(workers) << 24 | u64::from(worker) << 16;
                (
                    format!("{model}@{rank:08x}@0@{hash:016x}{}", "0f".repeat(24)),
                    None,
                    worker,
                    workers,
                )
            }
            _ => {
                let rank = u64::from(workers) << 24 | u64::from(worker) << 16;
                (
                    format!("prefix@{model}@{rank:08x}@0@{hash:016x}@tenant"),
                    Some("tenant"),
                    worker,
                    workers,
                )
            }
        };
        let read = parse_store_key(key.as_bytes()).unwrap();
        let found = (read.model, read.hash, read.salt, read.position, read.count);
        assert_eq!(found, (model, hash, salt, position, count), "{key}");
        samples.push(key);
    }
    let samples: Vec<&[u8]> = samples.iter().take(40).map(String::as_bytes).collect();
    each_damaged(&samples, 1_000, |bytes| {
        if let Ok(key) = heap::within(4_096, || parse_store_key(bytes)) {
            assert!(key.position < key.count && !key.model.is_empty());
        }
    });
}
