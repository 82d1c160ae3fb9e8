//! The tokenizer classes of `transformers` 5. These classes take only vocabulary and merges from `tokenizer.json`, and
//! split texts by rules of their own.

use serde_json::{Map, Value, json};

/// Model types for which `transformers` ignores the configured class and uses the file unchanged.
const FILE_AS_IT_IS: [&str; 9] = [
    "deepseek",
    "ernie4_5",
    "granite",
    "llava",
    "minimax",
    "ministral",
    "mistral",
    "mixtral",
    "phi3",
];
const QWEN2: &str =
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const QWEN3_5: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// `tokenizer.json` with the normalizer and pre-tokenizer of the class in `config`; `None` if the file applies
/// unchanged.
pub(crate) fn rebuilt(tokenizer: &[u8], config: &Map<String, Value>, model_type: &str) -> Option<Vec<u8>> {
    let class = config.get("tokenizer_class")?.as_str()?.trim_end_matches("Fast");
    if config.contains_key("auto_map") || FILE_AS_IT_IS.iter().any(|name| model_type.starts_with(name)) {
        return None;
    }
    let flag = |name: &str| config.get(name).and_then(Value::as_bool);
    let add_prefix_space = flag("add_prefix_space");
    let bytes = |use_regex: bool| {
        let space = add_prefix_space.unwrap_or(false);
        json!({"type": "ByteLevel", "add_prefix_space": space, "trim_offsets": true, "use_regex": use_regex})
    };
    let split = |pattern: &str| {
        let split = json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false});
        json!({"type": "Sequence", "pretokenizers": [split, bytes(false)]})
    };
    let nfc = json!({"type": "NFC"});
    let (normalizer, pre_tokenizer) = match class {
        _ if model_type.starts_with("qwen3_5") => (nfc, split(QWEN3_5)),
        _ if model_type == "qwen2" => (nfc, split(QWEN2)),
        "Qwen3_5Tokenizer" => (nfc, split(QWEN3_5)),
        "Qwen2Tokenizer" => (nfc, split(QWEN2)),
        "GPT2Tokenizer" => (Value::Null, bytes(true)),
        "GPTNeoXTokenizer" => (nfc, bytes(true)),
        "LlamaTokenizer" => {
            let scheme = match (add_prefix_space, flag("legacy")) {
                (Some(false), _) => "never",
                (_, Some(true)) => "always",
                (_, Some(false) | None) => "first",
            };
            let spaces =
                json!({"type": "Metaspace", "replacement": "\u{2581}", "prepend_scheme": scheme, "split": false});
            (Value::Null, spaces)
        }
        _ => return None,
    };
    let mut file: Map<String, Value> = serde_json::from_slice(tokenizer).ok()?;
    // Some models name a class for another kind of vocabulary.
    let has_byte_fallback = file.get("model")?["byte_fallback"] == true;
    if has_byte_fallback != (pre_tokenizer["type"] == "Metaspace") {
        return None;
    }
    file.insert("normalizer".into(), normalizer);
    file.insert("pre_tokenizer".into(), pre_tokenizer);
    serde_json::to_vec(&file).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_replaces_the_pre_tokenizer_unless_the_model_type_is_exempt() {
        let file = br#"{"model": {}, "pre_tokenizer": {"type": "Digits"}}"#;
        let check = |class: &str, model_type| {
            let config = Map::from_iter([("tokenizer_class".to_owned(), class.into())]);
            let file: Value = serde_json::from_slice(&rebuilt(file, &config, model_type)?).unwrap();
            file["pre_tokenizer"]["type"].as_str().map(str::to_owned)
        };
        assert_eq!(check("GPT2TokenizerFast", "llama").as_deref(), Some("ByteLevel"));
        assert_eq!(check("GPT2Tokenizer", "minimax_m2"), None);
        assert_eq!(check("LlamaTokenizer", "llama"), None);
        assert_eq!(check("PreTrainedTokenizerFast", "llama"), None);
    }
}
