//! Revisions in registrations.

use std::collections::BTreeMap;

use cairn_index::{Revision, Role, Tier, WorkerSpec};
use cairn_testkit::sources;

fn worker(kind: &str, role: Role) -> WorkerSpec {
    let mut worker = sources::engine("http://a:8000", "pool", 16, &[Tier::Gpu]).worker;
    (worker.engine_kind, worker.role) = (kind.to_owned(), role);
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
        after.set_revision(&revision);
        assert_eq!((before.revision(), after.revision()), (None, Some(text.as_str())));
        assert_eq!(after.without_revision(), before);
        assert_eq!((after.reuse_rule(), after.is_leaving()), (before.reuse_rule(), false));
        assert!(text.len() < 900 && !text.contains(char::is_control), "{text}");
        let is_named = !revision.weights.is_empty() || !revision.name.is_empty();
        assert_eq!(Revision::identifies_weights(&text), is_named, "{text}");
        assert_eq!(*seen.entry(text).or_insert(revision.clone()), revision);
    }
}

#[test]
fn first_release_still_knows_a_decode_worker_of_sglang() {
    let mut decode = worker("sglang", Role::Decode);
    decode.set_revision(&Revision {
        engine: "sglang 1.0.1".into(),
        ..Revision::default()
    });
    assert_eq!(
        (&*decode.engine_kind, decode.revision()),
        ("sglang", Some("sglang 1.0.1"))
    );
}
