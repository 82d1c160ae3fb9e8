//! Golden files of the stored formats. `CAIRN_BLESS=1` writes the files; a released file never changes.

use cairn_blocks::{BlockKey, ClusterSeed, Depth};
use cairn_index::codec::{check_supported, decode_command, decode_snapshot, encode_command};
use cairn_index::{
    Batch, Command, Effect, FeatureLevel, HolderId, Incarnation, IndexState, LogIndex, Reach, Reply, Seq, SourceId,
    Tier,
};
use cairn_testkit::{assert_contains, golden};

use crate::support::{self, ops, spec, store_spec};

/// A state with one source that holds a chain of blocks, and with the stores and operators' changes that the level allows.
fn state(level: FeatureLevel) -> IndexState {
    let mut state = IndexState::new();
    let store = ops::store(
        HolderId(0),
        BlockKey(7),
        Depth(0),
        0,
        (100..140).map(BlockKey).collect(),
    );
    let batch = Batch {
        source: SourceId(0),
        incarnation: Incarnation(2),
        seq: Seq(1),
        ops: vec![store],
    };
    let commands = [
        Command::InitCluster {
            cluster: "golden".to_owned(),
            seed: ClusterSeed(5),
        },
        Command::RegisterSource {
            spec: spec(1),
            resume: None,
        },
        Command::Batches(vec![batch]),
        Command::SetFeatureLevel { level },
    ];
    for (at, command) in (1..).zip(&commands) {
        assert_ne!(state.apply(LogIndex(at), command), Reply::Unknown);
    }
    if level >= FeatureLevel::STORES {
        let spec = store_spec(2, 256, Tier::Cpu, Reach::Host("host-1".into()));
        support::register(&mut state, spec);
    }
    if level >= FeatureLevel::OPERATIONS {
        support::add_operations(&mut state);
    }
    if level >= FeatureLevel::KEYS {
        cairn_testkit::sources::apply(&mut state, &Command::ListEvent(support::event(1_800_000_000_001)));
    }
    state
}

#[test]
fn snapshots_of_all_versions_are_read_and_written_unchanged() {
    for (version, level) in [
        (1, FeatureLevel::FIRST),
        (2, FeatureLevel(1)),
        (3, FeatureLevel::STORES),
        (4, FeatureLevel::OPERATIONS),
        (5, FeatureLevel::KEYS),
    ] {
        let (state, written) = (state(level), support::snapshot(&state(level)));
        golden(format!("tests/golden/snapshot_v{version}.bin"), &written);
        assert_eq!(written[8], version);
        let read = decode_snapshot(&written[..]).unwrap();
        assert_eq!(read.digest(), state.digest());
        assert_eq!(read.registry(), state.registry());
        assert_eq!(read.registry().feature_level, level);
    }
}

#[test]
fn formats_of_newer_versions_are_named() {
    let known = encode_command(&Command::SetFeatureLevel {
        level: FeatureLevel::LATEST,
    });
    check_supported(&known).unwrap();
    let next = encode_command(&Command::SetFeatureLevel {
        level: FeatureLevel(FeatureLevel::LATEST.0 + 1),
    });
    let message = check_supported(&next).unwrap_err().to_string();
    assert_contains!(message, "feature level", "supports");
    for newer in [[known[0] + 1, known[1]], [known[0], 200]] {
        check_supported(&newer).unwrap_err();
    }
    let mut snapshot = support::snapshot(&state(FeatureLevel::FIRST));
    snapshot[8] = 9;
    let message = decode_snapshot(&snapshot[..]).unwrap_err().to_string();
    assert!(message.contains("version 9"), "{message}");
}

#[test]
fn registration_of_a_store_is_written_unchanged() {
    let spec = store_spec(2, 256, Tier::Cpu, Reach::Host("host-1".into()));
    let command = Command::RegisterSource { spec, resume: None };
    let written = encode_command(&command);
    golden("tests/golden/register_store.bin", &written);
    assert_eq!(decode_command(&written).unwrap(), command);
}

#[test]
fn commands_of_operators_are_written_unchanged() {
    let policy = Effect::Policy {
        pool: "llama".into(),
        policy: "random".into(),
    };
    let drain = Effect::Drain {
        engines: vec!["http://a:8000".into(), "http://b:8000".into()],
        rank: Some(300),
        undo: true,
    };
    let commands = [
        ("record", support::operate(1_800_000_000_000, Effect::None)),
        ("policy", support::operate(1, policy)),
        ("drain", support::operate(2, drain)),
        ("stage", support::stage(196_608, b"settings and keys")),
        ("configure", support::commit(3, 4, b"settings", b"keys")),
        ("event", Command::ListEvent(support::event(5))),
    ];
    for (name, command) in commands {
        let written = encode_command(&command);
        golden(format!("tests/golden/operate_{name}.bin"), &written);
        check_supported(&written).unwrap();
        assert_eq!(decode_command(&written).unwrap(), command);
        assert!(
            (0..written.len()).all(|end| decode_command(&written[..end]).is_err()),
            "{name}"
        );
    }
}
