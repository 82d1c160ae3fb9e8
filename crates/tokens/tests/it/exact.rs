//! Tests that encoding with segments, cache and fast encoder gives the ids of the reference encoder, for every kind of
//! tokenizer file.

use std::path::Path;

use cairn_testkit::assert_contains;
use cairn_tokens::{LoadOptions, ModelTokens, Pipeline, Scope, Shared, Terms};
use proptest::prelude::*;
use serde_json::{Value, json};
use tokenizers::Tokenizer;

const LLAMA_3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const O200K: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";

fn embedded_file() -> Value {
    serde_json::from_str(include_str!("../../assets/tokenizer.json")).unwrap()
}

fn split(pattern: &str) -> Value {
    json!({"type": "Sequence", "pretokenizers": [
        {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false},
        {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false}]})
}

fn added(file: &mut Value, id: u32, content: &str, flags: &[&str]) {
    let flag = |name: &str| flags.contains(&name);
    let token = json!({"id": id, "content": content, "single_word": flag("single_word"), "lstrip": flag("lstrip"),
        "rstrip": flag("rstrip"), "normalized": flag("normalized"), "special": flag("special")});
    file["added_tokens"].as_array_mut().unwrap().push(token);
}

/// Tokenizer files that cover all flags that affect splitting.
fn files() -> Vec<(&'static str, Value)> {
    let base = embedded_file();
    let with = |change: &dyn Fn(&mut Value)| {
        let mut file = base.clone();
        change(&mut file);
        file
    };
    vec![
        ("qwen", base.clone()),
        ("llama 3", with(&|f| f["pre_tokenizer"] = split(LLAMA_3))),
        ("o200k", with(&|f| f["pre_tokenizer"] = split(O200K))),
        ("tekken", with(&|f| f["pre_tokenizer"] = split(TEKKEN))),
        (
            "gpt-2",
            with(&|f| {
                f["pre_tokenizer"] =
                    json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true});
            }),
        ),
        (
            "gpt-2 with a prefix space",
            with(&|f| {
                f["pre_tokenizer"] =
                    json!({"type": "ByteLevel", "add_prefix_space": true, "trim_offsets": true, "use_regex": true});
            }),
        ),
        ("nfc", with(&|f| f["normalizer"] = json!({"type": "NFC"}))),
        ("nfkc", with(&|f| f["normalizer"] = json!({"type": "NFKC"}))),
        ("lowercase", with(&|f| f["normalizer"] = json!({"type": "Lowercase"}))),
        (
            "prepend",
            with(&|f| {
                f["normalizer"] = json!({"type": "Sequence", "normalizers": [
                {"type": "Prepend", "prepend": "_"}, {"type": "Replace", "pattern": {"String": " "}, "content": "_"}]});
                f["pre_tokenizer"] = Value::Null;
            }),
        ),
        (
            "metaspace first",
            with(&|f| {
                f["pre_tokenizer"] =
                    json!({"type": "Metaspace", "replacement": "_", "prepend_scheme": "first", "split": false});
            }),
        ),
        (
            "metaspace always",
            with(&|f| {
                f["pre_tokenizer"] =
                    json!({"type": "Metaspace", "replacement": "_", "prepend_scheme": "always", "split": true});
            }),
        ),
        (
            "a token that strips on the right",
            with(&|f| added(f, 4096, "<|end|>", &["rstrip", "special"])),
        ),
        (
            "a token that strips on the left",
            with(&|f| added(f, 4096, "<|end|>", &["lstrip", "special"])),
        ),
        (
            "a token of whole words",
            with(&|f| added(f, 4096, "word", &["single_word"])),
        ),
        (
            "a normalized token",
            with(&|f| added(f, 4096, "<tag>", &["normalized"])),
        ),
        (
            "a normalized token under nfc",
            with(&|f| {
                f["normalizer"] = json!({"type": "NFC"});
                added(f, 4096, "caf\u{e9}", &["normalized"]);
            }),
        ),
        (
            "normalized tokens inside others",
            with(&|f| {
                added(f, 4096, "im_", &["normalized"]);
                added(f, 4097, "<tag>", &[]);
            }),
        ),
        (
            "tokens that overlap",
            with(&|f| {
                added(f, 4096, "aba", &["special"]);
                added(f, 4097, "bab", &["special"]);
            }),
        ),
        (
            "tokens with spaces",
            with(&|f| {
                added(f, 4096, "a  b", &["special"]);
                added(f, 4097, "\n\n\n", &["special"]);
            }),
        ),
        ("a gap in the ids", with(&|f| added(f, 5000, "<|far|>", &["special"]))),
        (
            "digits apart",
            with(&|f| {
                f["pre_tokenizer"] = json!({"type": "Sequence", "pretokenizers": [
                {"type": "Digits", "individual_digits": true},
                {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true}]});
            }),
        ),
    ]
}

