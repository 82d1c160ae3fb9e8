//! Power cuts at any moment, and full disks.

use std::panic::AssertUnwindSafe;
use std::path::Path;

use cairn_testkit::env_or;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::simulated_disk::{Disk, Loss};
use super::writer::{Acknowledged, spawn};
use crate::syscall_shim::{FREE_SPACE, JOURNAL};

/// Kills a writing child after `until` acknowledgements. Returns the disk with the child's writes.
fn write_and_kill(dir: &Path, acknowledged: &mut Acknowledged, mut disk: Disk, until: u64) -> Disk {
    let journal_dir = tempfile::tempdir().unwrap();
    let journal = journal_dir.path().join("journal");
    acknowledged.write_and_kill(dir, &[(JOURNAL, journal.display().to_string())], until);
    disk.replay(&std::fs::read(&journal).unwrap_or_default());
    disk
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn power_cut_loses_no_acknowledged_record() {
    let rounds: u64 = env_or("CAIRN_POWER_ROUNDS", 10);
    let seed: u64 = env_or("CAIRN_POWER_SEED", 7);
    let mut dir = tempfile::tempdir().unwrap();
    let mut acknowledged = Acknowledged::default();
    let mut unsynced = 0;
    for round in 0..rounds {
        let mut rng = SmallRng::seed_from_u64(seed << 32 | round);
        // The first rounds end while the database is being created.
        let until = rng.random_range(0..3 + 2 * (round % 20));
        let disk = write_and_kill(dir.path(), &mut acknowledged, Disk::of(dir.path()), until);
        unsynced += disk.unsynced();
        let loss = [Loss::Everything, Loss::Writes, Loss::Sectors][usize::try_from(round % 3).unwrap()];
        let left = tempfile::tempdir().unwrap();
        disk.cut_power(&mut rng, loss, left.path());
        eprintln!("round {round}: power cut after {until} acknowledgements, lost unsynced writes: {loss:?}");
        acknowledged.check(left.path());
        dir = left;
    }
    assert!(
        unsynced > 0,
        "no unsynced write was recorded: the linker didn't bind the shim"
    );
}

#[test]
fn test_detects_a_disk_that_ignores_syncs() {
    let (dir, left) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut acknowledged = Acknowledged::default();
    let mut disk = Disk::of(dir.path());
    disk.ignores_syncs = true;
    let disk = write_and_kill(dir.path(), &mut acknowledged, disk, 5);
    disk.cut_power(&mut SmallRng::seed_from_u64(1), Loss::Everything, left.path());
    let checked = std::panic::catch_unwind(AssertUnwindSafe(|| acknowledged.check(left.path())));
    assert!(checked.is_err(), "the check misses lost acknowledged records");
}

#[test]
fn full_disk_is_reported_and_loses_no_acknowledged_record() {
    let mut acknowledged = Acknowledged::default();
    let dir = tempfile::tempdir().unwrap();
    for free in [3_000_000u32, 0, 700_000] {
        let (mut child, lines) = spawn(dir.path(), &[(FREE_SPACE, free.to_string())]);
        let mut errors = Vec::new();
        for line in lines.map_while(Result::ok) {
            acknowledged.record(&line);
            errors.extend(line.strip_prefix("E ").map(str::to_owned));
        }
        assert!(child.wait().unwrap().success(), "{errors:?}");
        let message = errors.concat();
        let place = dir.path().display().to_string();
        assert!(
            message.contains("full") && message.contains(&place),
            "{free} bytes free: {message:?}"
        );
        acknowledged.check(dir.path());
    }
    super::open(dir.path());
}
