//! Drains of operators, which outlast their workers.

use cairn_index::codec::decode_snapshot;
use cairn_index::{Command, Effect, FeatureLevel, IndexState, Reply, SourceSpec};
use cairn_testkit::sources::apply;

use crate::support::{Registered, latest_state, operate, register, snapshot, spec};

const URL: &str = "http://10.0.0.1:8000";

/// One of the three ranks of the engine at [`URL`].
fn rank(rank: u32) -> SourceSpec {
    let mut spec = spec(1);
    spec.name = format!("{URL}#{rank}");
    (spec.worker.rank, spec.worker.ranks) = (rank, 3);
    spec
}

fn in_pod(mut spec: SourceSpec, pod: Option<u64>, is_leaving: bool) -> SourceSpec {
    spec.worker
        .describe(|description| (description.pod, description.is_leaving) = (pod, is_leaving));
    spec
}

/// Registers a worker with the commands that the leader writes.
fn arrive(state: &mut IndexState, spec: SourceSpec) -> Registered {
    if let Some(undrain) = state.registry().undrain_for(&spec) {
        apply(state, &undrain);
    }
    let registered = register(state, spec);
    if let Some(drain) = state.registry().drain_for(registered.worker) {
        apply(state, &drain);
    }
    registered
}

fn arrive_all(state: &mut IndexState, pod: Option<u64>) -> [Registered; 3] {
    [0, 1, 2].map(|at| arrive(state, in_pod(rank(at), pod, false)))
}

fn remove(state: &mut IndexState, workers: &[Registered]) {
    for worker in workers {
        assert_eq!(apply(state, &worker.remove()), Reply::Done);
    }
}

fn change(state: &mut IndexState, engines: &[&str], rank: Option<u32>, undo: bool) -> Reply {
    let engines = engines.iter().map(|url| (*url).to_owned()).collect();
    apply(state, &operate(7, Effect::Drain { engines, rank, undo }))
}

fn drain(state: &mut IndexState, rank: Option<u32>) {
    assert_eq!(change(state, &[URL], rank, false), Reply::Done);
}

fn undo(state: &mut IndexState, rank: Option<u32>) {
    assert_eq!(change(state, &[URL], rank, true), Reply::Done);
}

/// The ranks that drain.
fn draining(state: &IndexState) -> Vec<u32> {
    let workers = state.registry().workers.values().filter(|worker| worker.draining);
    workers.map(|worker| worker.spec.rank).collect()
}

fn absent(state: &IndexState) -> Vec<&str> {
    state.registry().absent_drains().map(|(url, _)| url.as_str()).collect()
}

const NONE: [u32; 0] = [];

#[test]
fn drain_outlasts_a_reboot_until_it_is_undone() {
    let mut state = latest_state();
    let workers = arrive_all(&mut state, None);
    drain(&mut state, None);
    assert!(absent(&state).is_empty());
    remove(&mut state, &workers);

    let mut state = decode_snapshot(&snapshot(&state)[..]).unwrap();
    assert_eq!(absent(&state), [URL]);
    let kept = &state.registry().drains[URL];
    assert_eq!((kept.at_ms, &*kept.author, &*kept.host), (7, "ann", "host-0"));
    arrive_all(&mut state, None);
    assert_eq!(draining(&state), [0, 1, 2]);

    undo(&mut state, None);
    assert_eq!(draining(&state), NONE);
    assert!(state.registry().drains.is_empty());
}

#[test]
fn drain_of_an_absent_engine_can_be_undone() {
    let mut state = latest_state();
    let workers = arrive_all(&mut state, None);
    drain(&mut state, None);
    remove(&mut state, &workers);
    undo(&mut state, None);
    assert!(absent(&state).is_empty());
    arrive_all(&mut state, None);
    assert_eq!(draining(&state), NONE);
}

#[test]
fn each_rank_keeps_its_own_state_through_a_reboot() {
    let mut state = latest_state();
    let mut workers = arrive_all(&mut state, None);
    let steps: [(Option<u32>, bool, &[u32]); 6] = [
        (Some(1), false, &[1]),
        (None, false, &[0, 1, 2]),
        (Some(0), true, &[1, 2]),
        (Some(2), true, &[1]),
        (Some(0), false, &[0, 1]),
        (None, true, &[]),
    ];
    for (rank, undo, expected) in steps {
        assert_eq!(change(&mut state, &[URL], rank, undo), Reply::Done);
        assert_eq!(draining(&state), expected);
        remove(&mut state, &workers);
        assert_eq!(absent(&state).is_empty(), expected.is_empty());
        workers = arrive_all(&mut state, None);
        assert_eq!(draining(&state), expected);
    }
}

