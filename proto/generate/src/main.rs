//! Writes `crates/proto/src/v1.rs` from `proto/cairn/v1/cairn.proto`. Run this program after each change of that file:
//! `cargo run --manifest-path proto/generate/Cargo.toml`

use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let out = std::env::temp_dir().join(format!("cairn-proto-{}", std::process::id()));
    std::fs::create_dir_all(&out)?;
    let files = protox::compile(["cairn/v1/cairn.proto"], [&proto])?;
    tonic_prost_build::configure().bytes(".").out_dir(&out).compile_fds(files)?;
    let code = std::fs::read_to_string(out.join("cairn.v1.rs"))?;
    std::fs::remove_dir_all(&out)?;
    let source = std::fs::read(proto.join("cairn/v1/cairn.proto"))?;
    let header = format!("// source {:016x}, code {:016x}\n", xxh3_64(&source), xxh3_64(code.as_bytes()));
    std::fs::write(proto.join("../crates/proto/src/v1.rs"), header + &code)?;
    Ok(())
}
