//! Payloads of all engine versions are decoded. Malicious payloads are rejected within time and memory limits.

use cairn_agent::wire::{FrameError, MAX_PAYLOAD, ReplayFrames, decode, live_frames, replay_frames, replay_request};
use cairn_ingest::{EngineEvent, EngineHash, ExtraValue, Medium, RefusalReason, SpecKind, Stored};
use cairn_testkit::engine::payload::{self, Value, bytes, int, ints, list, map, pack, positional, text};
use cairn_testkit::instructions;

fn one(event: Value) -> EngineEvent {
    let batch = decode(7, &payload::batch(vec![event]));
    assert_eq!(batch.refused, []);
    batch.events.into_iter().next().unwrap()
}

fn stored(event: Value) -> Stored {
    match one(event) {
        EngineEvent::Stored(stored) => stored,
        other => panic!("{other:?}"),
    }
}

/// The fields of a positional store event after the tag, as in vLLM 0.23.
fn all_positions() -> Vec<Value> {
    vec![
        ints(&[0xf000_0000_0000_0001, 2]),
        int(9),
        ints(&[11, 300, 70_000, 1, 2, 3, 4, 5]),
        int(4),
        int(3),
        text("GPU"),
        text("adapter"),
        list(&[list(&[text("adapter"), text("salt")]), Value::Nil]),
        int(1),
        text("sliding_window"),
        int(128),
    ]
}

#[test]
fn positional_store_events_of_all_versions_decode() {
    // vLLM 0.9 sends five fields. Later versions add one to three at a time.
    for (fields, medium, adapter, group, kind) in [
        (5, false, false, false, false),
        (6, true, false, false, false),
        (7, true, true, false, false),
        (8, true, true, false, false),
        (9, true, true, true, false),
        (11, true, true, true, true),
    ] {
        let stored = stored(positional("BlockStored", &all_positions()[..fields]));
        assert_eq!(stored.hashes, [EngineHash(0xf000_0000_0000_0001), EngineHash(2)]);
        assert_eq!(stored.parent, Some(EngineHash(9)));
        assert_eq!(stored.tokens, [11, 300, 70_000, 1, 2, 3, 4, 5]);
        assert_eq!(
            (stored.block_size, stored.lora_id, stored.medium),
            (4, Some(3), Medium::Gpu)
        );
        assert_eq!(medium && adapter, fields >= 7);
        assert_eq!(stored.adapter.as_deref(), adapter.then_some("adapter"));
        assert_eq!(stored.group, group.then_some(1));
        assert_eq!(stored.spec_kind, if kind { SpecKind::Window } else { SpecKind::Unsaid });
        assert_eq!(stored.has_extra_keys, fields >= 8);
        assert_eq!(stored.extra_keys.len(), usize::from(fields >= 8));
    }
}

#[test]
fn positional_remove_and_clear_events_decode() {
    for fields in 1..=3 {
        let event = one(positional(
            "BlockRemoved",
            &[ints(&[4, 5]), text("CPU"), int(2)][..fields],
        ));
        let EngineEvent::Removed(removed) = event else {
            panic!("{event:?}")
        };
        assert_eq!(removed.hashes, [EngineHash(4), EngineHash(5)]);
        assert_eq!(removed.medium, if fields >= 2 { Medium::Cpu } else { Medium::Gpu });
        assert_eq!(removed.group, (fields >= 3).then_some(2));
    }
    assert_eq!(one(positional("AllBlocksCleared", &[])), EngineEvent::Cleared);
}

#[test]
fn map_events_decode_in_any_order_with_unknown_fields() {
    let event = map(&[
        ("block_size", int(2)),
        (
            "future",
            Value::Map(vec![(text("a"), list(&[Value::Nil, Value::F64(1.5)]))]),
        ),
        ("token_ids", ints(&[1, 2])),
        ("lookahead_token_ids", ints(&[3])),
        ("type", text("BlockStored")),
        ("locality", text("LOCAL")),
        ("block_hashes", list(&[bytes(&[7; 32])])),
        ("kv_cache_spec_kind", text("mla_attention")),
        ("remaining_copy_counts", ints(&[3])),
    ]);
    let stored = stored(event);
    assert_eq!(stored.hashes, [EngineHash::from_bytes(&[7; 32])]);
    assert_eq!(
        (stored.parent, stored.medium, stored.spec_kind),
        (None, Medium::Gpu, SpecKind::Full)
    );
    assert_eq!(stored.remaining_copies, Some(vec![3]));
}

