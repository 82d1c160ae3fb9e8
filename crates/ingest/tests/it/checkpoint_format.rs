//! The checkpoint format: agents must be able to read the files of earlier versions.

use std::path::PathBuf;

use cairn_ingest::{AuditOutcome, EngineEvent, ReplayEnd, Source, Stored};
use cairn_testkit::rig::{self, Options, Rig, batch, offload, store, stored, tokens};

/// A source with blocks that straddle canonical ones, copies in two tiers, a salted chain and unverified blocks.
fn source() -> Rig {
    let mut rig = Rig::with_defaults();
    let salted = Stored {
        cache_salt: Some("tenant-a".into()),
        ..stored(&[11, 12], None, &tokens(500, 48), 24)
    };
    let events = vec![
        store(&[1, 2, 3, 4], None, &tokens(0, 96), 24),
        EngineEvent::Stored(salted),
        offload(&[2, 1]),
    ];
    rig.live(0, batch(0, events));
    // Message 1 is lost.
    let last = || batch(2, vec![store(&[4, 5], Some(3), &tokens(72, 48), 24)]);
    rig.live(0, last());
    rig.replayed(0, last());
    rig.end_replay(ReplayEnd::Complete);
    rig
}

#[test]
fn checkpoint_of_version_2_is_read_and_written_unchanged() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/checkpoint_v2.bin");
    let mut rig = source();
    let written = rig.members[0].source.checkpoint();
    let golden = std::fs::read(path).unwrap();
    assert_eq!(written, golden);
    let (hits, ops) = (rig.hit(&tokens(0, 120)), rig.ops);
    assert_eq!(hits, (112, 0));
    rig.members[0].source = Source::restore(rig::config(&Options::default()), rig.now, &golden).unwrap();
    rig.register(0);
    rig.settle();
    assert_eq!(
        (rig.hit(&tokens(0, 120)), rig.ops - ops),
        (hits, 1),
        "only the sync state is sent"
    );
    assert_eq!(rig.audit(0), AuditOutcome::Equal);
    assert_eq!(rig.members[0].source.stats().unverified, 4);
}
