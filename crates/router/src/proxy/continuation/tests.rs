//! Cuts and joins the streams of a model of vLLM, which follows vLLM's detokenizer and stream generators.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use cairn_tokens::{ModelTokens, Token};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::cut::Cut;
use super::joiner::{Flow, Joiner};
use super::options::Options;
use crate::api::StreamFormat;
use crate::metrics::interruption::Interruption;
use crate::output::recorder::{Recorder, Recording};
use crate::output::sse::SseReader;

static TOKENS: LazyLock<Arc<ModelTokens>> = LazyLock::new(|| Arc::new(ModelTokens::embedded().unwrap()));
const PROMPT: &str = "the password is swordfish";
const WORDS: [&str; 10] = [
    "the",
    " river",
    " ",
    "\n\n",
    "\u{1f980}",
    "\u{77f3}\u{306e}",
    " is",
    "\"",
    "a",
    " password",
];

fn encode(text: &str) -> Vec<Token> {
    TOKENS.encode_prompt(text, false).unwrap()
}

fn decode(ids: &[Token]) -> String {
    TOKENS.decode(ids, false).unwrap()
}

#[derive(Clone, Default, Debug)]
struct Engine {
    id: &'static str,
    options: Options,
    /// Whether a parser takes the text before `</think>` for reasoning.
    reasons: bool,
    /// Tokens in each step; several with speculative decoding.
    step: usize,
    returns_ids: bool,
    /// Whether the engine streams the prompt's text first, as vLLM does if that ends in U+FFFD.
    leaks: bool,
}

impl Engine {
    /// The events of a request for which the model generates `output`.
    fn events(&self, prompt: &[Token], output: &[Token]) -> Vec<String> {
        let Options {
            stop,
            includes_stop,
            is_chat,
            ..
        } = &self.options;
        let ids = |ids: &[Token]| json!(self.returns_ids.then_some(ids));
        let mut chunks = Vec::new();
        if *is_chat {
            chunks.push(
                json!({"choices": [{"delta": {"role": "assistant", "content": ""}}], "prompt_token_ids": ids(prompt)}),
            );
        }
        let lag = if !includes_stop {
            stop.iter().map(|stop| stop.chars().count() - 1).max()
        } else {
            None
        };
        let leaked = (self.leaks || decode(prompt).ends_with('\u{fffd}')).then(|| decode(prompt));
        let mut is_reasoning = self.reasons && !decode(prompt).contains("</think>");
        let mut text = String::new();
        let mut count = 0;
        let mut sent = 0;
        let mut parsed = String::new();
        let mut found = None;
        while count < output.len() && found.is_none() {
            let before = count;
            while count < (before + self.step).min(output.len()) && found.is_none() {
                count += 1;
                let all = leaked.clone().unwrap_or_default() + &decode(&output[..count]);
                text = if all.ends_with('\u{fffd}') { text } else { all };
                let ends = stop
                    .iter()
                    .filter_map(|stop| Some((text.find(stop)? + stop.len(), stop)));
                found = ends.min_by_key(|(end, _)| *end);
            }
            if let Some((end, stop)) = found {
                text.truncate(if *includes_stop { end } else { end - stop.len() });
            }
            let reason = found.map(|_| "stop").or((count == output.len()).then_some("length"));
            let ready = text
                .chars()
                .count()
                .saturating_sub(if reason.is_none() { lag.unwrap_or(0) } else { 0 });
            parsed.extend(text.chars().take(ready).skip(sent));
            sent = sent.max(ready);
            let mut delta = json!({});
            if is_reasoning {
                let held = (1..8).rfind(|n| parsed.ends_with(&"</think>"[..*n])).unwrap_or(0);
                let end = parsed.find("</think>");
                let reasoning: String = parsed.drain(..end.unwrap_or(parsed.len() - held)).collect();
                if !reasoning.is_empty() {
                    delta["reasoning"] = reasoning.into();
                }
                is_reasoning = end.is_none();
                parsed.drain(..end.map_or(0, |_| 8));
            }
            if !is_reasoning {
                delta["content"] = std::mem::take(&mut parsed).into();
            }
            let mut choice = json!({"finish_reason": reason, "stop_reason": found.map(|(_, stop)| stop)});
            choice["token_ids"] = ids(&output[before..count]);
            if !is_chat {
                choice["text"] = delta["content"].take();
                choice["prompt_token_ids"] = if before == 0 { ids(prompt) } else { Value::Null };
            } else if delta != json!({}) || reason.is_some() || self.returns_ids {
                choice["delta"] = delta;
            } else {
                continue;
            }
            chunks.push(json!({ "choices": [choice] }));
        }
        let usage =
            json!({"prompt_tokens": prompt.len(), "total_tokens": prompt.len() + count, "completion_tokens": count});
        chunks.push(json!({"choices": [], "usage": usage}));
        let event = |mut chunk: Value| {
            chunk["id"] = self.id.into();
            format!("data: {chunk}\n\n")
        };
        chunks
            .into_iter()
            .map(event)
            .chain(["data: [DONE]\n\n".into()])
            .collect()
    }
}