fn load(file: &Value) -> (ModelTokens, Tokenizer) {
    let dir = tempfile::tempdir().unwrap();
    let bytes = serde_json::to_vec(file).unwrap();
    std::fs::write(dir.path().join("tokenizer.json"), &bytes).unwrap();
    (
        ModelTokens::load(dir.path(), LoadOptions::default()).unwrap(),
        Tokenizer::from_bytes(&bytes).unwrap(),
    )
}

fn encode_for(tenant: &str, tokens: &ModelTokens, text: &str) -> Vec<u32> {
    let mut terms = Terms {
        scope: Scope::of(Some(tenant)),
        keep_going: &mut |_| true,
    };
    tokens.encode_prompt_within(text, false, &mut terms).unwrap().ids
}

/// Text fragments whose combinations are difficult for tokenizers.
fn fragment() -> impl Strategy<Value = String> {
    let fixed = prop::sample::select(vec![
        " ",
        "  ",
        "   ",
        "\n",
        "\n\n",
        "\n\n\n",
        "\r\n",
        "\t",
        " \n",
        "\n ",
        "\u{a0}",
        "\u{3000}",
        "\u{200b}",
        "\u{85}",
        "\u{1c}",
        "<|im_start|>",
        "<|im_end|>",
        "<|im_",
        "start|>",
        "<think>",
        "</think>",
        "<|end|>",
        "<tag>",
        "<|far|>",
        "word",
        "aba",
        "bab",
        "ab",
        "a  b",
        "'s",
        "'LL",
        "\u{2019}t",
        "_",
        "caf\u{e9}",
        "cafe\u{301}",
        "\u{301}",
        "\u{212b}",
        "\u{fb01}",
        "A\u{30a}",
        "\u{4f60}\u{597d}",
        "\u{3053}\u{3093}",
        "\u{627}\u{644}",
        "\u{928}\u{94d}",
        "\u{1100}\u{1161}",
        "\u{1f642}",
        "\u{1f468}\u{200d}\u{1f469}",
        "\u{d7}",
        "123",
        "4567",
        "3.14",
        "\u{661}",
        "\u{bd}",
        "!",
        "?!",
        "/",
        "//\n",
        "...",
        "\"",
        "{\"a\": 1}",
        "(x)",
        "=",
        "\u{0}",
        "\u{fffd}",
        "\u{10ffff}",
    ]);
    prop_oneof![
        6 => fixed.prop_map(str::to_owned),
        6 => "[a-z]{1,9}".prop_map(|w| format!(" {w}")),
        2 => "[A-Z][a-z]{0,7}[,.;]?".prop_map(|w| w),
        1 => "\\PC{1,6}".prop_map(|w| w),
        1 => ("[a-z ]{1,5}", 100..700usize).prop_map(|(w, n)| w.repeat(n / 3)),
    ]
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn ids_match_reference_encoder_for_all_tokenizer_kinds() {
    for (name, file) in files() {
        let (ours, reference) = load(&file);
        let check = |text: &str| {
            let expect = reference.encode(text, false).unwrap().get_ids().to_vec();
            assert_eq!(
                ours.encode_prompt(text, false).unwrap(),
                expect,
                "{name}, uncached: {text:?}"
            );
            assert_eq!(
                ours.encode_prompt(text, false).unwrap(),
                expect,
                "{name}, cached: {text:?}"
            );
            assert_eq!(encode_for("a", &ours, text), expect, "{name}, of a tenant: {text:?}");
        };
        let mongolian = "a  \u{180e}b";
        let expect = reference.encode(mongolian, false).unwrap();
        assert_eq!(encode_for("a", &ours, mongolian), expect.get_ids(), "{name}");
        let config = ProptestConfig {
            cases: 12,
            failure_persistence: None,
            ..ProptestConfig::default()
        };
        let mut runner = proptest::test_runner::TestRunner::new_with_rng(
            config,
            proptest::test_runner::TestRng::deterministic_rng(proptest::test_runner::RngAlgorithm::ChaCha),
        );
        let texts = (
            prop::collection::vec(fragment(), 0..160),
            prop::collection::vec(fragment(), 0..40),
        );
        runner
            .run(&texts, |(shared, tail)| {
                let shared = shared.concat();
                check(&shared);
                check(&format!("{shared}{}", tail.concat()));
                Ok(())
            })
            .unwrap();
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn splits_before_spaces_keep_ids_for_all_neighbours() {
    // The text is split between `c` and a space. What follows the space matters too.
    let around: Vec<char> =
        "aZ9.!'/\"-_(\u{e9}\u{301}\u{4f60}\u{1f642}\u{bd}\u{661}\u{928}\u{94d}\u{200d}\u{ad}\u{fffd}"
            .chars()
            .collect();
    let after = [
        "x", " x", "\n", "\t", "'s", "!", "12", "\u{301}", "\u{4f60}", "\u{a0}", "  \n y",
    ];
    for (name, file) in files().into_iter().take(5) {
        let (ours, reference) = load(&file);
        let filler = "lorem ipsum ".repeat(43);
        for c in &around {
            for next in after {
                let text = format!("{}{c} {next} end", &filler[..511]);
                let expect = reference.encode(text.as_str(), false).unwrap().get_ids().to_vec();
                assert_eq!(
                    ours.encode_prompt(&text, false).unwrap(),
                    expect,
                    "{name}: {c:?} {next:?}"
                );
            }
        }
    }
}

#[test]
fn gaps_in_added_token_ids_disable_fast_encoder() {
    let mut file = embedded_file();
    added(&mut file, 5000, "<|far|>", &["special"]);
    let (ours, _) = load(&file);
    match ours.pipeline() {
        Pipeline::Reference { reason } => assert!(reason.contains("gaps"), "{reason}"),
        Pipeline::Fast => panic!("the fast encoder is in use"),
    }
}

#[test]
fn digits_apart_keep_the_fast_encoder_and_the_ids() {
    let (_, file) = files().pop().unwrap();
    let (ours, reference) = load(&file);
    assert_eq!(ours.pipeline(), Pipeline::Fast);
    let around = [
        "",
        "a",
        " ",
        "  ",
        "\n ",
        "'",
        "'s",
        "7",
        "\u{bd}",
        "\u{661}",
        "<|im_end|>",
    ];
    for (before, after) in around
        .into_iter()
        .flat_map(|before| around.map(|after| (before, after)))
    {
        let text = format!("x{before}4{after}2{before}");
        let expect = reference.encode(text.as_str(), false).unwrap().get_ids().to_vec();
        assert_eq!(ours.encode_prompt(&text, false).unwrap(), expect, "{text:?}");
    }
}

#[test]
fn only_equal_tokenizers_share_a_vocabulary_and_ids() {
    let shared = Shared::new(1 << 20);
    let load = |file: &Value, config: Value| {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("tokenizer.json"), file.to_string()).unwrap();
        std::fs::write(dir.path().join("tokenizer_config.json"), config.to_string()).unwrap();
        let options = LoadOptions {
            shared: shared.clone(),
            ..LoadOptions::default()
        };
        ModelTokens::load(dir.path(), options).unwrap()
    };
    let file = embedded_file();
    // The last one gives a further role to a token that is special anyway.
    let configs = [
        json!({"chat_template": "a"}),
        json!({"chat_template": "b"}),
        json!({"pad_token": "<|im_end|>"}),
    ];
    let tuned = configs.map(|config| load(&file, config));
    assert_eq!(shared.vocabularies(), 1);
    let other = load(&file, json!({"eos_token": "one text"}));
    assert_eq!(shared.vocabularies(), 2);

    let ids = [&tuned[0], &tuned[1], &other].map(|tokens| tokens.encode_prompt("one", false).unwrap());
    assert_eq!((&ids[0], shared.cache_stats().hits), (&ids[1], 1));
    drop(tuned);
    assert_eq!(shared.vocabularies(), 1);
}

#[test]
fn entry_that_merges_do_not_build_is_no_word() {
    let mut file = embedded_file();
    file["added_tokens"] = json!([]);
    let vocabulary = file["model"]["vocab"].as_object_mut().unwrap();
    let id = vocabulary.len();
    vocabulary.insert("zqzq".into(), id.into());
    for ignores_merges in [false, true] {
        file["model"]["ignore_merges"] = ignores_merges.into();
        let (ours, reference) = load(&file);
        let expect = reference.encode("zqzq", false).unwrap().get_ids().to_vec();
        assert_eq!((ours.pipeline(), expect.len() == 1), (Pipeline::Fast, ignores_merges));
        assert_eq!(encode_for("a", &ours, "zqzq"), expect);
    }
}

#[test]
fn other_options_keep_the_vocabulary() {
    let shared = Shared::new(0);
    let options = |template: &str| LoadOptions {
        chat_template: Some(template.to_owned()),
        shared: shared.clone(),
        ..LoadOptions::default()
    };
    assert!(ModelTokens::embedded_with(options("{% if")).is_err());
    assert_eq!(shared.built(), 0);

    let first = ModelTokens::embedded_with(options("a")).unwrap();
    let second = first.with_options(options("b{{ eos_token }}")).unwrap();
    assert_ne!(first.fingerprint(), second.fingerprint());
    drop(first);
    let loaded = ModelTokens::embedded_with(options("b{{ eos_token }}")).unwrap();
    let ids = |tokens: &ModelTokens| tokens.encode_template(&serde_json::Map::new()).unwrap();
    assert_eq!(
        (ids(&second), second.fingerprint()),
        (ids(&loaded), loaded.fingerprint())
    );
    assert_eq!(shared.built(), 1);
}

#[test]
fn shared_prefix_is_served_from_cache() {
    let tokens = ModelTokens::embedded().unwrap();
    let system = "You are a careful assistant who reads all of the rules first. ".repeat(500);
    let chat = |user: &str| format!("<|im_start|>system\n{system}<|im_end|>\n<|im_start|>user\n{user}<|im_end|>\n");
    tokens.encode_prompt(&chat("first question"), false).unwrap();
    let before = tokens.cache_stats();
    tokens.encode_prompt(&chat("something else entirely"), false).unwrap();
    let after = tokens.cache_stats();
    assert!(after.hits - before.hits > 50, "{before:?} {after:?}");
    assert!(
        after.misses - before.misses <= 1,
        "the shared prefix was encoded again: {before:?} {after:?}"
    );
    // The same holds if two prompts differ in the middle of a long text.
    let half = &system[..system.len() / 2];
    tokens
        .encode_prompt(&format!("{half} And now for something different."), false)
        .unwrap();
    let parted = tokens.cache_stats();
    let again = format!("{half} And now for a third thing.");
    tokens.encode_prompt(&again, false).unwrap();
    assert!(tokens.cache_stats().misses - parted.misses <= 1);
}

#[test]
fn budget_stops_encoding_and_returns_partial_ids() {
    let tokens = ModelTokens::embedded().unwrap();
    let text: String = (0..20_000).map(|n| format!("word{n} ")).collect();
    let mut calls = 0;
    let mut stop = |_bytes: usize| {
        calls += 1;
        calls <= 10
    };
    let mut terms = Terms {
        scope: Scope::default(),
        keep_going: &mut stop,
    };
    let part = tokens.encode_prompt_within(&text, false, &mut terms).unwrap();
    assert_eq!(part.end, cairn_tokens::PromptEnd::Budget);
    let whole = tokens.encode_prompt(&text, false).unwrap();
    assert!(
        part.ids.len() > 500 && whole.starts_with(&part.ids),
        "{} of {}",
        part.ids.len(),
        whole.len()
    );
}

#[test]
fn encoding_stops_before_a_huge_word() {
    let tokens = ModelTokens::embedded().unwrap();
    let mut terms = Terms {
        scope: Scope::default(),
        keep_going: &mut |_| true,
    };
    let text = format!("Some words<|im_end|>{}", "acgt".repeat(20_000));
    let part = tokens.encode_prompt_within(&text, false, &mut terms).unwrap();
    assert_eq!(part.end, cairn_tokens::PromptEnd::Budget);
    assert_eq!(part.ids, tokens.encode_prompt("Some words<|im_end|>", false).unwrap());
}

#[test]
fn too_long_texts_are_rejected_by_length() {
    let options = LoadOptions {
        text_bytes_max: 1 << 20,
        ..LoadOptions::default()
    };
    let tokens = ModelTokens::embedded_with(options).unwrap();
    let text = "x".repeat((1 << 20) + 1);
    let error = tokens.encode_prompt(&text, true).unwrap_err().to_string();
    assert!(error.contains("1048577") && error.contains("1048576"), "{error}");
    let limit = tokens.chars_max(100);
    assert!(tokens.surely_longer_than(&"\u{4f60}".repeat(limit + 1), 100));
    assert!(!tokens.surely_longer_than(&"\u{4f60}".repeat(limit), 100));
}

#[test]
fn sampled_encodings_match_reference_encoder() {
    let tokens = ModelTokens::embedded().unwrap();
    for n in 0..2_000 {
        tokens
            .encode_prompt(&format!("<|im_start|>user\nquestion {n} caf\u{e9}<|im_end|>"), true)
            .unwrap();
    }
    let report = tokens.run_samples();
    assert!(report.compared >= 3 && report.different == 0, "{report:?}");
    assert_eq!(tokens.pipeline(), Pipeline::Fast);
}

#[test]
fn load_error_names_missing_or_invalid_file() {
    let missing = ModelTokens::load(Path::new("/nonexistent/model"), LoadOptions::default())
        .unwrap_err()
        .to_string();
    assert_contains!(missing, "/nonexistent/model/tokenizer.json", "give the directory");
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("tokenizer.json"), "{\"version\": 1}").unwrap();
    let broken = ModelTokens::load(dir.path(), LoadOptions::default())
        .unwrap_err()
        .to_string();
    assert!(broken.contains("tokenizer.json"), "{broken}");
    std::fs::write(
        dir.path().join("tokenizer.json"),
        include_str!("../../assets/tokenizer.json"),
    )
    .unwrap();
    std::fs::write(dir.path().join("tokenizer_config.json"), "[]").unwrap();
    let config = ModelTokens::load(dir.path(), LoadOptions::default())
        .unwrap_err()
        .to_string();
    assert!(config.contains("tokenizer_config.json"), "{config}");
}
