//! Overlap rules by tier and fetch unit.

use crate::support;

use crate::support::*;
use cairn_blocks::{BlockKey, BlockSize, Depth};
use cairn_index::{
    Command, HolderId, HolderSpec, IndexState, LogIndex, Op, Overlap, Packed, Query, Reach, Tier, WorkerId,
    WorkerOverlap,
};

fn overlaps(state: &IndexState, keys: &[BlockKey], prompt_tokens: u32) -> Vec<WorkerOverlap> {
    let mut out = vec![WorkerOverlap {
        worker: WorkerId(999),
        overlap: Overlap::default(),
    }];
    let query = Query {
        pool: "llama",
        keys,
        prompt_tokens,
        block_size: BlockSize::new(16).unwrap(),
        chunks: &[],
    };
    state.overlap(&query, &mut out);
    out
}

fn one(state: &IndexState, keys: &[BlockKey], prompt_tokens: u32) -> (u32, u32, u32) {
    let overlap = overlaps(state, keys, prompt_tokens)[0].overlap;
    (overlap.gpu, overlap.cpu, overlap.shared)
}

fn units(gpu: u32, cpu: u32, shared: u32) -> Vec<HolderSpec> {
    vec![
        HolderSpec {
            tier: Tier::Gpu,
            fetch_unit: gpu,
            reach: Reach::Worker,
        },
        HolderSpec {
            tier: Tier::Cpu,
            fetch_unit: cpu,
            reach: Reach::Worker,
        },
        HolderSpec {
            tier: Tier::Shared,
            fetch_unit: shared,
            reach: Reach::Pool,
        },
    ]
}

fn state_with(units: Vec<HolderSpec>) -> (IndexState, Registered) {
    state_of("vllm", units)
}

fn state_of(engine_kind: &str, units: Vec<HolderSpec>) -> (IndexState, Registered) {
    let mut state = IndexState::new();
    let mut spec = spec(1);
    spec.worker.description = Packed::parse(engine_kind, None);
    spec.holders = units;
    let registered = register(&mut state, spec);
    (state, registered)
}

/// Stores the blocks `held` of the chain 0..100. Earlier blocks are only named as ancestors.
fn part(holder: HolderId, held: std::ops::Range<u64>) -> Op {
    ops::store(holder, ROOT, Depth(0), held.start as u32, keys(0..held.end))
}

#[test]
fn hit_is_rounded_down_to_fetch_unit_without_last_token() {
    // (fetch unit, blocks held, prompt tokens) -> tokens
    for (unit, held, prompt, expect) in [
        (64, 6, 200, 64), // 100 shared tokens: 6 whole blocks, one whole engine block
        (64, 8, 128, 64), // fully cached: the last token is computed, so its engine block is
        (64, 8, 129, 128),
        (16, 8, 128, 112),
        (16, 8, 129, 128),
        (16, 8, 100, 96), // never more than the request
        (16, 8, 96, 80),
        (16, 8, 15, 0),
        (16, 8, 1, 0),
        (16, 8, 0, 0),
        (1, 8, 128, 127), // a page size of one token reuses all but the last
        (48, 8, 129, 96),
        (1056, 8, 129, 0),
    ] {
        let (mut state, source) = state_with(units(unit, 16, 16));
        push(&mut state, &source, 1, vec![part(source.holders[0], 0..held)]);
        let got = one(&state, &keys(0..prompt / 16), prompt as u32);
        assert_eq!(got, (expect, 0, 0), "unit {unit}, {held} blocks, {prompt} tokens");
    }
}

#[test]
fn inv_07_overlap_is_a_prefix_within_the_prompt() {
    let (mut state, source) = state_with(units(16, 16, 16));
    push(&mut state, &source, 1, vec![part(source.holders[0], 2..10)]);
    assert_eq!(
        one(&state, &keys(0..20), 321),
        (0, 0, 0),
        "a cache without the first block provides no prefix"
    );
    push(&mut state, &source, 2, vec![part(source.holders[0], 0..2)]);
    assert_eq!(one(&state, &keys(0..20), 321), (160, 0, 0));
    // Keys past the end of the prompt are ignored.
    assert_eq!(one(&state, &keys(0..20), 40), (32, 0, 0));
}

