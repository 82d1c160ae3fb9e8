//! Compares chunk hashes with the values that LMCache and vLLM computed, and checks keys and texts of rules.

use cairn_blocks::{
    ChunkHash, ChunkRule, ClusterSeed, Token, chunk_key, chunk_keys, chunk_root, parse_chunk_hash,
    previous_chunk_hashes,
};
use serde::Deserialize;

#[derive(Deserialize)]
struct Golden {
    vectors: Vec<Vector>,
}

#[derive(Deserialize)]
struct Vector {
    rule: String,
    prompts: Vec<Prompt>,
}

#[derive(Deserialize)]
struct Prompt {
    tokens: TokenRange,
    /// The chunk hashes as written in LMCache's keys.
    hashes: Vec<String>,
}

/// Token `i` is `first + i * step`, wrapping.
#[derive(Deserialize)]
struct TokenRange {
    first: Token,
    step: Token,
    count: u32,
}

#[test]
fn hashes_equal_those_of_lmcache() {
    let golden: Golden = serde_json::from_str(include_str!("../golden/chunks.json")).unwrap();
    assert!(golden.vectors.len() >= 7);
    for vector in golden.vectors {
        let rule: ChunkRule = vector.rule.parse().unwrap();
        assert_eq!(rule.to_string(), vector.rule);
        for prompt in vector.prompts {
            let TokenRange { first, step, count } = prompt.tokens;
            let tokens: Vec<Token> = (0..count).map(|i| first.wrapping_add(i.wrapping_mul(step))).collect();
            let expected: Vec<u64> = prompt
                .hashes
                .iter()
                .map(|text| parse_chunk_hash(text).unwrap())
                .collect();
            assert_eq!(expected.len(), (count / rule.tokens) as usize);
            assert_eq!(rule.hashes(&tokens), expected, "{} from {first}", vector.rule);
        }
    }
}

#[test]
fn previous_chunk_is_found_from_hash_and_tokens() {
    let rule: ChunkRule = "chunk=16; hash=builtin; seed=3".parse().unwrap();
    let tokens: Vec<Token> = (0..16_000).map(|i| i * 7_919 % 128_000).collect();
    let hashes = rule.hashes(&tokens);
    for (pair, chunk) in hashes.windows(2).zip(tokens.chunks(16).skip(1)) {
        let mut found = previous_chunk_hashes(pair[1], chunk);
        assert!(found.any(|hash| hash == pair[0]), "{pair:x?}");
    }
}

#[test]
fn invalid_rules_are_rejected_with_the_reason() {
    let cases = [
        ("", "no parameter"),
        ("chunk=256", "hash is missing"),
        ("hash=builtin", "chunk size is missing"),
        ("chunk=0; hash=builtin", "outside 1..="),
        ("chunk=4294967296; hash=builtin", "no valid number"),
        ("chunk=256; hash=md5", "unknown"),
        ("chunk=256; hash=blake3; seed=1", "no seed"),
        ("chunk=256; hash=builtin; salt=1", "no parameter"),
    ];
    for (text, reason) in cases {
        let error = text.parse::<ChunkRule>().unwrap_err().to_string();
        assert!(
            error.contains(reason) && error.contains("chunk=256; hash=builtin"),
            "{text:?}: {error}"
        );
    }
}

#[test]
fn hashes_in_keys_are_read_in_each_form() {
    let digest = "0123456789abcdef".repeat(4);
    let cases = [
        ("0", Some(0)),
        ("ff", Some(255)),
        ("-1", Some(u64::MAX)),
        ("-8000000000000000", Some(1 << 63)),
        ("ffffffffffffffff", Some(u64::MAX)),
        (digest.as_str(), Some(0x0123_4567_89ab_cdef)),
        ("", None),
        ("-", None),
        ("+1", None),
        ("-+1", None),
        ("0x1", None),
        ("-8000000000000001", None),
        ("-00000000000000001", None),
        ("é", None),
    ];
    for (text, hash) in cases {
        assert_eq!(parse_chunk_hash(text), hash, "{text:?}");
    }
}

#[test]
fn chunk_keys_differ_by_cluster_pool_and_salt() {
    let seed = ClusterSeed(7);
    let keys = [
        chunk_key(seed, "p", None, 1),
        chunk_key(seed, "p", None, 2),
        chunk_key(ClusterSeed(8), "p", None, 1),
        chunk_key(seed, "q", None, 1),
        chunk_key(seed, "p", Some("a"), 1),
        chunk_key(seed, "p", Some("b"), 1),
        chunk_root(seed, "p"),
    ];
    for (i, key) in keys.iter().enumerate() {
        assert!(!keys[..i].contains(key), "key {i} equals an earlier one");
    }
    assert_eq!(chunk_key(seed, "p", Some(""), 1), keys[0]);
    assert_eq!(chunk_keys(seed, "p", Some("a"), &[1]), [keys[4]]);
    // The keys are stored in the index, so they must never change.
    assert_eq!(keys[0].0, 0x0665_79da_574e_1e1a);
    assert_eq!(keys[4].0, 0x0d77_47e0_0ba1_fd39);
}

#[test]
fn rule_without_tokens_has_no_chunks() {
    let rule = ChunkRule {
        tokens: 0,
        hash: ChunkHash::Blake3,
    };
    assert!(rule.hashes(&[1, 2, 3]).is_empty());
}