#[test]
fn sglang_events_decode_with_signed_hashes_and_salt() {
    let stored = stored(map(&[
        ("type", text("BlockStored")),
        ("block_hashes", list(&[int(-7_118_152_853_857_507_680)])),
        ("parent_block_hash", int(-3)),
        ("token_ids", ints(&[100, 101])),
        ("block_size", int(2)),
        ("lora_id", Value::Nil),
        ("medium", text("CPU_PINNED")),
        ("cache_salt", text("tenant-a")),
        ("lora_name", text("x")),
    ]));
    assert_eq!(stored.hashes, [EngineHash::from_signed(-7_118_152_853_857_507_680)]);
    assert_eq!(stored.parent, Some(EngineHash::from_signed(-3)));
    assert_eq!(
        (stored.medium, stored.cache_salt.as_deref()),
        (Medium::Cpu, Some("tenant-a"))
    );
}

#[test]
fn token_pairs_of_sglang_with_eagle_decode_to_their_first_tokens() {
    let event = |pairs: &[&[u64]]| {
        map(&[
            ("type", text("BlockStored")),
            ("block_hashes", ints(&[1])),
            ("parent_block_hash", Value::Nil),
            ("token_ids", Value::Array(pairs.iter().map(|pair| ints(pair)).collect())),
            ("block_size", int(2)),
        ])
    };
    assert_eq!(stored(event(&[&[5, 6], &[6, 70_000]])).tokens, [5, 6]);
    for wrong in [&[5, 6, 7][..], &[5]] {
        let batch = decode(7, &payload::batch(vec![event(&[&[5, 6], wrong])]));
        assert_eq!((batch.events.len(), batch.refused.len()), (0, 1));
    }
}

#[test]
fn event_with_few_fields_decodes() {
    let stored = stored(map(&[
        ("type", text("BlockStored")),
        ("block_hashes", ints(&[5])),
        ("parent_block_hash", Value::Nil),
        ("token_ids", ints(&[1])),
        ("block_size", int(1)),
        ("group_idx", int(0)),
    ]));
    assert_eq!(
        (stored.group, stored.adapter, stored.has_extra_keys),
        (Some(0), None, false)
    );
}

#[test]
fn extra_keys_distinguish_values_from_tuples() {
    let keys = list(&[
        Value::Nil,
        list(&[text("a"), int(9), list(&[text("image"), int(4)]), bytes(b"embedding")]),
    ]);
    let stored = stored(map(&[
        ("type", text("BlockStored")),
        ("block_hashes", ints(&[1])),
        ("extra_keys", keys),
    ]));
    let extra = &stored.extra_keys[0];
    assert_eq!(extra.block, 1);
    assert_eq!(
        extra.values[..3],
        [
            ExtraValue::Bare("a".into()),
            ExtraValue::Bare("9".into()),
            ExtraValue::Tuple("image".into())
        ]
    );
    assert!(matches!(&extra.values[3], ExtraValue::Tuple(t) if t.starts_with("bytes:")));
}

#[test]
fn placeholders_of_images_keep_the_text_around_them() {
    let tokens = |ids: Value| stored(positional("BlockStored", &[ints(&[1]), Value::Nil, ids])).tokens;
    // SGLang's differ only in their high bits here.
    let [first, second] = [1, 2].map(|image| (image << 60) + 1_000_000);
    let read = tokens(ints(&[7, first, second, first, 8]));
    assert_eq!((read[0], read[4]), (7, 8));
    assert!(read[1] == read[3] && read[1] != read[2], "{read:?}");
    // With EAGLE.
    assert_eq!(tokens(list(&[ints(&[7, first]), ints(&[first, 8])])), read[..2]);
    let named = tokens(list(&[int(7), text("9f86d081"), text("60303ae2")]));
    assert!(named[0] == 7 && named[1] != named[2], "{named:?}");
    assert!([read[1], read[2], named[1], named[2]].iter().all(|id| *id >= 1 << 31));
}

#[test]
fn invalid_event_is_rejected_and_others_kept() {
    let good = |hash| positional("BlockRemoved", &[ints(&[hash])]);
    for (bad, reason) in [
        (positional("BlockMoved", &[ints(&[1])]), RefusalReason::UnknownTag),
        (map(&[("type", text("Heartbeat"))]), RefusalReason::UnknownTag),
        (map(&[("block_hashes", ints(&[1]))]), RefusalReason::MissingField),
        (positional("BlockRemoved", &[]), RefusalReason::MissingField),
        (positional("BlockRemoved", &[text("x")]), RefusalReason::BadField),
        (
            positional("BlockRemoved", &[list(&[Value::F64(0.5)])]),
            RefusalReason::BadField,
        ),
        (
            positional("BlockRemoved", &[ints(&[1]), text("TAPE")]),
            RefusalReason::UnknownMedium,
        ),
        (
            positional("BlockStored", &[ints(&[1]), Value::Nil, list(&[Value::F64(0.5)])]),
            RefusalReason::BadField,
        ),
        (
            positional("BlockStored", &[ints(&[1]), Value::Nil, list(&[int(-1)])]),
            RefusalReason::BadField,
        ),
        (int(3), RefusalReason::BadField),
        (Value::Array(Vec::new()), RefusalReason::MissingField),
        (
            map(&[
                ("type", text("BlockRemoved")),
                ("block_hashes", ints(&[1])),
                ("deep", (0..60).fold(Value::Nil, |inside, _| list(&[inside]))),
            ]),
            RefusalReason::TooDeep,
        ),
    ] {
        let batch = decode(0, &payload::batch(vec![good(1), bad.clone(), good(2)]));
        assert_eq!(batch.events.len(), 2, "{bad:?}");
        assert_eq!(batch.refused, [reason], "{bad:?}");
    }
}

