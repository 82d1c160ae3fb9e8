//! Incomplete and changed bytes at the end of the log.

use std::path::Path;

use cairn_raft_store::{LogEngine, Record};
use cairn_testkit::env_or;

use super::{append, open, try_open};

/// Creates and closes a small database. Returns the length of the used part of the file.
fn small(dir: &Path) -> u64 {
    let engine = open(dir);
    for i in 1..=12 {
        append(
            &engine,
            &[Record {
                index: i,
                value: vec![i as u8; 300].into(),
            }],
        )
        .unwrap();
    }
    drop(engine);
    let bytes = std::fs::read(dir.join("db")).unwrap();
    bytes.iter().rposition(|b| *b != 0).unwrap() as u64 + 1
}

/// Opens a damaged copy, which must have an intact prefix of the records, or fail with a message about damage.
fn open_damaged(dir: &Path, what: &str) -> Option<u64> {
    match try_open(dir) {
        Ok(engine) => {
            let last = engine.bounds().unwrap().map_or(0, |(first, last)| {
                assert_eq!(first, 1, "{what}");
                last
            });
            for found in engine.read(1, last + 1, usize::MAX).unwrap() {
                assert_eq!(found.value, vec![found.index as u8; 300], "{what}");
            }
            Some(last)
        }
        Err(error) => {
            let message = error.to_string();
            assert!(
                message.contains("damaged") && message.contains("new id"),
                "{what}: {message}"
            );
            None
        }
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn damaged_log_end_gives_intact_prefix_or_clear_error() {
    let step: u64 = env_or("CAIRN_TORN_STEP", 211);
    let whole = tempfile::tempdir().unwrap();
    let end = small(whole.path());
    let bytes = std::fs::read(whole.path().join("db")).unwrap();
    let mut opened = 0;
    for offset in (end.saturating_sub(4096)..end).step_by(usize::try_from(step).unwrap()) {
        for torn in [true, false] {
            let copy = tempfile::tempdir().unwrap();
            for name in ["conf", "db"] {
                std::fs::copy(whole.path().join(name), copy.path().join(name)).unwrap();
            }
            let mut damaged = bytes.clone();
            let at = usize::try_from(offset).unwrap();
            if torn {
                damaged[at..].fill(0);
            } else {
                damaged[at] ^= 0x40;
            }
            std::fs::write(copy.path().join("db"), damaged).unwrap();
            let what = format!("{} at {offset} of {end}", if torn { "torn" } else { "flipped" });
            opened += u64::from(open_damaged(copy.path(), &what).is_some());
        }
    }
    assert!(opened > 0, "an incomplete last write must not prevent a start");
}