/// A random engine, and the model's output.
fn random_case(random: &mut SmallRng) -> (Engine, Vec<Token>) {
    let mut words = |most| -> String {
        (0..random.random_range(1..most))
            .map(|_| *WORDS.choose(random).unwrap())
            .collect()
    };
    let thought = words(6);
    let answer = words(12);
    let other = words(4);
    let is_chat = random.random_bool(0.8);
    let reasons = random.random_bool(0.4);
    let characters: Vec<char> = answer.chars().collect();
    let start = random.random_range(0..characters.len());
    let stop = characters[start..random.random_range(start..characters.len()) + 1]
        .iter()
        .collect();
    let engine = Engine {
        id: "first",
        options: Options {
            is_chat,
            stop: [stop, other][..random.random_range(0..3)].to_vec(),
            includes_stop: random.random_bool(0.3),
            wants_usage: true,
            ..Options::default()
        },
        reasons: is_chat && reasons,
        step: random.random_range(1..4),
        returns_ids: true,
        leaks: false,
    };
    let text = if engine.reasons {
        format!("{thought}</think>{answer}")
    } else {
        answer
    };
    (engine, encode(&text))
}

/// The client's output for a first engine's bytes, in frames of `size` bytes, and the recording.
fn record(bytes: &[u8], size: usize) -> (Vec<u8>, Result<Recording, Interruption>) {
    let mut recorder = Recorder::default();
    let mut reader = SseReader::new(StreamFormat::Chunks, false);
    let frames = bytes.chunks(size).map(Bytes::copy_from_slice);
    let out = frames.flat_map(|frame| recorder.push(frame, &mut reader)).collect();
    (out, recorder.take(Interruption::Attempts))
}

/// Adds what the client gets of the next engine's bytes.
fn join(cut: Cut, options: &Options, bytes: &[u8], size: usize, out: &mut Vec<u8>) -> Result<(), Interruption> {
    let mut joiner = Joiner::new(cut, options.clone(), &TOKENS)?;
    for frame in bytes.chunks(size) {
        if joiner.push(Bytes::copy_from_slice(frame), out)? == Flow::Stopped {
            break;
        }
    }
    Ok(())
}

/// Reasoning, content, and all else that a client reads.
fn read(stream: &[u8]) -> [String; 3] {
    let [mut reasoning, mut content, mut rest] = <[String; 3]>::default();
    for line in std::str::from_utf8(stream)
        .unwrap()
        .lines()
        .filter_map(|line| line.strip_prefix("data: "))
    {
        assert!(!line.contains("token_ids\":["), "{line}");
        let Ok(chunk) = serde_json::from_str::<Value>(line) else {
            rest += line;
            continue;
        };
        assert_eq!(chunk["id"], "first");
        let choice = &chunk["choices"][0];
        let delta = &chunk["choices"][0]["delta"];
        reasoning += delta["reasoning"].as_str().unwrap_or_default();
        content += delta["content"]
            .as_str()
            .or(choice["text"].as_str())
            .unwrap_or_default();
        let others = [
            &delta["role"],
            &choice["finish_reason"],
            &choice["stop_reason"],
            &chunk["usage"],
        ];
        rest.extend(
            others
                .iter()
                .filter(|value| !value.is_null())
                .map(|value| value.to_string()),
        );
    }
    [reasoning, content, rest]
}

