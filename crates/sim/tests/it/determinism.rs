//! Tests that the seed determines a run completely. All other results of the simulation depend on this.

use cairn_sim::{Plan, run};

#[test]
fn equal_seeds_give_equal_traces() {
    for seed in 1..=12 {
        let first = run(Plan::from_seed(seed).traced());
        let second = run(Plan::from_seed(seed).traced());
        assert_eq!(first.trace.lines, second.trace.lines, "seed {seed}");
        assert_eq!(first.trace.hash(), second.trace.hash(), "seed {seed}");
        assert_eq!(first.events, second.events, "seed {seed}");
        assert!(first.trace.entries > 500, "seed {seed}: the run has too few events");
    }
}

#[test]
fn thread_and_kept_lines_do_not_change_the_trace() {
    let here = run(Plan::from_seed(3));
    let there = std::thread::spawn(|| run(Plan::from_seed(3).traced()).trace.hash())
        .join()
        .unwrap();
    assert_eq!(here.trace.hash(), there);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn different_seeds_give_different_traces() {
    let mut hashes: Vec<u64> = (1..=20).map(|seed| run(Plan::from_seed(seed)).trace.hash()).collect();
    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(hashes.len(), 20);
}