#[test]
fn undo_of_each_rank_ends_the_drain_of_the_engine() {
    let mut state = latest_state();
    arrive_all(&mut state, None);
    drain(&mut state, None);
    (0..3).for_each(|rank| undo(&mut state, Some(rank)));
    assert!(state.registry().drains.is_empty());
}

#[test]
fn undo_of_one_rank_keeps_the_drain_of_an_absent_one() {
    let mut state = latest_state();
    let workers = arrive_all(&mut state, None);
    drain(&mut state, None);
    remove(&mut state, &workers[1..]);
    undo(&mut state, Some(0));
    arrive_all(&mut state, None);
    assert_eq!(draining(&state), [1, 2]);
}

#[test]
fn unknown_engine_or_rank_changes_nothing() {
    let mut state = latest_state();
    arrive_all(&mut state, None);
    let before = state.registry().clone();
    assert_eq!(change(&mut state, &[URL, "http://other"], None, false), Reply::Unknown);
    assert_eq!(change(&mut state, &[URL], Some(u32::MAX), false), Reply::Unknown);
    assert_eq!(*state.registry(), before);
}

#[test]
fn new_pod_at_the_address_does_not_inherit_a_drain() {
    for is_removed in [false, true] {
        let mut state = latest_state();
        let workers = arrive_all(&mut state, Some(1));
        drain(&mut state, None);
        if is_removed {
            remove(&mut state, &workers);
        }
        arrive_all(&mut state, Some(2));
        assert_eq!(draining(&state), NONE, "{is_removed}");
        assert!(state.registry().drains.is_empty());
    }
}

#[test]
fn restarted_container_keeps_the_drain_of_its_pod() {
    let mut state = latest_state();
    let workers = arrive_all(&mut state, Some(1));
    drain(&mut state, None);
    remove(&mut state, &workers);
    arrive_all(&mut state, Some(1));
    assert_eq!(draining(&state), [0, 1, 2]);
}

#[test]
fn drain_belongs_to_the_first_pod_that_an_agent_names() {
    let mut state = latest_state();
    arrive_all(&mut state, None);
    drain(&mut state, None);
    arrive_all(&mut state, Some(1));
    assert_eq!(draining(&state), [0, 1, 2]);
    arrive_all(&mut state, Some(2));
    assert_eq!(draining(&state), NONE);
}

#[test]
fn only_the_oldest_drains_of_ended_pods_are_dropped() {
    let mut state = latest_state();
    for number in 0..300 {
        let spec = in_pod(spec(number), (number > 0).then_some(number.into()), false);
        let effect = Effect::Drain {
            engines: vec![spec.worker.engine_url.clone()],
            rank: None,
            undo: false,
        };
        let worker = register(&mut state, spec);
        apply(&mut state, &operate(number.into(), effect));
        remove(&mut state, &[worker]);
    }
    let times = Vec::from_iter(state.registry().drains.values().map(|drain| drain.at_ms));
    assert_eq!(times.len(), 258);
    assert!(times.contains(&0) && !times.contains(&42) && times.contains(&43));
}

#[test]
fn drains_of_agent_and_operator_end_separately() {
    let register = |state: &mut IndexState, pod, is_leaving| {
        arrive(state, in_pod(rank(0), Some(pod), is_leaving));
        !draining(state).is_empty()
    };
    let mut state = latest_state();
    assert!(register(&mut state, 1, true));
    drain(&mut state, None);
    assert!(register(&mut state, 1, false), "the operator's drain stays");

    assert!(register(&mut state, 1, true));
    undo(&mut state, None);
    assert_eq!(draining(&state), [0], "the agent's drain stays");
    assert!(!register(&mut state, 1, false));

    drain(&mut state, None);
    assert!(register(&mut state, 1, true));
    assert!(!register(&mut state, 2, false), "both end with the Pod");
}

#[test]
fn drains_of_a_lower_level_last_once_it_has_risen() {
    let mut state = IndexState::new();
    let raise = |state: &mut IndexState, level| apply(state, &Command::SetFeatureLevel { level });
    raise(&mut state, FeatureLevel::STORES);
    let workers = arrive_all(&mut state, None);
    assert_eq!(change(&mut state, &[URL], None, false), Reply::Unknown);
    let worker = workers[1].worker;
    apply(&mut state, &Command::SetDraining { worker, draining: true });
    arrive(&mut state, in_pod(rank(2), None, true));
    assert_eq!(draining(&state), [1, 2]);

    raise(&mut state, FeatureLevel::OPERATIONS);
    remove(&mut state, &workers[..2]);
    arrive_all(&mut state, None);
    assert_eq!(draining(&state), [1], "the agent's drain isn't adopted");
    undo(&mut state, None);
    assert_eq!(draining(&state), NONE);
}
