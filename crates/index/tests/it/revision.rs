//! Revisions in registrations.

use std::collections::BTreeMap;

use cairn_index::{Description, Packed, Revision, Role, Tier, WorkerSpec};
use cairn_testkit::sources;

fn worker(kind: &str, role: Role) -> WorkerSpec {
    let mut worker = sources::engine("http://a:8000", "pool", 16, &[Tier::Gpu]).worker;
    (worker.description, worker.role) = (Packed::parse(kind, None), role);
    worker
}

#[test]
fn revision_changes_nothing_else_and_differs_if_a_part_does() {
    let long = "m".repeat(5_000);
    let pieces = ["", "a", " ", "; leaving", "; sparse", ", name b", "\n", "\u{e9}", &long];
    let (mut random, mut seen) = (1u64, BTreeMap::new());
    let mut next = |below: usize| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        usize::try_from(random % below as u64).unwrap()
    };
    for _ in 0..500 {
        let mut value = || [pieces[next(pieces.len())], pieces[next(pieces.len())]].concat();
        let revision = Revision {
            engine: format!("vllm {}", value()),
            model: value(),
            weights: value(),
            kv: value(),
            name: value(),
        };
        let before = worker(
            ["vllm; recomputes=16", "sglang"][next(2)],
            [Role::Prefill, Role::Decode][next(2)],
        );
        let (mut after, text) = (before.clone(), revision.to_string());
        after.describe(|description| description.revision = Some(text.clone()));
        let sent = &after.description;
        let received = Packed::parse(sent.kind_text(), sent.bootstrap_text().map(str::to_owned));
        let expected = Description {
            revision: Some(text.clone()),
            ..Description::clone(&before.description)
        };
        assert_eq!(*received, expected);
        assert!(text.len() < 900 && !text.contains(char::is_control), "{text}");
        let is_named = !revision.weights.is_empty() || !revision.name.is_empty();
        let read = Revision::parse(&text);
        assert_eq!((read.to_string(), read.identifies_weights()), (text.clone(), is_named));
        assert_eq!(*seen.entry(text).or_insert(revision.clone()), revision);
    }
}

#[test]
fn salt_is_that_of_the_stored_blocks_unless_a_layout_counts() {
    let revision = Revision::parse("vllm 0.36.0, model /m, kv fp8, name v1");
    let stored = xxhash_rust::xxh3::xxh3_64(b"pool\0vllm 0.36.0, model /m, kv fp8, name v1");
    assert_eq!(revision.salt("pool", None), stored);
    assert_ne!(revision.salt("pool", Some(0)), stored);
}

#[test]
fn default_branch_names_no_weights() {
    for (text, is_named) in [
        ("sglang 1.0.1, model org/m, weights main", false),
        ("sglang 1.0.1, model org/m, weights b968826", true),
        ("vllm, model /hub/models--org--m/snapshots/b968826", true),
    ] {
        assert_eq!(Revision::parse(text).identifies_weights(), is_named, "{text}");
    }
}
