//! Compares the result of event streams that were captured from real engines with golden files.
//!
//! `CAIRN_CAPTURES` names the directory of the captures, such as `tests/fixtures/captures`. Without the variable, these
//! tests are skipped. `CAIRN_BLESS=1` rewrites the golden files.

#![allow(clippy::print_stderr)]

use std::fmt::Write;
use std::path::Path;

use crate::rig::Rig;
use cairn_agent::wire::{ReplayFrames, decode, live_frames, replay_frames};
use cairn_testkit::engine::payload::{self, Value, int, ints, list, map, positional, text};
use cairn_testkit::{fixture, golden};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");
/// Pool block sizes with which every capture is processed.
const SIZES: [u32; 3] = [16, 4, 32];

/// One captured message.
struct Record {
    replay: bool,
    frames: Vec<Vec<u8>>,
}

fn records(path: &Path) -> Vec<Record> {
    let bytes = std::fs::read(path).unwrap();
    let mut rest = bytes.as_slice();
    let take = |rest: &mut &[u8], n: usize| {
        let (taken, after) = rest.split_at(n);
        *rest = after;
        taken.to_vec()
    };
    let number = |rest: &mut &[u8]| u32::from_le_bytes(take(rest, 4).try_into().unwrap()) as usize;
    let mut records = Vec::new();
    while !rest.is_empty() {
        let replay = take(&mut rest, 1)[0] == 1;
        take(&mut rest, 8);
        let frames = (0..number(&mut rest))
            .map(|_| {
                let n = number(&mut rest);
                take(&mut rest, n)
            })
            .collect();
        records.push(Record { replay, frames });
    }
    records
}

fn state(records: &[Record], size: u32) -> String {
    let mut rig = Rig::new(size);
    if !records.iter().any(|r| r.replay) {
        rig.connect_to_new_engine();
    } else {
        rig.connect();
    }
    for record in records {
        if record.replay {
            match replay_frames(&record.frames).unwrap() {
                ReplayFrames::Batch { seq, payload } => rig.replayed(decode(seq, payload)),
                ReplayFrames::End => rig.replay_ended(),
            }
        } else {
            let live = live_frames(&record.frames).unwrap();
            rig.live(decode(live.seq, live.payload));
        }
    }
    rig.replay_failed();
    rig.summary()
}

fn check(name: &str, found: &str) {
    golden(Path::new(GOLDEN).join(format!("{name}.txt")), found);
}

#[test]
#[ignore = "needs CAIRN_CAPTURES"]
fn captured_streams_end_in_golden_state_needs_captures() {
    let folder = fixture("CAIRN_CAPTURES");
    let mut files: Vec<_> = std::fs::read_dir(folder).unwrap().map(|e| e.unwrap().path()).collect();
    files.retain(|p| p.extension().is_some_and(|e| e == "bin"));
    files.sort();
    assert!(!files.is_empty(), "no .bin file in CAIRN_CAPTURES");
    for file in files {
        let records = records(&file);
        let mut all = String::new();
        for size in SIZES {
            writeln!(all, "canonical block size {size}").unwrap();
            all += &state(&records, size);
        }
        check(&file.file_stem().unwrap().to_string_lossy(), &all);
    }
}

#[test]
#[ignore = "needs CAIRN_CAPTURES"]
fn legacy_payloads_end_in_golden_state_needs_captures() {
    let folder = fixture("CAIRN_CAPTURES");
    let mut files: Vec<_> = std::fs::read_dir(folder.join("legacy"))
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    files.sort();
    assert!(files.len() >= 26, "{} payloads", files.len());
    let mut all = String::new();
    for file in files {
        let batch = decode(0, &std::fs::read(&file).unwrap());
        assert_eq!(batch.refused, [], "{}", file.display());
        writeln!(all, "{}", file.file_stem().unwrap().to_string_lossy()).unwrap();
        let mut rig = Rig::new(4);
        rig.connect_to_new_engine();
        rig.live(batch);
        all += &rig.summary();
    }
    check("legacy", &all);
}

