//! Tests of all event formats: against captured payloads of real engines, and with the agent's decoder.

use std::sync::Arc;

use cairn_agent::wire::decode;
use cairn_engine_sim::events::{Encoder, EventFormat, HashFormat};
use cairn_fleet::engine_model::{CacheEvent, EngineHash, Medium};
use cairn_ingest::{EngineEvent, Medium as Read};
use cairn_testkit::fixture;

fn stored(medium: Medium, parent: Option<EngineHash>) -> CacheEvent {
    CacheEvent::Stored {
        hashes: vec![EngineHash(0xf000_0000_0000_0001), EngineHash(2)],
        parent,
        tokens: vec![11, 12, 13, 14, 21, 22, 23, 24],
        medium,
        adapter: None,
        salt: Some(Arc::from("tenant-a")),
    }
}

fn batch() -> Vec<CacheEvent> {
    let removed = CacheEvent::Removed {
        hashes: vec![EngineHash(2)],
        medium: Medium::Gpu,
    };
    vec![CacheEvent::Cleared, stored(Medium::Gpu, None), removed]
}

#[test]
#[ignore = "needs CAIRN_CAPTURES"]
fn payloads_equal_those_of_engines_needs_captures() {
    let directory = fixture("CAIRN_CAPTURES");
    let versions = [
        (EventFormat::Vllm0_9, "0.9.2"),
        (EventFormat::Vllm0_10_2, "0.10.2"),
        (EventFormat::Vllm0_14, "0.14.1"),
        (EventFormat::Vllm0_17, "0.17.1"),
        (EventFormat::Vllm0_20, "0.20.2"),
        (EventFormat::Vllm0_22, "0.22.1"),
        (EventFormat::Vllm0_23, "0.23.0"),
        (EventFormat::Vllm0_24, "0.24.0"),
        (EventFormat::Vllm0_26, "0.26.0"),
        (EventFormat::Vllm0_29, "0.29.0"),
        (EventFormat::Vllm0_30, "0.30.0"),
        (EventFormat::Vllm0_32, "0.32.0"),
        (EventFormat::Vllm0_33, "0.33.0"),
    ];
    for (format, version) in versions {
        let captured = std::fs::read(directory.join(format!("legacy/{version}.int.msgpack"))).unwrap();
        let ours = Encoder::new(format, HashFormat::Int, false, 4, 1).batch(1_700_000_000.5, &batch());
        assert_eq!(ours, captured, "{version}");
    }
}

#[test]
fn agent_decodes_every_event_and_hash_format() {
    for format in EventFormat::ALL {
        for form in [HashFormat::Int, HashFormat::Bytes] {
            let mut encoder = Encoder::new(format, form, true, 4, 3);
            let payload = encoder.batch(1.5, &batch());
            let read = decode(9, &payload);
            assert_eq!(
                (read.refused.len(), read.rank, read.ts),
                (0, Some(3), 1.5),
                "{format:?}"
            );
            let [
                EngineEvent::Cleared,
                EngineEvent::Stored(stored),
                EngineEvent::Removed(removed),
            ] = &read.events[..]
            else {
                panic!("{format:?}: {:?}", read.events)
            };
            assert_eq!(stored.tokens, [11, 12, 13, 14, 21, 22, 23, 24]);
            assert_eq!((stored.block_size, stored.parent, stored.medium), (4, None, Read::Gpu));
            assert_eq!(removed.hashes, stored.hashes[1..]);
            let salt_in_keys = format >= EventFormat::Vllm0_17 && format <= EventFormat::Vllm0_33;
            assert_eq!(stored.extra_keys.len(), usize::from(salt_in_keys), "{format:?}");
            assert_eq!(stored.cache_salt.as_deref(), format.is_sglang().then_some("tenant-a"));
        }
    }
}

#[test]
fn host_memory_events_have_placeholders_by_default() {
    for (describing, tokens) in [(false, 0), (true, 8)] {
        let mut encoder = Encoder::new(EventFormat::Vllm0_32, HashFormat::Int, describing, 4, 0);
        let payload = encoder.batch(1.0, &[stored(Medium::Cpu, Some(EngineHash(5)))]);
        let read = decode(0, &payload);
        let [EngineEvent::Stored(stored)] = &read.events[..] else {
            panic!("{read:?}")
        };
        assert_eq!(
            (stored.tokens.len(), stored.medium, stored.has_extra_keys),
            (tokens, Read::Cpu, false)
        );
        assert_eq!(stored.parent.is_some(), describing);
    }
}

#[test]
fn sglang_merges_removals() {
    let mut encoder = Encoder::new(EventFormat::Sglang0_5_23, HashFormat::Int, false, 4, 0);
    let removed = |hash| CacheEvent::Removed {
        hashes: vec![EngineHash(hash)],
        medium: Medium::Gpu,
    };
    let payload = encoder.batch(1.0, &[stored(Medium::Gpu, None), removed(10), removed(20)]);
    let read = decode(0, &payload);
    let [EngineEvent::Stored(_), EngineEvent::Removed(both)] = &read.events[..] else {
        panic!("{read:?}")
    };
    assert_eq!(both.hashes.len(), 2);
}
