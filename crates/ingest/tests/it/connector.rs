//! Blocks that KV connectors store outside of the GPU: chunks with hashes of their own, and removals that nobody reports.

use cairn_blocks::{ChunkRule, Token};
use cairn_index::Tier;
use cairn_ingest::{AuditOutcome, CacheTraits, EngineEvent, Medium, RefusalReason, Stored};
use cairn_testkit::rig::{Options, Rig, batch, hashes, keys, offload, remove, remove_from, store, tokens};

/// The event that LMCache's in-process connector sends for each chunk.
fn chunk(hash: u64, parent: Option<u64>, tokens: &[Token]) -> EngineEvent {
    EngineEvent::Stored(Stored {
        hashes: hashes(&[hash]),
        parent: parent.map(cairn_ingest::EngineHash),
        tokens: tokens.to_vec(),
        block_size: tokens.len() as u32,
        medium: Medium::Cpu,
        ..Stored::default()
    })
}

/// An engine that had a prompt of 1,000 tokens on its GPU, and whose connector stored the three complete chunks.
fn rig_with_chunks() -> (Rig, Vec<Token>) {
    let mut rig = Rig::with_defaults();
    let prompt = tokens(0, 1_000);
    let rule: ChunkRule = "chunk=256; hash=builtin; seed=5".parse().unwrap();
    let names = rule.hashes(&prompt);
    let blocks: Vec<u64> = (1..=62).collect();
    rig.live(0, batch(0, vec![store(&blocks, None, &prompt[..62 * 16], 16)]));
    let first = chunk(names[0], None, &prompt[..256]);
    let second = chunk(names[1], Some(names[0]), &prompt[256..512]);
    rig.live(0, batch(1, vec![first, second]));
    // The third chunk belongs to a later prompt. Then LMCache sends 0 instead of the parent.
    rig.live(0, batch(2, vec![chunk(names[2], Some(0), &prompt[512..768])]));
    rig.live(0, batch(3, vec![remove(&blocks[1..])]));
    (rig, prompt)
}

#[test]
fn chunks_of_lmcache_count_as_blocks_of_the_cpu_tier() {
    let (mut rig, prompt) = rig_with_chunks();
    assert_eq!(rig.hit(&prompt), (16, 768 - 16));
    assert_eq!(rig.members[0].source.reuse().cpu_chunk, Some(256));
    assert_eq!(rig.audit(0), AuditOutcome::Equal);
    // A chunk below an unknown one can't be placed.
    rig.live(0, batch(4, vec![chunk(99, Some(98), &tokens(5_000, 256))]));
    assert_eq!(rig.refused(RefusalReason::UnknownParent), 1);
}

#[test]
fn missed_block_is_dropped_where_removals_are_not_reported() {
    let (mut rig, prompt) = rig_with_chunks();
    rig.members[0].source.missed_block(keys(&prompt)[20]);
    rig.settle();
    assert_eq!(rig.hit(&prompt), (16, 256 - 16));
    // The missed chunk is stored again.
    let rule: ChunkRule = "chunk=256; hash=builtin; seed=5".parse().unwrap();
    let names = rule.hashes(&prompt);
    rig.live(0, batch(4, vec![chunk(names[1], Some(0), &prompt[256..512])]));
    assert_eq!(rig.hit(&prompt), (16, 768 - 16));
    assert_eq!(rig.audit(0), AuditOutcome::Equal);
}

#[test]
fn missed_block_stays_if_the_engine_has_written_it_again() {
    let (prompt, blocks) = (tokens(0, 64), [1, 2, 3, 4]);
    for (is_written, expected) in [(true, 64), (false, 16)] {
        let mut rig = Rig::new(&Options {
            tiers: vec![Tier::Gpu, Tier::Cpu, Tier::Shared],
            ..Options::default()
        });
        rig.fresh(0);
        let compute = || store(&blocks, None, &prompt, 16);
        let write = |list: &[u64]| {
            EngineEvent::Stored(Stored {
                hashes: hashes(list),
                medium: Medium::Shared,
                ..Stored::default()
            })
        };
        rig.live(0, batch(0, vec![compute(), write(&blocks), remove(&blocks)]));

        // The store has lost all blocks but the first.
        let again = if is_written { &blocks[1..] } else { &[] };
        rig.live(0, batch(1, vec![compute(), write(again)]));
        rig.members[0].source.missed_block(keys(&prompt)[1]);
        rig.live(0, batch(2, vec![remove(&blocks)]));
        assert_eq!(rig.overlap(&prompt)[0].overlap.shared, expected);
        assert_eq!(rig.audit(0), AuditOutcome::Equal);
    }
}

#[test]
fn missed_block_stays_where_removals_are_reported() {
    let mut rig = Rig::with_defaults();
    let prompt = tokens(0, 64);
    rig.live(
        0,
        batch(0, vec![store(&[1, 2, 3, 4], None, &prompt, 16), offload(&[1, 2, 3, 4])]),
    );
    rig.live(0, batch(1, vec![remove(&[1, 2, 3, 4]), remove_from(&[4], Medium::Cpu)]));
    rig.members[0].source.missed_block(keys(&prompt)[1]);
    rig.settle();
    assert_eq!(rig.hit(&prompt), (0, 48));
}

