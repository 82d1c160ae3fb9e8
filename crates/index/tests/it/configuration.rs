//! The versions of the cluster's configuration, and the history.

use cairn_index::codec::decode_snapshot;
use cairn_index::{
    CHANGE_TEXT_BYTES_MAX, CONFIGURATION_BYTES_MAX, Change, Command, Effect, FeatureLevel, IndexState, Reply, Stamp,
};
use cairn_testkit::sources::apply;

use crate::support::{commit, configure, latest_state, operate, register, snapshot, spec, stage};

/// The number, settings and keys of the present version.
fn present(state: &IndexState) -> (u64, &[u8], &[u8]) {
    let (version, keys) = state.registry().configurations.present().unwrap();
    (version.stamp.number, version.settings.bytes(), keys.bytes())
}

fn stamps(state: &IndexState) -> Vec<Stamp> {
    state
        .registry()
        .configurations
        .versions()
        .map(|version| version.stamp)
        .collect()
}

#[track_caller]
fn check(state: &mut IndexState, steps: &[(Command, bool)]) {
    for (at, (command, is_done)) in steps.iter().enumerate() {
        let before = state.digest();
        assert_eq!(apply(state, command) == Reply::Done, *is_done, "step {at}");
        assert_eq!(state.digest() != before, *is_done, "step {at}");
    }
}

#[test]
fn staged_parts_become_a_version_also_after_a_snapshot() {
    let mut state = latest_state();
    check(&mut state, &[(stage(0, b"sett"), true), (stage(4, b"ingsk"), true)]);
    assert!(state.registry().configurations.present().is_none());
    let mut state = decode_snapshot(&snapshot(&state)[..]).unwrap();
    check(
        &mut state,
        &[(stage(9, b"eys"), true), (commit(5, 0, b"settings", b"keys"), true)],
    );
    assert_eq!(present(&state), (1, &b"settings"[..], &b"keys"[..]));
    let listed = Vec::from_iter(
        state
            .registry()
            .history
            .iter()
            .map(|change| (change.at_ms, change.version)),
    );
    assert_eq!(listed, [(5, 1)]);
}

#[test]
fn interrupted_or_mixed_uploads_make_no_version() {
    let mut state = latest_state();
    let steps = [
        (commit(1, 0, b"", b""), false),
        (stage(2, b"aa"), false),
        (stage(0, b""), false),
        (stage(0, b"aa"), true),
        (stage(3, b"aa"), false),
        (commit(1, 0, b"aa", b"aa"), false),
        // Another apply starts, and the first one continues.
        (stage(0, b"bb"), true),
        (stage(2, b"aa"), true),
        (stage(2, b"bb"), false),
        (commit(1, 0, b"aa", b"aa"), false),
        (commit(1, 0, b"bb", b"bb"), false),
        (commit(1, 0, b"bbaaa", b""), false),
    ];
    check(&mut state, &steps);
    assert_eq!((stamps(&state).len(), state.registry().history.iter().count()), (0, 0));
    configure(&mut state, 1, b"bb", b"bb");
    assert_eq!(present(&state), (1, &b"bb"[..], &b"bb"[..]));
}

#[test]
fn version_replaces_only_the_one_that_it_names() {
    let mut state = latest_state();
    configure(&mut state, 1, b"a", b"a");
    let steps = [
        (commit(2, 1, b"a", b"a"), false),
        (stage(0, b"bb"), true),
        (commit(2, 0, b"b", b"b"), false),
        (commit(2, 2, b"b", b"b"), false),
        (commit(2, 1, b"b", b"b"), true),
    ];
    check(&mut state, &steps);
    assert_eq!(present(&state).0, 2);
}

#[test]
fn lower_feature_level_takes_no_change() {
    let (mut state, level) = (IndexState::new(), FeatureLevel::STORES);
    apply(&mut state, &Command::SetFeatureLevel { level });
    check(
        &mut state,
        &[(stage(0, b"a"), false), (operate(1, Effect::None), false)],
    );
}

#[test]
fn inv_19_each_version_supersedes_whatever_the_clock() {
    let mut state = latest_state();
    for at_ms in [100, 100, 3, 0, 500] {
        configure(&mut state, at_ms, b"a", b"");
    }
    let stamps = stamps(&state);
    assert_eq!(
        Vec::from_iter(stamps.iter().map(|stamp| stamp.at_ms)),
        [100, 101, 102, 103, 500]
    );
    for one in &stamps {
        for other in &stamps {
            assert_eq!(one.supersedes(*other), one.number > other.number);
        }
    }
}

#[test]
fn keys_of_earlier_versions_are_gone_and_none_are_shown() {
    let mut state = latest_state();
    configure(&mut state, 1, b"first settings", b"first keys");
    configure(&mut state, 2, b"second settings", b"second keys");
    let stored = String::from_utf8_lossy(&snapshot(&state)).into_owned();
    assert!(stored.contains("first settings") && stored.contains("second keys") && !stored.contains("first keys"));
    assert_eq!(
        format!("{:?}", stage(0, b"keys")),
        "Stage { offset: 0, part: Sealed(4 bytes) }"
    );
}

#[test]
fn only_the_latest_fifty_versions_are_kept() {
    let mut state = latest_state();
    (1..=53).for_each(|at_ms| configure(&mut state, at_ms, b"a", b"b"));
    assert_eq!(
        Vec::from_iter(stamps(&state).iter().map(|stamp| stamp.number)),
        Vec::from_iter(4..=53)
    );
    assert_eq!(
        decode_snapshot(&snapshot(&state)[..]).unwrap().registry(),
        state.registry()
    );
}

#[test]
fn largest_version_fits_and_displaces_older_ones() {
    let (mut state, largest) = (latest_state(), vec![7; CONFIGURATION_BYTES_MAX]);
    configure(&mut state, 1, &largest[..2 << 20], b"");
    configure(&mut state, 2, b"small", b"");
    let steps = [
        (stage(0, &largest), true),
        (stage(largest.len(), b"a"), false),
        (commit(3, 2, &largest, b""), true),
    ];
    check(&mut state, &steps);
    assert_eq!(Vec::from_iter(stamps(&state).iter().map(|stamp| stamp.number)), [2, 3]);
    assert!(decode_snapshot(&snapshot(&state)[..]).unwrap().registry() == state.registry());
}

#[test]
fn history_has_the_latest_thousand_accepted_changes() {
    let mut state = latest_state();
    register(&mut state, spec(1));
    for at_ms in 0..1_001 {
        apply(&mut state, &operate(at_ms, Effect::None));
    }
    let policy = |pool: &str| Effect::Policy {
        pool: pool.into(),
        policy: "random".into(),
    };
    check(
        &mut state,
        &[
            (operate(0, policy("unknown")), false),
            (operate(1_001, policy("llama")), true),
        ],
    );

    let state = decode_snapshot(&snapshot(&state)[..]).unwrap();
    assert_eq!(state.registry().pools["llama"].policy, "random");
    let times = state.registry().history.iter().map(|change| change.at_ms);
    assert_eq!(Vec::from_iter(times), Vec::from_iter(2..1_002));
}

#[test]
fn text_of_a_change_is_one_bounded_line() {
    assert_eq!(Change::plain("a\nb\u{1b}[2J"), "a b [2J");
    let cut = Change::plain(&"€".repeat(CHANGE_TEXT_BYTES_MAX));
    assert_eq!(cut, "€".repeat(CHANGE_TEXT_BYTES_MAX / 3));
}
