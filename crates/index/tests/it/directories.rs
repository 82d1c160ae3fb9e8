//! The credit for a directory's files.

use cairn_blocks::{BlockSize, FileRule};
use cairn_index::{Directory, IndexState, Packed, Query, Reach, Revision, Role, Tier};

use crate::support::{keys, latest_state, push, register, spec, store, store_spec};

fn revision(name: &str) -> Revision {
    let name = name.to_owned();
    Revision {
        name,
        ..Revision::default()
    }
}

/// An engine of this type, role and revision has `gpu_blocks` of a prompt. The host `host-0` has these files of 64 tokens for `v1`.
fn state(engine: (u32, &str, Role, &str), gpu_blocks: u64, files: std::ops::Range<usize>) -> IndexState {
    state_with_ends(engine, gpu_blocks, files, None)
}

/// With `ends`, a hit can end only with these files.
fn state_with_ends(
    engine: (u32, &str, Role, &str),
    gpu_blocks: u64,
    files: std::ops::Range<usize>,
    ends: Option<&[usize]>,
) -> IndexState {
    let mut state = latest_state();
    let (number, kind, role, name) = engine;
    let mut engine = spec(number);
    engine.worker.description = Packed::parse(kind, None);
    engine.worker.role = role;
    engine
        .worker
        .describe(|description| description.revision = Some(revision(name).to_string()));
    let engine = register(&mut state, engine);
    if gpu_blocks > 0 {
        push(
            &mut state,
            &engine,
            1,
            vec![store(engine.holders[0], &keys(10..10 + gpu_blocks))],
        );
    }
    let directory = Directory::new(FileRule::parse("sglang 1x64").unwrap(), &revision("v1").to_string());
    let mut spec = store_spec(1, 64, Tier::Shared, Reach::Host("host-0".into()));
    spec.worker.description = Packed::of_directory(directory, ends.is_some());
    assert_eq!(spec.worker.directory(), Some(directory));
    let registered = register(&mut state, spec);
    let chunks = keys(1_000..1_010);
    let ends = ends
        .unwrap_or_default()
        .iter()
        .map(|at| Directory::end_key(chunks[*at]));
    let stored = chunks[files].iter().copied().chain(ends);
    let ops = stored.map(|key| store(registered.holders[0], &[key]));
    push(&mut state, &registered, 1, ops.collect());
    state
}

#[test]
fn engine_gets_credit_for_the_files_that_it_would_load() {
    let vllm = (1, "vllm", Role::Both, "v1");
    let sglang = (1, "sglang", Role::Both, "v1");
    for (case, state, expected) in [
        ("all but the last token", state(vllm, 0, 0..10), 639),
        ("all but the last page", state(sglang, 0, 0..10), 576),
        ("no first file", state(vllm, 0, 1..10), 0),
        ("the GPU has the first files' tokens", state(vllm, 9, 2..8), 512 - 144),
        ("less than a chunk", state(vllm, 9, 0..3), 0),
        ("less than SGLang's threshold", state(sglang, 4, 0..4), 0),
        ("the last end", state_with_ends(vllm, 0, 0..10, Some(&[1, 6])), 448),
        (
            "an end behind a gap",
            state_with_ends(vllm, 0, 0..5, Some(&[1, 6])),
            128,
        ),
        (
            "an end that the GPU has",
            state_with_ends(vllm, 9, 0..10, Some(&[1])),
            0,
        ),
        ("no end", state_with_ends(sglang, 0, 0..10, Some(&[])), 0),
        ("another host", state((2, "vllm", Role::Both, "v1"), 0, 0..10), 0),
        ("another revision", state((1, "vllm", Role::Both, "v2"), 0, 0..10), 0),
        ("a decode engine", state((1, "vllm", Role::Decode, "v1"), 0, 0..10), 0),
    ] {
        let query = Query {
            pool: "llama",
            keys: &keys(10..50),
            prompt_tokens: 640,
            block_size: BlockSize::DEFAULT,
            chunks: &[keys(1_000..1_010)],
        };
        let mut overlaps = Vec::new();
        state.overlap(&query, &mut overlaps);
        assert_eq!(overlaps[0].overlap.shared, expected, "{case}");
        assert!(state.registry().chunk_rules()["llama"].is_empty());
    }
}
