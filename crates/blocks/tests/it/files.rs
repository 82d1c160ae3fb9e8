//! The names of engines' files.

use cairn_blocks::FileRule;

/// Python's `pickle`, `cbor2` and `hashlib` computed the hashes by the engines' formulas.
#[test]
fn last_file_has_the_name_that_python_computes() {
    let tokens: Vec<u32> = (0..70_u32).map(|i| i.wrapping_pow(7)).collect();
    for (text, salt_chars, hash) in [
        ("vllm_sha256 2x16", 0, 0xd3bb_6c1f_fa68_b304),
        ("vllm_sha256 2x16 42", 2, 0x4ccb_dacf_449d_d04d),
        ("vllm_sha256 8x3", 150, 0x36c6_7e85_5fca_9fdf),
        ("vllm_sha256 64x1", 0, 0x1d81_698a_9444_fa6c),
        ("vllm_sha256_cbor 2x16", 0, 0x9234_0abe_1311_7f27),
        ("vllm_sha256_cbor 1x32 42", 20, 0x506b_0c1c_68b1_eb15),
        ("sglang 1x32", 0, 0x94f5_dec4_5a26_1cea),
        ("sglang 1x32", 2, 0xe684_a935_2ced_0805),
    ] {
        let rule = FileRule::parse(text).unwrap();
        assert_eq!(rule.to_string(), text);
        let hashes = rule.hashes(&"é".repeat(salt_chars), &tokens);
        assert_eq!(hashes.len() as u32, 70 / rule.tokens());
        assert_eq!(hashes.last(), Some(&hash), "{text}");
    }
}

#[test]
fn invalid_rule_is_rejected() {
    for text in [
        "",
        "md5 1x16",
        "sglang 0x16",
        "sglang 1x0",
        "sglang 4294967295x16",
        "sglang 1x16 x",
        "sglang 1x16 1 2",
    ] {
        assert_eq!(FileRule::parse(text), None, "{text}");
    }
}
