//! Listings show whether a store announces its changes.

use cairn_ingest::{ChunkId, ChunkPart, ChunkSource, EventProof};

/// The state after `steps`: `(` and `)` begin and end a comparison, `=1` lists chunk 1, and `+1` and `-1` are events
/// for that chunk.
fn state(steps: &str) -> &'static str {
    let mut source = ChunkSource::new("pool");
    source.set_event_proof(EventProof::Received);
    source.end_listing();
    let part = ChunkPart {
        layout: 0,
        position: 0,
        count: 1,
    };
    for step in steps.split(' ') {
        let chunk = || ChunkId {
            hash: step[1..].parse().unwrap(),
            salt: None,
        };
        match &step[..1] {
            "(" => source.begin_comparison(),
            ")" => source.end_listing(),
            "=" => source.listed(&chunk(), part),
            "+" => source.stored(&chunk(), part),
            _ => source.removed(&chunk(), part),
        }
    }
    source.sync_state().as_str()
}

#[test]
fn only_changes_without_an_event_degrade_a_store() {
    for (steps, expected) in [
        ("+1 (", "exact"),
        ("( =1 +1 )", "exact"),
        ("( +1 )", "exact"),
        ("+1 ( -1 =1 )", "exact"),
        ("( =1 )", "silent"),
        ("( =1 ) ( =1 )", "silent"),
        ("( =1 ) +2 ( =1 =2 )", "exact"),
        ("+1 ( )", "silent"),
        ("+1 ( ) +2 ( =2 )", "silent"),
        ("+1 ( ) +2 -2 ( )", "exact"),
    ] {
        assert_eq!(state(steps), expected, "{steps}");
    }
}
