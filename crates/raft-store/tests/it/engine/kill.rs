//! SIGKILL at any moment.

use cairn_testkit::env_or;

use super::writer::Acknowledged;

#[test]
fn sigkill_loses_no_acknowledged_record() {
    let rounds: u64 = env_or("CAIRN_CRASH_ROUNDS", 4);
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = Acknowledged::default();
    for round in 0..rounds {
        // Killed during the write that follows another number of acknowledgements each round.
        acknowledged.write_and_kill(dir.path(), &[], 3 + round % 17);
        acknowledged.check(dir.path());
    }
}
