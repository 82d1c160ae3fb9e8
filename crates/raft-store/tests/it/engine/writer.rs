//! A child process that writes to a log until killed, and the acknowledged records.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{ChildStdout, Stdio};

use cairn_raft_store::{LogEngine, Record};
use cairn_testkit::{Process, fixture};

use super::{append, open, put, record, try_open};

/// Environment variable with the log directory of the child.
pub(crate) const CHILD: &str = "CAIRN_TEST_ENGINE_DIR";

/// Starts a child that writes to a directory, with additional environment variables.
pub(crate) fn spawn(dir: &Path, variables: &[(&str, String)]) -> (Process, Lines<BufReader<ChildStdout>>) {
    let mut command = cairn_testkit::child_process(module_path!());
    command.env(CHILD, dir).envs(variables.iter().cloned());
    let mut child = Process::spawn(command.stdout(Stdio::piped()));
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    (child, lines)
}

/// The body of the child: writes until killed, and prints what is durable.
#[test]
#[ignore = "other tests start it"]
fn child_process() {
    let dir = fixture(CHILD);
    #[cfg(target_os = "linux")]
    crate::syscall_shim::enable_from_environment(&dir);
    let say = |line: String| {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{line}").unwrap();
        out.flush().unwrap();
    };
    // Ends the line that the test harness has begun.
    say(String::new());
    let engine = match try_open(&dir) {
        Ok(engine) => engine,
        Err(error) => return say(format!("E {error}")),
    };
    let mut next = match engine.bounds().unwrap() {
        Some((_, last)) => last + 1,
        None => 1,
    };
    let mut epoch = engine
        .get("epoch")
        .unwrap()
        .map_or(0, |e| u64::from_le_bytes(e.as_ref().try_into().unwrap()));
    for turn in 0u64.. {
        let group: Vec<Record> = (next..next + 1 + turn % 4).map(|i| record(i, epoch)).collect();
        next += group.len() as u64;
        if let Err(error) = append(&engine, &group) {
            return say(format!("E {error}"));
        }
        say(format!("A {} {epoch}", next - 1));
        if turn % 5 == 4 && next > 10 {
            // A new leader removes uncommitted entries in the same way.
            epoch += 1;
            put(&engine, "epoch", &epoch.to_le_bytes()).unwrap();
            say(format!("T {}", next - 3));
            engine.truncate(next - 3).unwrap();
            next -= 3;
        }
        if turn % 9 == 8 && next > 40 {
            engine.purge(next - 30, "purged", &(next - 30).to_le_bytes()).unwrap();
        }
    }
}

/// The records that the child reported as durable.
#[derive(Default)]
pub(crate) struct Acknowledged {
    /// The epoch of each acknowledged record.
    epochs: BTreeMap<u64, u64>,
    /// The last reported record.
    last: u64,
}

impl Acknowledged {
    /// Kills a writing child after `until` acknowledgements.
    pub(crate) fn write_and_kill(&mut self, dir: &Path, variables: &[(&str, String)], until: u64) {
        let (child, mut lines) = spawn(dir, variables);
        let mut count = 0;
        while count < until {
            let line = lines.next().expect("the child writes until it is killed").unwrap();
            count += u64::from(self.record(&line));
        }
        drop(child);
        for line in lines.map_while(Result::ok) {
            self.record(&line);
        }
    }

    /// Processes one output line of the child. Returns whether the line acknowledges records.
    pub(crate) fn record(&mut self, line: &str) -> bool {
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["A", last, epoch] => {
                let (last, epoch) = (last.parse().unwrap(), epoch.parse().unwrap());
                for index in self.last + 1..=last {
                    self.epochs.insert(index, epoch);
                }
                self.last = last;
                true
            }
            ["T", from] => {
                let from: u64 = from.parse().unwrap();
                self.epochs.retain(|index, _| *index < from);
                self.last = from - 1;
                false
            }
            _ => false,
        }
    }

    /// Checks that the log has every acknowledged record. Later records count as acknowledged from now on.
    pub(crate) fn check(&mut self, dir: &Path) {
        let engine = open(dir);
        let Some((first, last)) = engine.bounds().unwrap() else {
            assert!(
                self.epochs.is_empty(),
                "acknowledged records are lost, the log is empty"
            );
            self.last = 0;
            return;
        };
        for (index, epoch) in self.epochs.range(first..) {
            let found = engine.read(*index, index + 1, usize::MAX).unwrap();
            assert_eq!(
                found.len(),
                1,
                "acknowledged record {index} is lost; the log has {first}..={last}"
            );
            let found_epoch = u64::from_le_bytes(found[0].value[8..16].try_into().unwrap());
            assert!(
                found_epoch >= *epoch,
                "record {index} has the content of an older epoch"
            );
            assert_eq!(found[0], record(*index, found_epoch));
        }
        let purged = engine
            .get("purged")
            .unwrap()
            .map_or(0, |p| u64::from_le_bytes(p.as_ref().try_into().unwrap()));
        assert!(first <= purged + 1, "records {}..{first} are missing", purged + 1);
        let lost = self.epochs.range(last + 1..).next();
        assert_eq!(lost, None, "the log ends at {last}");
        self.last = last;
    }
}
