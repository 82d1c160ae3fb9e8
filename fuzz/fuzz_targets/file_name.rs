//! A path in a directory of KV files.
#![no_main]

use cairn_agent::testing::file_names::{FileKind, directory, file};
use cairn_fuzz::within;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|path: &str| {
    let (kind, _) = within(4_096 + 64 * path.len(), || (file(path), directory(path)));
    if let Some(FileKind::Chunk(chunk)) = kind {
        assert!(path.contains(&format!("{:016x}", chunk.hash)));
    }
});
