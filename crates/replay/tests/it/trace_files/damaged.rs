//! Damaged files and random bytes end with an error or a trace, never with a panic, within limits on time and memory.

use cairn_replay::trace::{ReadOptions, read};
use cairn_testkit::env_or;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::trace_files::damage::each_damaged;
use crate::trace_files::{SAMPLES, heap, open, options};

/// Largest number of tokens of a prompt or output.
const LENGTH_MAX: u32 = 1 << 24;

/// Number of files for each sample. `CAIRN_CASES` raises the number for longer runs.
fn cases() -> u64 {
    env_or("CAIRN_CASES", 300)
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn damaged_samples_give_an_error_or_a_trace() {
    let samples = SAMPLES.map(str::as_bytes);
    each_damaged(&samples, cases(), |bytes| {
        // Buffers take 1 MiB, and a record may contain 16 million block ids.
        if let Ok(trace) = heap::within(256 << 20, || open(bytes)) {
            assert!(trace.rows.is_sorted_by_key(|row| row.at));
            let mut lengths = trace.rows.iter().flat_map(|row| [row.input, row.output]);
            assert!(lengths.all(|tokens| (1..=LENGTH_MAX).contains(&tokens)));
        }
    });
}

#[test]
fn random_bytes_give_an_error_or_a_trace() {
    let starts: [&[u8]; 8] = [
        b"",
        b"\x1f\x8b\x08\0",
        b"\x28\xb5\x2f\xfd",
        b"PK\x03\x04",
        b"\xff\xfe",
        b"{\"timestamp\":",
        b"time,input,output\n",
        b"Received request ",
    ];
    for case in 0..cases() {
        let mut random = SmallRng::seed_from_u64(case);
        let mut bytes = starts[random.random_range(0..starts.len())].to_vec();
        bytes.extend((0..random.random_range(0..2_000)).map(|_| random.random::<u8>()));
        let _ = open(&bytes);
    }
}

#[test]
fn huge_numbers_are_rejected_or_limited() {
    let sessions = r#"{"B":1,"tool":18446744073709551615,"sys":1,"requests":[{"t":0,"in":9,"out":1,"hr":[[1,9]]}]}"#;
    assert_eq!(open(sessions.as_bytes()).unwrap().rows[0].input, 9);
    let record = r#"{"decisions":[{"record":{"at_us":1,"prompt_tokens":4294967295}}]}"#;
    let error = open(record.as_bytes()).unwrap_err().to_string();
    assert!(error.contains("prompt tokens is 4294967295"), "{error}");
}

#[test]
fn short_records_with_many_blocks_are_limited() {
    let session = r#"{"B":1,"requests":[{"t":0,"in":9000000,"out":1,"hr":[[0,9000000]]}]}"#;
    let event = |block: u32| {
        format!(
            r#"{{"event":{{"event_type":"request_end","request":{{"input_tokens":9,"output_tokens":1,"request_received_ms":{block},"replay":{{"input_sequence_hashes":[{block}]}}}}}}}}"#
        )
    };
    let events: String = (0..2_000).map(event).collect();
    let limited = ReadOptions {
        blocks_max: Some(1_000),
        ..options()
    };
    for text in [session, &events] {
        let error = heap::within(256 << 20, || read("trace", text.as_bytes(), &limited)).unwrap_err();
        assert!(error.to_string().contains("more than 1000 distinct blocks"), "{error}");
    }
}