/// The cut after each event before the end of the answer, with what the client has by then.
fn cuts(engine: &Engine, output: &[Token], size: usize) -> Vec<(Cut, Vec<u8>)> {
    let events = engine.events(&encode(PROMPT), output);
    let cut = |count: usize| {
        // Half of the next event has arrived.
        let bytes = [events[..count].concat().as_bytes(), &events[count].as_bytes()[..20]].concat();
        let (out, recording) = record(&bytes, size);
        (Cut::find(recording.unwrap(), &engine.options, &TOKENS).unwrap(), out)
    };
    (1..events.len() - 2).map(cut).collect()
}

#[test]
fn client_gets_the_bytes_of_an_engine_that_returns_no_ids() {
    for seed in 0..100 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut engine, output) = random_case(&mut random);
        let with_ids = engine.events(&encode(PROMPT), &output).concat();
        engine.returns_ids = false;
        let (out, _) = record(with_ids.as_bytes(), random.random_range(1..400));
        assert_eq!(
            String::from_utf8(out).unwrap(),
            engine.events(&encode(PROMPT), &output).concat()
        );
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn stream_that_is_cut_anywhere_equals_the_whole_one() {
    let mut owed = 0;
    let mut rewound = 0;
    for seed in 0..150 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (engine, output) = random_case(&mut random);
        let size = random.random_range(1..400);
        let next = Engine {
            id: "next",
            ..engine.clone()
        };
        let whole = read(&record(engine.events(&encode(PROMPT), &output).concat().as_bytes(), size).0);
        for (position, (cut, mut out)) in cuts(&engine, &output, size).into_iter().enumerate() {
            owed += usize::from(!cut.owed.is_empty());
            rewound += usize::from(cut.carried < position);
            let rest = next.events(&cut.ids, &output[cut.carried..]).concat();
            let joined = join(cut, &engine.options, rest.as_bytes(), size, &mut out);
            assert_eq!(
                (joined, read(&out)),
                (Ok(()), whole.clone()),
                "seed {seed}, cut {position}: {engine:?}"
            );
        }
    }
    assert!(owed > 25 && rewound > 25, "{owed} {rewound}");
}

#[test]
fn engine_that_streams_its_prompt_gets_none_of_it_to_the_client() {
    for seed in 0..40 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut engine, output) = random_case(&mut random);
        // A long stop string makes the prompt come late and in small parts.
        engine.options.stop = vec!["#".repeat(random.random_range(1..40))];
        let next = Engine {
            id: "next",
            leaks: true,
            ..engine.clone()
        };
        let whole = read(&record(engine.events(&encode(PROMPT), &output).concat().as_bytes(), 99).0);
        for (cut, mut out) in cuts(&engine, &output, 99) {
            let rest = next.events(&cut.ids, &output[cut.carried..]).concat();
            let joined = join(cut, &engine.options, rest.as_bytes(), 99, &mut out);
            let got = read(&out);
            assert!(joined.is_err() || got[..2] == whole[..2], "seed {seed}: {got:?}");
            assert!(
                whole[0].starts_with(&got[0]) && whole[1].starts_with(&got[1]),
                "seed {seed}: {got:?}"
            );
        }
    }
}

/// A chat's chunk with the ids of `generated`.
fn chunk(generated: &str, delta: &Value, finish_reason: Option<&str>) -> String {
    let choice = json!({"delta": delta, "token_ids": encode(generated), "finish_reason": finish_reason});
    format!("data: {}\n\n", json!({"id": "first", "choices": [choice]}))
}

fn opening(prompt: &[Token]) -> String {
    format!(
        "data: {}\n\n",
        json!({"id": "first", "choices": [{"delta": {}}], "prompt_token_ids": prompt})
    )
}

