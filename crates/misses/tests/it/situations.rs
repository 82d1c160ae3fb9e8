//! Single situations, each with the cause that it must get.

use cairn_misses::{Cause, Causes, Detector, Hits, Outline, Prompt};
use cairn_numbers::SplitMix;
use serde_json::{Value, json};

use crate::clients::{Application, CHANGING, Client, SOUND, Step, Turn, say};
use crate::fleet::{Fleet, Request, Template};

fn words(seed: u64, count: usize) -> String {
    let mut random = SplitMix(seed);
    let all = ["the ", "of ", "and ", "to ", "in ", "is ", "that ", "for "];
    (0..count).map(|_| all[random.index(all.len())]).collect()
}

/// A conversation with `turns` questions of 500 tokens.
fn chat(system: &str, turns: u64) -> Request {
    let mut messages = vec![say("system", system), say("user", &words(0, 500))];
    for turn in 1..turns {
        messages.push(say("assistant", &words(100 + turn, 30)));
        messages.push(say("user", &words(turn, 500)));
    }
    Template::default().read(&json!({"messages": messages}))
}

fn stamped(time: u64, turns: u64) -> Request {
    chat(&format!("Time: {time}\n{}", words(99, 1_000)), turns)
}

fn miss(causes: Causes) -> Option<Cause> {
    causes.largest_miss().map(|(cause, _)| cause)
}

#[test]
fn each_client_gets_its_own_cause_and_no_other() {
    let corpus = words(1, 5_000);
    let step = |at: u64| Step {
        input: words(at, 150),
        answer: words(100 + at, 30),
        calls: at % 4 != 3,
    };
    let steps: Vec<Step> = (0..7).map(step).collect();
    let application = Application {
        corpus: &corpus,
        has_tools: true,
        has_tools_first: true,
    };
    let changing = CHANGING.map(|(client, cause)| (client, Some(cause)));
    for (client, expected) in SOUND.map(|client| (client, None)).into_iter().chain(changing) {
        let mut fleet = Fleet::new(1, None);
        let mut random = SplitMix(1);
        let mut named = Vec::new();
        for turns in 1..=steps.len() {
            let turn = Turn {
                conversation: 0,
                steps: &steps[..turns],
            };
            for body in application.bodies(client, turn, &mut random) {
                let causes = fleet.serve("", &application.template(client).read(&body));
                named.extend(causes.change().map(|(cause, _)| cause));
            }
        }
        named.dedup();
        assert_eq!(named, Vec::from_iter(expected), "{client:?}");
        assert!(client != Client::Sound || fleet.findings().is_empty());
    }
}

#[test]
fn timestamp_loses_what_was_sent_before() {
    let mut fleet = Fleet::new(1, None);
    let first = stamped(1, 2);
    fleet.serve("", &first);
    let lost = fleet.serve("", &stamped(2, 3)).of(Cause::SystemPrompt);
    assert!(lost.abs_diff(first.tokens) < 50, "{lost}");
}

#[test]
fn tenants_prompts_are_never_compared() {
    let mut fleet = Fleet::new(1, None);
    fleet.serve("a", &stamped(1, 1));
    fleet.serve("a", &stamped(1, 2));
    fleet.workers = Default::default();
    for request in [stamped(1, 1), stamped(2, 3)] {
        let alone = Fleet::new(1, None).serve("b", &request);
        assert_eq!(fleet.serve(&format!("b{}", request.tokens), &request), alone);
        fleet.workers = Default::default();
    }
}

#[test]
fn lost_prefix_is_evicted_only_with_exact_events() {
    for (is_exact, expected) in [(true, Cause::Evicted), (false, Cause::Unknown)] {
        let mut fleet = Fleet::new(1, None);
        fleet.is_exact = is_exact;
        let first = stamped(1, 2);
        fleet.serve("", &first);
        fleet.workers = Default::default();
        assert_eq!(
            fleet.serve("", &stamped(1, 3)).largest_miss(),
            Some((expected, first.tokens))
        );
    }
}

#[test]
fn change_after_an_evicted_part_is_not_blamed() {
    let mut fleet = Fleet::new(1, None);
    let system = words(99, 1_000);
    fleet.serve("", &chat(&format!("{system}1"), 2));
    fleet.workers = Default::default();
    assert_eq!(
        miss(fleet.serve("", &chat(&format!("{system}2"), 3))),
        Some(Cause::Evicted)
    );
}

