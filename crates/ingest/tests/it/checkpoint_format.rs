//! The checkpoint format: agents must be able to read the files of earlier versions.

use std::path::PathBuf;

use cairn_index::{DegradedReason, SyncState};
use cairn_ingest::{AuditOutcome, EngineEvent, ReplayEnd, Source, SpecKind, Stored};
use cairn_testkit::rig::{self, Options, Rig, batch, offload, store, stored, tokens};

/// A source with blocks that straddle canonical blocks, copies in two tiers, a salted chain and unverified blocks.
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
fn checkpoint_of_version_2_is_read() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/checkpoint_v2.bin");
    let mut rig = source();
    let golden = std::fs::read(path).unwrap();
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

/// Two prompts of a model with windows of two blocks. `window_block` is the block size of that group.
fn with_windows(window_block: u32) -> Rig {
    let mut rig = Rig::with_defaults();
    for (seq, first) in [(0, 0), (1, 100)] {
        let prompt = tokens(first as u32, 128);
        let event = |list: &[u64], size, group, spec_kind, sliding_window| {
            EngineEvent::Stored(Stored {
                group: Some(group),
                spec_kind,
                sliding_window,
                ..stored(
                    &Vec::from_iter(list.iter().map(|hash| first + hash)),
                    None,
                    &prompt,
                    size,
                )
            })
        };
        let kept: &[u64] = if window_block == 32 { &[3, 4] } else { &[4] };
        let window = event(kept, window_block, 0, SpecKind::Window, Some(65));
        let full = event(&[1, 2, 3, 4], 32, 1, SpecKind::Full, None);
        rig.live(0, batch(seq, vec![window, full]));
    }
    rig
}

/// Restarts the agent of `rig` with a golden file, and registers the source as an agent does.
fn restart_from(rig: &mut Rig, name: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if name == "checkpoint_v4.bin" && std::env::var_os("CAIRN_BLESS").is_some() {
        std::fs::write(&path, rig.members[0].source.checkpoint()).unwrap();
    }
    rig.restart_agent(&std::fs::read(path).unwrap());
    rig.replayed(0, batch(1, Vec::new()));
    rig.end_replay(ReplayEnd::Complete);
    let member = &mut rig.members[0];
    member.source.reuse().describe(&mut member.spec);
    rig.register(0);
    rig.settle();
}

#[test]
fn checkpoints_with_windows_are_read() {
    for (name, window_block) in [("checkpoint_v3.bin", 32), ("checkpoint_v4.bin", 64)] {
        let mut rig = with_windows(window_block);
        restart_from(&mut rig, name);
        let hits = [tokens(0, 128), tokens(100, 128), tokens(0, 96)].map(|prompt| rig.hit(&prompt).0);
        assert_eq!(hits, [128, 128, 0], "{name}");
        assert_eq!(
            (rig.sync_state(0), rig.audit(0)),
            (SyncState::Exact, AuditOutcome::Equal),
            "{name}"
        );
    }
}

#[test]
fn checkpoint_without_the_windows_of_its_model_is_a_gap() {
    let mut rig = with_windows(64);
    restart_from(&mut rig, "checkpoint_v3_hybrid.bin");
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    assert_eq!((rig.hit(&tokens(0, 128)).0, rig.audit(0)), (128, AuditOutcome::Equal));
}