#[test]
#[ignore = "needs CAIRN_CAPTURES"]
fn legacy_payloads_decode_in_one_stream_needs_captures() {
    let folder = fixture("CAIRN_CAPTURES");
    let mut files: Vec<_> = std::fs::read_dir(folder.join("legacy"))
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    files.sort();
    let mut rig = Rig::new(4);
    rig.connect_to_new_engine();
    for (seq, file) in files.iter().enumerate() {
        rig.live(decode(seq as u64, &std::fs::read(file).unwrap()));
    }
    check("legacy-in-one-stream", &rig.summary());
}

fn run(from: u64, n: u64) -> Value {
    ints(&(from..from + n).collect::<Vec<_>>())
}

#[test]
fn mixed_event_formats_end_in_golden_state() {
    let four = int(4);
    let stored = |name: &str, extra: &[(&str, Value)]| {
        let mut fields = vec![("type", text("BlockStored")), ("block_size", four.clone())];
        fields.extend(extra.iter().map(|(k, v)| (*k, v.clone())));
        fields.push(("session_id", text(name)));
        map(&fields)
    };
    let payloads = [
        // vLLM 0.9, followed by a child block in the format of vLLM 0.23.
        payload::batch_at(
            1.0,
            vec![positional(
                "BlockStored",
                &[ints(&[1, 2]), Value::Nil, run(10, 8), four.clone(), Value::Nil],
            )],
        ),
        payload::batch_at(
            2.0,
            vec![positional(
                "BlockStored",
                &[
                    ints(&[3]),
                    int(2),
                    run(18, 4),
                    four.clone(),
                    Value::Nil,
                    text("GPU"),
                    Value::Nil,
                    list(&[Value::Nil]),
                    int(0),
                    text("full_attention"),
                    Value::Nil,
                ],
            )],
        ),
        // vLLM 0.32: a map with byte hashes and a salt. Then a positional removal and an unknown event.
        payload::batch_at(
            3.0,
            vec![
                stored(
                    "a",
                    &[
                        (
                            "block_hashes",
                            list(&[payload::bytes(&[1; 32]), payload::bytes(&[2; 32])]),
                        ),
                        ("token_ids", run(10, 8)),
                        ("extra_keys", list(&[list(&[text("salt")]), Value::Nil])),
                        ("medium", text("GPU")),
                    ],
                ),
                positional("BlockRemoved", &[ints(&[3])]),
                map(&[("type", text("SomethingNew")), ("block_hashes", ints(&[1]))]),
            ],
        ),
        // SGLang: signed hashes, a salt field, and a removal of several blocks.
        payload::batch_at(
            4.0,
            vec![
                stored(
                    "b",
                    &[
                        ("block_hashes", list(&[int(-5), int(-6)])),
                        ("token_ids", run(40, 8)),
                        ("cache_salt", text("salt")),
                    ],
                ),
                map(&[
                    ("type", text("BlockRemoved")),
                    ("block_hashes", list(&[int(-6), int(2)])),
                    ("medium", text("GPU")),
                ]),
            ],
        ),
        // The CPU tier: a block without tokens, then its parent with tokens.
        payload::batch_at(
            5.0,
            vec![
                map(&[
                    ("type", text("BlockStored")),
                    ("block_hashes", list(&[payload::bytes(&[2; 32])])),
                    ("token_ids", ints(&[])),
                    ("block_size", int(0)),
                    ("medium", text("CPU")),
                ]),
                stored(
                    "c",
                    &[
                        ("block_hashes", list(&[payload::bytes(&[1; 32])])),
                        ("token_ids", run(10, 4)),
                        ("medium", text("CPU")),
                    ],
                ),
            ],
        ),
    ];
    let mut rig = Rig::new(4);
    rig.connect_to_new_engine();
    for (seq, payload) in payloads.iter().enumerate() {
        rig.live(decode(seq as u64, payload));
    }
    check("mixed-shapes", &rig.summary());
}