#[test]
fn restarted_agent_tells_chunks_from_blocks_with_the_same_key() {
    for restart in [false, true] {
        let mut rig = Rig::new(&Options {
            replay: false,
            ..Options::default()
        });
        rig.fresh(0);
        let prompt = tokens(0, 512);
        let blocks: Vec<u64> = (1..=32).collect();
        rig.live(0, batch(0, vec![store(&blocks, None, &prompt, 16)]));
        rig.live(0, batch(1, vec![chunk(99, None, &prompt[..256])]));
        if restart {
            let checkpoint = rig.members[0].source.checkpoint();
            rig.restart_agent(&checkpoint);
        }
        // After a lost event, a router reports what the engine still has on the GPU.
        rig.live(0, batch(3, Vec::new()));
        rig.members[0].source.cached_tokens(None, &keys(&prompt), 240);
        rig.settle();
        assert_eq!(rig.hit(&prompt), (240, 16), "restart: {restart}");
    }
}

#[test]
fn tier_without_removals_keeps_a_multiple_of_the_gpu_cache() {
    let mut rig = Rig::new(&Options {
        capacity: 4,
        replay: false,
        ..Options::default()
    });
    rig.fresh(0);
    let block = |n: u32| tokens(n * 16, 16);
    for n in 0..200 {
        let hash = u64::from(n) + 1;
        let events = vec![store(&[hash], None, &block(n), 16), offload(&[hash]), remove(&[hash])];
        rig.live(0, batch(u64::from(n), events));
        if n == 100 {
            let checkpoint = rig.members[0].source.checkpoint();
            rig.restart_agent(&checkpoint);
        }
    }
    let held: Vec<u32> = (0..200).filter(|n| rig.hit(&block(*n)).1 > 0).collect();
    assert_eq!(held, (200 - 4 * 32..200).collect::<Vec<u32>>());
    assert_eq!(rig.audit(0), AuditOutcome::Equal);
}

#[test]
fn chunks_loaded_from_a_directory_precede_their_gpu_blocks() {
    let mut rig = Rig::with_defaults();
    let last_of_chunks = |first: u64| {
        let chunk = |chunk: u64| {
            EngineEvent::Stored(Stored {
                hashes: hashes(&[first + 4 * chunk + 3]),
                medium: Medium::Cpu,
                group: Some(0),
                ..Stored::default()
            })
        };
        Vec::from_iter((0..6).map(chunk))
    };
    let on_gpu = |blocks: &[u64], prompt: &[Token]| {
        EngineEvent::Stored(Stored {
            group: Some(0),
            ..cairn_testkit::rig::stored(blocks, None, prompt, 16)
        })
    };
    // A computed prompt shows the size of a chunk.
    rig.live(0, batch(0, vec![on_gpu(&Vec::from_iter(100..124), &tokens(0, 384))]));
    rig.live(0, batch(1, last_of_chunks(100)));
    let loaded = tokens(1_000, 384);
    let blocks = Vec::from_iter(200..224);
    rig.live(0, batch(2, last_of_chunks(200)));
    rig.live(0, batch(3, vec![on_gpu(&blocks, &loaded)]));
    rig.live(0, batch(4, vec![remove(&blocks)]));
    assert_eq!(rig.hit(&loaded), (0, 384));
    assert!(RefusalReason::ALL.into_iter().all(|reason| rig.refused(reason) == 0));
}

#[test]
fn named_chunk_size_holds_from_the_first_chunk() {
    for (before, after, expected) in [(64, 64, Some(64)), (0, 64, Some(64)), (0, 0, None), (128, 128, None)] {
        let mut rig = Rig::with_defaults();
        let named = |chunk_tokens| CacheTraits {
            chunk_tokens,
            ..CacheTraits::default()
        };
        let blocks = Vec::from_iter(100..108);
        let on_gpu = Stored {
            group: Some(0),
            ..cairn_testkit::rig::stored(&blocks, None, &tokens(0, 128), 16)
        };
        let chunks = [103, 107].map(|last| Stored {
            hashes: hashes(&[last]),
            medium: Medium::Cpu,
            group: Some(0),
            ..Stored::default()
        });
        rig.members[0].source.set_traits(named(before));
        rig.live(0, batch(0, vec![EngineEvent::Stored(on_gpu)]));
        rig.live(0, batch(1, chunks.map(EngineEvent::Stored).into()));
        rig.members[0].source.set_traits(named(after));
        rig.live(0, batch(2, vec![remove(&blocks)]));
        assert_eq!(rig.members[0].source.reuse().cpu_chunk, expected);
        assert_eq!(rig.hit(&tokens(0, 128)), (0, expected.map_or(0, |_| 128)));
        assert_eq!(rig.audit(0), AuditOutcome::Equal);
    }
}

/// SGLang's `insert_host` announces the pages of a prefetch with their tokens, and `load_back` announces them again for the GPU.
#[test]
fn pages_that_sglang_prefetches_precede_their_gpu_blocks() {
    let mut rig = Rig::with_defaults();
    let prompt = tokens(0, 64);
    let pages = |medium: Medium, blocks: &[u64], parent: Option<u64>, prompt: &[Token]| {
        EngineEvent::Stored(Stored {
            medium,
            ..cairn_testkit::rig::stored(blocks, parent, prompt, 16)
        })
    };
    rig.live(0, batch(0, vec![pages(Medium::Cpu, &[1, 2], None, &prompt[..32])]));
    rig.live(0, batch(1, vec![pages(Medium::Cpu, &[3, 4], Some(2), &prompt[32..])]));
    rig.live(0, batch(2, vec![pages(Medium::Gpu, &[1, 2, 3, 4], None, &prompt)]));
    rig.live(0, batch(3, vec![remove(&[1, 2, 3, 4])]));
    assert_eq!(rig.hit(&prompt), (0, 64));
    assert!(RefusalReason::ALL.into_iter().all(|reason| rig.refused(reason) == 0));

    rig.live(0, batch(4, vec![pages(Medium::Cpu, &[8, 9], Some(7), &prompt[..32])]));
    assert_eq!(rig.refused(RefusalReason::UnknownParent), 1, "an event was lost");
}
