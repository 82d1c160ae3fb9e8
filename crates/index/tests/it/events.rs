//! The list of events.

use cairn_index::codec::{decode_command, decode_snapshot, encode_command};
use cairn_index::{Command, EVENTS_MAX, Effect, FeatureLevel, IndexState, Reply};
use cairn_testkit::sources::apply;

use crate::support::{event, latest_state, operate, snapshot};

#[test]
fn flood_of_events_displaces_no_change_and_makes_routers_rebuild_nothing() {
    let mut state = latest_state();
    apply(&mut state, &operate(1, Effect::None));
    let version = state.registry().version;
    for at_ms in 0..EVENTS_MAX as u64 + 5 {
        let (before, command) = (state.digest(), Command::ListEvent(event(at_ms)));
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
        assert_eq!(apply(&mut state, &command), Reply::Done);
        assert_ne!(state.digest(), before);
    }

    let restored = decode_snapshot(&snapshot(&state)[..]).unwrap();
    let registry = restored.registry();
    assert!(
        registry
            .events
            .iter()
            .cloned()
            .eq((5..EVENTS_MAX as u64 + 5).map(event))
    );
    assert_eq!((registry.history.iter().count(), registry.version), (1, version));
}

#[test]
fn level_of_the_last_release_has_no_events() {
    let mut state = IndexState::default();
    let level = FeatureLevel::OPERATIONS;
    apply(&mut state, &Command::SetFeatureLevel { level });
    assert_eq!(apply(&mut state, &Command::ListEvent(event(1))), Reply::Unknown);
    assert!(state.registry().events.is_empty());
}