/// The client's stream after these events of the first and of the next engine.
fn continued(first: &str, next: &str) -> Result<[String; 3], Interruption> {
    let options = Options {
        is_chat: true,
        has_tools: true,
        ..Options::default()
    };
    let (mut out, recording) = record((opening(&encode(PROMPT)) + first).as_bytes(), 99);
    let cut = Cut::find(recording?, &options, &TOKENS)?;
    let next = opening(&cut.ids) + next;
    join(cut, &options, next.as_bytes(), 99, &mut out).map(|()| read(&out))
}

#[test]
fn parsers_that_lose_their_state_end_the_stream() {
    let differs = Err(Interruption::TextDiffers);
    let content = |text| json!({ "content": text });
    let thought = chunk("so", &json!({"reasoning": "so"}), None);
    let said = chunk("so", &content("so"), None);
    assert_eq!(continued(&thought, &chunk(" far", &content(" far"), None)), differs);
    assert_eq!(
        continued(&said, &chunk(" far away<|im_end|>", &json!({}), Some("stop"))),
        differs
    );
    let stripped = continued(&said, &chunk(" far", &content("far"), None));
    assert_eq!(stripped.unwrap()[1], "so far");
    assert_eq!(continued(&chunk("\u{fffd}", &content("\u{fffd}"), None), ""), differs);
}

#[test]
fn tool_call_is_generated_again_unless_the_client_has_a_part() {
    let call = |name| json!({"tool_calls": [{"index": 0, "function": {"name": name}}]});
    let start = "<tool_call>{\"name\": \"wea";
    let whole = "<tool_call>{\"name\": \"weather\"";
    let held = chunk("so", &json!({"content": "so"}), None) + &chunk(start, &json!({}), None);
    assert!(continued(&held, &chunk(whole, &call("weather"), None)).is_ok());
    assert_eq!(
        continued(&held, &chunk(whole, &call("swordfish"), None)),
        Err(Interruption::TextDiffers)
    );
    assert_eq!(
        continued(&chunk(whole, &call("weather"), None), ""),
        Err(Interruption::ToolCall)
    );
}

#[test]
fn usage_counts_carried_tokens_as_output() {
    let thought = chunk("the river", &json!({"reasoning": "the river"}), None);
    let prompt = encode(PROMPT).len();
    let carried = encode("the river").len();
    let usage = |prompt, output, reasoning| {
        json!({"prompt_tokens": prompt, "completion_tokens": output, "prompt_tokens_details": {"cached_tokens": prompt},
            "completion_tokens_details": {"reasoning_tokens": reasoning}})
    };
    let last = json!({"choices": [], "usage": usage(prompt + carried, 1, 1)});
    let next = chunk("a", &json!({"reasoning": "a"}), None) + &format!("data: {last}\n\n");
    assert_eq!(
        continued(&thought, &next).unwrap()[2],
        usage(prompt, carried + 1, carried + 1).to_string()
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn damaged_streams_show_no_ids_and_cause_no_panic() {
    for seed in 0..500 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (engine, output) = random_case(&mut random);
        let mut bytes = engine.events(&encode(PROMPT), &output).concat().into_bytes();
        let cut = cuts(&engine, &output[..1], 99).pop();
        for _ in 0..random.random_range(1..4) {
            let at = random.random_range(0..bytes.len());
            bytes[at] = *b"\n\"{}[],:0\\\xff".choose(&mut random).unwrap();
        }
        let (mut out, recording) = record(&bytes, random.random_range(1..400));
        drop(recording.and_then(|recording| Cut::find(recording, &engine.options, &TOKENS)));
        if let Some((cut, _)) = cut {
            let _ = join(cut, &engine.options, &bytes, 99, &mut out);
        }
        let out = String::from_utf8_lossy(&out);
        assert!(
            !out.contains("\"token_ids\":[") && !out.contains("\"prompt_token_ids\":["),
            "seed {seed}: {out}"
        );
    }
}