#[test]
fn eviction_of_a_prompt_without_messages_is_found() {
    let mut fleet = Fleet::new(1, None);
    let mut request = stamped(1, 9);
    request.outline = None;
    assert_eq!(miss(fleet.serve("", &request)), None);
    fleet.workers = Default::default();
    assert!(fleet.serve("", &request).of(Cause::Evicted) * 9 >= request.tokens * 8);
}

#[test]
fn template_is_blamed_only_with_exact_keys() {
    for (is_exact, expected) in [(true, Cause::Template), (false, Cause::Unknown)] {
        let mut fleet = Fleet::new(1, None);
        fleet.is_exact = is_exact;
        fleet.serve("", &stamped(1, 2));
        let mut rewritten = stamped(2, 3);
        rewritten.outline = stamped(1, 3).outline;
        assert_eq!(miss(fleet.serve("", &rewritten)), Some(expected));
    }
}

#[test]
fn hit_of_another_worker_is_no_change() {
    let mut fleet = Fleet::new(1, None);
    fleet.serve("", &stamped(1, 2));
    fleet.other_worker_percent = 100;
    assert_eq!(miss(fleet.serve("", &stamped(1, 3))), Some(Cause::OtherWorker));
}

#[test]
fn history_that_no_router_here_has_seen_is_unknown() {
    assert_eq!(
        miss(Fleet::new(1, None).serve("", &stamped(1, 5))),
        Some(Cause::Unknown)
    );
}

#[test]
fn unhashed_change_of_a_long_system_prompt_is_found() {
    let mut fleet = Fleet::new(1, None);
    let system = |time: u32| format!("{}{time}{}", words(1, 9_000), words(2, 20_000));
    fleet.serve("", &chat(&system(1), 2));
    assert_eq!(miss(fleet.serve("", &chat(&system(2), 3))), Some(Cause::SystemPrompt));
}

fn random_value(random: &mut SplitMix, depth: u32) -> Value {
    let keys = [
        "messages",
        "tools",
        "role",
        "content",
        "tool_calls",
        "text",
        "function",
        "arguments",
    ];
    match random.below(if depth == 0 { 4 } else { 9 }) {
        0 => Value::Null,
        1 => json!(random.draw()),
        2 => json!(["system", "assistant", "user", ""][random.index(4)]),
        3 => json!(words(random.draw(), random.index(100))),
        4 | 5 => (0..random.below(4)).map(|_| random_value(random, depth - 1)).collect(),
        _ => (0..random.below(5))
            .map(|_| (keys[random.index(8)], random_value(random, depth - 1)))
            .collect(),
    }
}

#[test]
fn any_body_and_any_hits_give_each_token_one_cause() {
    let mut random = SplitMix(5);
    let mut detector = Detector::new(1);
    for _ in 0..2_000 {
        let mut messages = vec![random_value(&mut random, 3), say("user", "a"), say("assistant", "b")];
        messages.truncate(random.index(4));
        messages.push(random_value(&mut random, 3));
        let body = json!({"messages": messages, "tools": random_value(&mut random, 2)});
        let outline = Outline::of_chat(&body).into();
        let branch = random.below(200);
        let keys = Vec::from_iter((0..random.below(200)).map(|n| cairn_blocks::BlockKey(n + n / (branch + 1))));
        let mut number = || [0, 1, 16, 700, 5_000, u32::MAX][random.index(6)];
        let tokens = number();
        let comparison = detector.compare(&Prompt {
            tenant: "",
            pool: "",
            outline: Some(&outline),
            root: cairn_blocks::BlockKey(0),
            keys: &keys,
            has_exact_keys: true,
            block_tokens: number(),
            tokens,
            best_tokens: number(),
        });
        let hits = Hits {
            cached: number(),
            predicted: number(),
            best: number(),
            kept: number(),
            is_exact: true,
        };
        let causes = comparison.causes(hits);
        assert_eq!(causes.total(), tokens.saturating_sub(hits.cached));
        detector.remember(&comparison, hits);
    }
}