#[test]
fn cpu_and_shared_holders_continue_the_gpu_prefix() {
    let (mut state, source) = state_with(units(16, 16, 16));
    let [gpu, cpu, shared] = source.holders[..] else {
        panic!()
    };
    push(
        &mut state,
        &source,
        1,
        vec![part(gpu, 0..4), part(cpu, 4..9), part(shared, 9..12)],
    );
    assert_eq!(one(&state, &keys(0..20), 321), (64, 80, 48));
    // GPU blocks after the first missing block don't count.
    push(&mut state, &source, 2, vec![part(gpu, 6..30)]);
    assert_eq!(one(&state, &keys(0..20), 321), (64, 80, 48));
    // A missing block in the CPU tier ends that tier's contribution. The shared store lacks the blocks that follow.
    push(
        &mut state,
        &source,
        3,
        vec![ops::remove(cpu, keys(6..7)[0], Depth(7), 1)],
    );
    assert_eq!(one(&state, &keys(0..20), 321), (64, 32, 0));
}

#[test]
fn tier_provides_complete_fetch_units_only() {
    let (mut state, source) = state_with(units(16, 64, 256));
    let [gpu, cpu, _] = source.holders[..] else { panic!() };
    // The CPU tier must have the complete chunk that the GPU prefix ends in.
    push(&mut state, &source, 1, vec![part(gpu, 0..6), part(cpu, 6..12)]);
    assert_eq!(one(&state, &keys(0..20), 321), (96, 0, 0));
    push(&mut state, &source, 2, vec![part(cpu, 4..6)]);
    assert_eq!(one(&state, &keys(0..20), 321), (96, 96, 0));
    push(&mut state, &source, 3, vec![part(cpu, 12..15)]);
    assert_eq!(one(&state, &keys(0..20), 321), (96, 96, 0));
}

#[test]
fn cpu_chunks_are_loaded_whole_or_not_at_all() {
    // (GPU blocks, CPU blocks, prompt tokens) -> (GPU tokens, CPU tokens), with chunks of 4 blocks
    for (gpu, cpu, prompt, expect) in [
        (0, 7, 321, (0, 64)),
        (2, 7, 321, (32, 0)), // the only complete chunk would bring half a chunk
        (2, 8, 321, (32, 96)),
        (0, 8, 128, (0, 127)), // all chunks are loaded, and only the last token is computed
        (0, 8, 127, (0, 64)),
    ] {
        let (mut state, source) = state_with(units(16, 64, 16));
        let ops = vec![part(source.holders[0], 0..gpu), part(source.holders[1], 0..cpu)];
        let ops = ops.into_iter().skip(usize::from(gpu == 0)).collect();
        push(&mut state, &source, 1, ops);
        let got = one(&state, &keys(0..prompt / 16), prompt as u32);
        assert_eq!((got.0, got.1), expect, "{gpu} and {cpu} blocks, {prompt} tokens");
    }
}

#[test]
fn last_cached_block_does_not_count_if_the_engine_recomputes_it() {
    for (held, prompt, expect) in [(8, 321, 112), (8, 128, 96), (8, 129, 112), (1, 321, 0), (0, 321, 0)] {
        let (mut state, source) = state_of("vllm; recomputes=16", units(16, 16, 16));
        if held > 0 {
            push(&mut state, &source, 1, vec![part(source.holders[0], 0..held)]);
        }
        let got = one(&state, &keys(0..prompt / 16), prompt as u32);
        assert_eq!(got, (expect, 0, 0), "{held} blocks, {prompt} tokens");
    }
}

#[test]
fn sparse_holder_provides_the_prefix_up_to_its_last_block() {
    let (mut state, source) = state_of("vllm; sparse", units(32, 16, 16));
    let gpu = source.holders[0];
    push(
        &mut state,
        &source,
        1,
        vec![part(gpu, 3..4), part(gpu, 9..10), part(gpu, 12..13)],
    );
    // (blocks of the prompt, prompt tokens) -> tokens
    for (blocks, prompt, expect) in [
        (20, 321, 160), // block 13 ends inside an engine block
        (10, 161, 160),
        (10, 160, 64), // the last token is always computed
        (9, 321, 64),
        (3, 321, 0),
        (0, 321, 0),
    ] {
        assert_eq!(
            one(&state, &keys(0..blocks), prompt),
            (expect, 0, 0),
            "{blocks} blocks, {prompt} tokens"
        );
    }
}