#[test]
fn message_without_batch_is_rejected_and_keeps_seq() {
    for bad in [int(1), list(&[Value::F64(1.0)]), text("hello"), Value::Nil] {
        let batch = decode(42, &pack(&bad));
        assert_eq!(
            (batch.seq, batch.refused.as_slice()),
            (42, &[RefusalReason::NotABatch][..]),
            "{bad:?}"
        );
    }
    assert_eq!(decode(0, &[]).refused, [RefusalReason::Malformed]);
    // A pickled tuple, which must never be unpickled.
    assert!(
        !decode(0, b"\x80\x04\x95\x0c\x00\x00\x00\x00\x00\x00\x00(K\x01K\x02t\x94.")
            .refused
            .is_empty()
    );
}

#[test]
fn batch_without_rank_or_as_map_decodes() {
    let events = list(&[positional("AllBlocksCleared", &[])]);
    let short = decode(0, &pack(&list(&[Value::F64(3.5), events.clone()])));
    assert_eq!((short.ts, short.rank, short.events.len()), (3.5, None, 1));
    let map = decode(
        0,
        &pack(&map(&[
            ("ts", Value::F64(3.5)),
            ("events", events),
            ("data_parallel_rank", int(2)),
        ])),
    );
    assert_eq!((map.ts, map.rank, map.events.len()), (3.5, Some(2), 1));
}

#[test]
fn content_hash_depends_on_payload_only() {
    let payload = payload::batch(vec![positional("AllBlocksCleared", &[])]);
    assert_eq!(decode(1, &payload).content, decode(9, &payload).content);
    assert_ne!(
        decode(1, &payload).content,
        decode(1, &payload[..payload.len() - 1]).content
    );
}

#[test]
fn frames_parse_with_and_without_topic_and_delimiter() {
    let seq = 5u64.to_be_bytes();
    let live: [&[u8]; 3] = [b"kv@host@model", &seq, b"payload"];
    assert_eq!(live_frames(&live).unwrap().seq, 5);
    assert_eq!(live_frames(&live[..1]), Err(FrameError::Count(1)));
    assert_eq!(live_frames(&[b"" as &[u8], b"123", b""]), Err(FrameError::Seq(3)));
    let batch = Ok(ReplayFrames::Batch {
        seq: 5,
        payload: b"payload",
    });
    assert_eq!(
        replay_frames(&[b"" as &[u8], &seq, b"payload"]),
        batch,
        "vLLM before 0.26"
    );
    assert_eq!(
        replay_frames(&[b"" as &[u8], b"topic", &seq, b"payload"]),
        batch,
        "vLLM since 0.26"
    );
    assert_eq!(
        replay_frames(&[b"topic" as &[u8], &seq, b"payload"]),
        batch,
        "a REQ socket"
    );
    assert_eq!(replay_frames(&[&seq as &[u8], b"payload"]), batch);
    let end = [0xff; 8];
    for marker in [
        vec![b"" as &[u8], b"", &end, b""],
        vec![b"" as &[u8], &end, b""],
        vec![&end as &[u8], b""],
        vec![b"" as &[u8], b"", b"", b""],
    ] {
        assert_eq!(replay_frames(&marker), Ok(ReplayFrames::End), "{marker:?}");
    }
    assert!(replay_frames(&[b"x" as &[u8]]).is_err());
    assert!(replay_frames(&[b"" as &[u8]; 9]).is_err());
    assert_eq!(replay_request(258), [vec![], vec![0, 0, 0, 0, 0, 0, 1, 2]]);
}

