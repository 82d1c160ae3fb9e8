//! Reads public traces and logs, in the folder that `CAIRN_DATA` names.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use cairn_replay::trace::{Trace, read};
use cairn_testkit::fixture;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use crate::trace_files::{open, options};

fn trace(path: PathBuf) -> Trace {
    let file = File::open(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    read("trace", file, &options()).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn public_traces_have_their_known_size_needs_data() {
    let folder = fixture("CAIRN_DATA");
    for (file, requests, minutes, repeated) in [
        ("azure2023_code.csv.gz", 8_819, 57, None),
        ("azure2023_conv.csv.gz", 19_366, 58, None),
        ("mooncake_conversation.jsonl.gz", 12_031, 58, Some(0.374)),
        ("dynamo_pi_request_trace.jsonl.gz", 17, 2, Some(0.717)),
        ("lmcache_agent_text_29sessions.tar.gz", 513, 0, Some(0.82)),
    ] {
        let summary = trace(folder.join(file)).summary();
        println!("{summary}");
        assert_eq!(summary.requests, requests, "{file}");
        assert!(
            minutes == 0 || (summary.duration_s / 60.0) as u64 == minutes,
            "{summary}"
        );
        assert_eq!(summary.repeated.is_some(), repeated.is_some(), "{file}");
        if let (Some(found), Some(expected)) = (summary.repeated, repeated) {
            assert!((found - expected).abs() < 0.06, "{summary}");
        }
    }
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn shuffled_mooncake_trace_is_the_same_trace_needs_data() {
    let folder = fixture("CAIRN_DATA");
    let mut text = String::new();
    let file = File::open(folder.join("mooncake_conversation_10min.jsonl.gz")).unwrap();
    flate2::read::GzDecoder::new(file).read_to_string(&mut text).unwrap();
    let clean = open(text.as_bytes()).unwrap();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.shuffle(&mut SmallRng::seed_from_u64(1));
    assert!(open(lines.join("\n").as_bytes()).unwrap() == clean);
}