#[test]
fn holder_reach_determines_which_workers_benefit() {
    let mut state = IndexState::new();
    let mut sources = Vec::new();
    for n in 0..4 {
        let mut spec = spec(n);
        spec.holders[1].reach = Reach::Host(spec.worker.host.clone());
        spec.holders.push(HolderSpec {
            tier: Tier::Shared,
            fetch_unit: 16,
            reach: Reach::Pool,
        });
        sources.push(register(&mut state, spec));
    }
    // Workers 0 and 1 share a host. The CPU cache of worker 0 has a longer prefix than the cache of worker 1.
    push(&mut state, &sources[0], 1, vec![part(sources[0].holders[1], 0..6)]);
    push(&mut state, &sources[1], 1, vec![part(sources[1].holders[1], 0..2)]);
    push(&mut state, &sources[3], 1, vec![part(sources[3].holders[2], 0..9)]);
    let got: Vec<_> = overlaps(&state, &keys(0..20), 321)
        .iter()
        .map(|o| (o.worker.0, o.overlap.gpu, o.overlap.cpu, o.overlap.shared))
        .collect();
    assert_eq!(got, [(0, 0, 96, 48), (1, 0, 96, 48), (2, 0, 0, 144), (3, 0, 0, 144)]);
}

#[test]
fn unknown_pool_has_no_overlaps() {
    let (mut state, source) = state_with(units(16, 16, 16));
    push(&mut state, &source, 1, vec![part(source.holders[0], 0..4)]);
    let keys = keys(0..4);
    let mut out = vec![WorkerOverlap {
        worker: WorkerId(999),
        overlap: Overlap::default(),
    }];
    let query = Query {
        pool: "other",
        keys: &keys,
        prompt_tokens: 64,
        block_size: BlockSize::new(16).unwrap(),
        chunks: &[],
    };
    state.overlap(&query, &mut out);
    assert!(out.is_empty());
    assert_eq!(overlaps(&state, &[], 10).len(), 1);
}

#[test]
fn store_gives_credit_for_leading_complete_chunks() {
    let mut state = latest_state();
    let engines = [register(&mut state, spec(2)), register(&mut state, spec(4))];
    let store = register(&mut state, store_spec(3, 64, Tier::Cpu, Reach::Host("host-1".into())));
    let chunks = keys(1000..1005);
    let held = [0, 1, 2, 4].map(|at| support::store(store.holders[0], &chunks[at..=at]));
    push(&mut state, &store, 1, held.to_vec());
    push(&mut state, &engines[0], 1, vec![part(engines[0].holders[0], 0..5)]);
    let credit = |state: &IndexState, prompt_tokens: u32, chunks: &[Vec<BlockKey>]| {
        let mut out = Vec::new();
        let query = Query {
            pool: "llama",
            keys: &keys(0..20),
            prompt_tokens,
            block_size: BlockSize::new(16).unwrap(),
            chunks,
        };
        state.overlap(&query, &mut out);
        let tokens = out.iter().map(|o| (o.overlap.gpu, o.overlap.cpu, o.overlap.shared));
        tokens.collect::<Vec<_>>()
    };
    // The worker on host 1 has 80 tokens on its GPU and loads the rest of three chunks. The other worker can't read the
    // store.
    let all = [chunks.clone()];
    assert_eq!(credit(&state, 321, &all), [(80, 112, 0), (0, 0, 0)]);
    // The last token is always computed.
    assert_eq!(credit(&state, 128, &[chunks[..2].to_vec()]), [(80, 47, 0), (0, 0, 0)]);
    // A prompt with an adapter has no chunk keys, and one with a salt has others.
    assert_eq!(credit(&state, 321, &[]), [(80, 0, 0), (0, 0, 0)]);
    assert_eq!(
        credit(&state, 321, &[keys(2000..2005)]),
        [(80, 0, 0), (0, 0, 0)],
        "INV-14"
    );
    // The store's evictions are no longer reported.
    let (source, incarnation) = (store.source, store.incarnation);
    let at = LogIndex(state.applied().0 + 1);
    state.apply(at, &Command::LapseLease { source, incarnation });
    assert_eq!(credit(&state, 321, &all), [(80, 0, 0), (0, 0, 0)]);
}

#[test]
fn blocks_in_a_common_cache_count_whoever_stored_them() {
    let mut state = IndexState::new();
    let pool = |n| {
        let mut spec = spec(n);
        spec.holders[1].reach = Reach::Pool;
        spec
    };
    let engines = [2, 4, 6].map(|n| register(&mut state, pool(n)));
    push(&mut state, &engines[0], 1, vec![part(engines[0].holders[1], 0..4)]);
    push(&mut state, &engines[1], 1, vec![part(engines[1].holders[1], 4..9)]);
    for overlap in overlaps(&state, &keys(0..20), 321) {
        assert_eq!(overlap.overlap.cpu, 9 * 16);
    }
}