fn oversized_claims() -> [(&'static str, Vec<u8>); 9] {
    let claim = |head: &[u8]| {
        let mut payload = vec![0x92, 0xcb, 0, 0, 0, 0, 0, 0, 0, 0, 0x91];
        payload.extend_from_slice(head);
        payload
    };
    let mut deep = claim(&[0x93, 0xac]);
    deep.extend_from_slice(b"BlockRemoved");
    deep.extend(std::iter::repeat_n(0x91, 10_000));
    let mut many = claim(&[0x92, 0xac]);
    many.extend_from_slice(b"BlockRemoved\xdd");
    many.extend_from_slice(&10_000_000u32.to_be_bytes());
    many.resize(many.len() + 10_000_000, 1);
    let mut wide = many.clone();
    wide.truncate(1_000);
    let huge = vec![0x92; MAX_PAYLOAD + 1];
    [
        ("nesting depth 10,000", deep),
        ("10 M hashes", many),
        ("10 M hashes claimed", wide),
        ("array of 4 G", claim(&[0xdd, 0xff, 0xff, 0xff, 0xff])),
        ("map of 4 G", claim(&[0xdf, 0xff, 0xff, 0xff, 0xff])),
        ("text of 4 GiB", claim(&[0xdb, 0xff, 0xff, 0xff, 0xff])),
        ("bytes of 4 GiB", claim(&[0xc6, 0xff, 0xff, 0xff, 0xff])),
        (
            "4 G events",
            vec![0x92, 0xcb, 0, 0, 0, 0, 0, 0, 0, 0, 0xdd, 0xff, 0xff, 0xff, 0xff],
        ),
        ("payload above the size limit", huge),
    ]
}

#[test]
fn oversized_claims_are_rejected_in_64_mib() {
    for (name, payload) in oversized_claims() {
        let batch = cairn_testkit::heap::within(64 << 20, || decode(0, &payload));
        assert!(batch.events.is_empty() && !batch.refused.is_empty(), "{name}");
    }
}

#[test]
#[ignore = "needs valgrind"]
fn oversized_claims_take_little_work_needs_valgrind() {
    instructions::counting(|counter| {
        // Valgrind is slow, so a shorter list that has to be skipped stands in for the large payloads.
        let skipped = payload::batch(vec![positional("BlockMoved", &[ints(&[1; 20_000])])]);
        let claims = oversized_claims().into_iter().filter(|(_, all)| all.len() < 20_000);
        for (name, payload) in claims.chain([("skipped list", skipped)]) {
            // The work depends on the bytes that arrive, not on the claimed sizes.
            let (_, count) = counter.count(|| decode(0, &payload));
            assert!(count < 100_000 + 1_000 * payload.len() as u64, "{name}: {count}");
        }
    });
}

#[test]
fn damaged_messages_never_panic() {
    let stored = positional("BlockStored", &all_positions());
    let removed = map(&[("type", text("BlockRemoved")), ("block_hashes", ints(&[1, 2, 3]))]);
    let good = payload::batch(vec![stored, removed, positional("AllBlocksCleared", &[])]);
    let mut state = 1u64;
    for round in 0..20_000 {
        let mut bad = good.clone();
        for _ in 0..=round % 4 {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let at = (state >> 33) as usize % bad.len();
            bad[at] = (state >> 20) as u8;
        }
        bad.truncate(bad.len() - (round % 7));
        let batch = decode(0, &bad);
        assert!(batch.events.len() + batch.refused.len() <= bad.len());
    }
}

#[test]
fn events_of_unknown_owners_are_skipped() {
    for (owner, medium, events) in [
        (Value::Nil, "CPU_PINNED", 1),
        (text("kvcr"), "CPU_PINNED", 0),
        (text("other"), "CPU", 0),
        (text("other"), "TAPE", 0),
        // vLLM's tier.
        (text("kvcr"), "CPU", 1),
    ] {
        for tag in ["BlockStored", "BlockRemoved"] {
            let event = map(&[
                ("type", text(tag)),
                ("block_hashes", ints(&[1])),
                ("medium", text(medium)),
                ("ownership", owner.clone()),
            ]);
            let batch = decode(7, &payload::batch(vec![event]));
            assert_eq!(batch.events.len(), events, "{owner:?} {medium}");
            assert_eq!(batch.refused, []);
        }
    }
}

#[test]
fn writes_to_mooncake_are_no_part_of_the_cpu_cache() {
    for (medium, group, expected) in [
        ("cpu", int(0), Medium::Shared),
        // vLLM's own CPU cache, and LMCache.
        ("CPU", int(0), Medium::Cpu),
        ("cpu", Value::Nil, Medium::Cpu),
    ] {
        let stored = stored(map(&[
            ("type", text("BlockStored")),
            ("block_hashes", ints(&[1])),
            ("medium", text(medium)),
            ("group_idx", group),
        ]));
        assert_eq!(stored.medium, expected, "{medium}");
    }
}
