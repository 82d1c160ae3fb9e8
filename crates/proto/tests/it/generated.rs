//! Checks that the generated gRPC code belongs to the current `.proto` file and wasn't edited.

use xxhash_rust::xxh3::xxh3_64;

#[test]
fn generated_code_matches_the_proto_file() {
    let source = include_bytes!("../../../../proto/cairn/v1/cairn.proto");
    let (header, code) = include_str!("../../src/v1.rs").split_once('\n').unwrap();
    let expected = format!(
        "// source {:016x}, code {:016x}",
        xxh3_64(source),
        xxh3_64(code.as_bytes())
    );
    assert_eq!(
        header, expected,
        "src/v1.rs is out of date: run `cargo run --manifest-path proto/generate/Cargo.toml`"
    );
}
