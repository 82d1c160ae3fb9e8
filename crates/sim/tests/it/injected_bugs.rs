//! Injects deliberate bugs and tests that the simulation detects each bug.

use cairn_sim::{Bug, Plan, run};

/// Number of seeds within which a bug must be detected. The search ends at the first hit, so a high limit costs nothing.
const SEEDS_MAX: u64 = 2_000;

/// Invariants that a bug may violate first: the bug's own, or that of a consequence.
fn expected(bug: Bug) -> &'static [&'static str] {
    match bug {
        Bug::NodeSkipsCommand => &["INV-01"],
        Bug::ViewSkipsEntry => &["INV-02"],
        Bug::SnapshotClaimsMore => &["INV-03"],
        Bug::AckBeforeCommit => &["INV-04"],
        Bug::NoFencing => &["INV-05", "INV-04"],
        Bug::RemovalForgotten => &["INV-06"],
        Bug::OverlapExceedsPrompt => &["INV-07"],
        Bug::RestartUnnoticed => &["INV-08"],
        Bug::StaleViewRefuses => &["INV-10"],
        Bug::AbortLeaks | Bug::DoubleRelease => &["INV-13"],
        Bug::SaltIgnored => &["INV-14", "INV-08"],
        Bug::AbortStaysQueued => &["INV-15"],
        Bug::FailureIsProof => &["INV-16"],
        Bug::ClosedPortIgnored => &["INV-17"],
        Bug::RepetitionUnnoticed => &["INV-18"],
        Bug::ClocksTrusted => &["INV-19"],
        Bug::AnyVersionTaken | Bug::LaggingNodeTrusted => &["INV-19", "INV-20"],
        Bug::BackupTrusted => &["INV-20", "INV-19"],
        Bug::RoutersKeysIgnored | Bug::StoppedRouterStartsAlone | Bug::SilentRouterForgotten => &["INV-20"],
    }
}

fn assert_detected(bug: Bug) {
    for seed in 1..=SEEDS_MAX {
        if let Some(violation) = run(Plan::from_seed(seed).with_bug(bug)).violation {
            assert!(
                expected(bug).contains(&violation.invariant),
                "{bug:?} at seed {seed}: {violation}"
            );
            return;
        }
    }
    panic!("{bug:?} was not detected in {SEEDS_MAX} seeds");
}

#[test]
fn node_that_skips_a_command_is_detected() {
    assert_detected(Bug::NodeSkipsCommand);
}

#[test]
fn view_that_skips_an_entry_is_detected() {
    assert_detected(Bug::ViewSkipsEntry);
}

#[test]
fn snapshot_with_too_high_applied_index_is_detected() {
    assert_detected(Bug::SnapshotClaimsMore);
}

#[test]
fn acknowledgement_before_commit_is_detected() {
    assert_detected(Bug::AckBeforeCommit);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn aborted_request_that_stays_in_the_queue_is_detected() {
    assert_detected(Bug::AbortStaysQueued);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn missing_fencing_is_detected() {
    assert_detected(Bug::NoFencing);
}

#[test]
fn removal_that_keeps_blocks_is_detected() {
    assert_detected(Bug::RemovalForgotten);
}

#[test]
fn overlap_of_the_whole_prompt_is_detected() {
    assert_detected(Bug::OverlapExceedsPrompt);
}

#[test]
fn unnoticed_engine_restart_is_detected() {
    assert_detected(Bug::RestartUnnoticed);
}

#[test]
fn routing_failure_with_eligible_workers_is_detected() {
    assert_detected(Bug::StaleViewRefuses);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn reservation_leak_on_abort_is_detected() {
    assert_detected(Bug::AbortLeaks);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn double_release_of_reservations_is_detected() {
    assert_detected(Bug::DoubleRelease);
}

#[test]
fn ignored_cache_salt_is_detected() {
    assert_detected(Bug::SaltIgnored);
}

#[test]
fn blame_without_a_test_is_detected() {
    assert_detected(Bug::FailureIsProof);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn wait_for_a_closed_engine_is_detected() {
    assert_detected(Bug::ClosedPortIgnored);
}

#[test]
fn unnoticed_repetition_of_poison_is_detected() {
    assert_detected(Bug::RepetitionUnnoticed);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn return_to_an_older_version_is_detected() {
    assert_detected(Bug::AnyVersionTaken);
}

#[test]
fn version_of_a_lagging_node_is_detected() {
    assert_detected(Bug::LaggingNodeTrusted);
}

#[test]
fn version_that_a_slow_clock_hides_is_detected() {
    assert_detected(Bug::ClocksTrusted);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn version_of_a_backup_is_detected() {
    assert_detected(Bug::BackupTrusted);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn revocation_lost_in_a_restore_is_detected() {
    assert_detected(Bug::RoutersKeysIgnored);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn lone_start_after_an_orderly_stop_is_detected() {
    assert_detected(Bug::StoppedRouterStartsAlone);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn forgotten_silent_router_is_detected() {
    assert_detected(Bug::SilentRouterForgotten);
}

#[test]
fn every_bug_has_a_test() {
    let here = include_str!("injected_bugs.rs");
    for bug in Bug::ALL {
        assert!(here.contains(&format!("assert_detected(Bug::{bug:?})")), "{bug:?}");
    }
}
