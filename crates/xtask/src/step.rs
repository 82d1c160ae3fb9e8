//! Runs the steps of a task, and reports which passed, failed or were skipped.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use crate::failures::Failures;

/// The summary repeats this many lines of the messages with which a step's tests failed.
const MESSAGE_LINES_MAX: usize = 40;

/// The results of the steps so far. Steps may run on several threads.
#[derive(Default)]
pub struct Steps(Mutex<Vec<Step>>);

/// One step, with the lines that the summary repeats.
#[derive(Default)]
pub struct Step {
    name: String,
    took: Duration,
    status: Status,
    notes: Vec<String>,
    /// What failed tests said. Often only the end of the output is kept.
    messages: Vec<String>,
    /// The last line announced a panic, so the next one has its message.
    has_panicked: bool,
    /// The tests whose failure alone made the last command fail.
    failed_tests: Vec<String>,
    pub priority: Priority,
}

/// How the commands of a step share the CPU with those of other steps.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Priority {
    #[default]
    Normal,
    /// They get only the time that others leave.
    Lowest,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Status {
    #[default]
    Passed,
    Skipped,
    Failed,
}

impl Steps {
    /// Runs a step. If it fails, so does the summary.
    pub fn run(&self, name: &str, work: impl FnOnce(&mut Step) -> anyhow::Result<()>) {
        let step = Step::perform(name, work);
        self.done().push(step);
    }

    /// Runs the failed tests of a step again. If they pass, so does the step, and the summary lists them with their first failure.
    pub fn repeat(&self, name: &str, work: impl FnOnce(&mut Step) -> anyhow::Result<()>) {
        let again = Step::perform(&format!("{name}, failed tests alone"), work);
        for step in self.done().iter_mut().filter(|step| step.name == name) {
            step.took += again.took;
            step.notes
                .extend(again.notes.iter().map(|note| format!("alone: {note}")));
            if again.status == Status::Passed {
                step.status = Status::Passed;
                step.notes
                    .extend(step.failed_tests.iter().map(|test| format!("FLAKY {test}")));
            }
        }
    }

    /// The tests whose failure alone made this step fail.
    pub fn failed_tests(&self, name: &str) -> Vec<String> {
        let done = self.done();
        let step = done.iter().find(|step| step.name == name);
        step.map(|step| step.failed_tests.clone()).unwrap_or_default()
    }

    /// The result of a step in one line.
    pub fn result(&self, name: &str) -> String {
        let done = self.done();
        let Some(step) = done.iter().find(|step| step.name == name) else {
            return "not run".to_owned();
        };
        let mut result = format!("{:?} in {} s", step.status, step.took.as_secs());
        for (mark, remark) in [("FLAKY", ", with flaky tests"), ("SKIPPED", ", with skips")] {
            if step.status == Status::Passed && step.notes.iter().any(|note| note.starts_with(mark)) {
                result += remark;
            }
        }
        result
    }

    /// Whether this step failed or was skipped.
    pub fn is_missing(&self, name: &str) -> bool {
        self.done()
            .iter()
            .any(|step| step.name == name && step.status != Status::Passed)
    }

    /// Prints all results. Fails if a step did.
    pub fn summary(&self) -> anyhow::Result<()> {
        say("==> steps");
        let done = self.done();
        for step in done.iter() {
            say(&format!(
                "{:>8.1} s  {}: {:?}",
                step.took.as_secs_f64(),
                step.name,
                step.status
            ));
            step.notes.iter().for_each(|note| say(&format!("{:14}{note}", "")));
        }
        let count = |status| done.iter().filter(|step| step.status == status).count();
        let [passed, failed, skipped] = [Status::Passed, Status::Failed, Status::Skipped].map(count);
        say(&format!("steps: {passed} passed, {failed} failed, {skipped} skipped"));
        let notes = done.iter().flat_map(|step| &step.notes);
        let flaky = notes.filter(|note| note.starts_with("FLAKY ")).count();
        say(&format!("tests that passed only when repeated: {flaky}"));
        ensure!(failed == 0, "see the failed steps above");
        Ok(())
    }

    fn done(&self) -> MutexGuard<'_, Vec<Step>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Step {
    fn perform(name: &str, work: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> Self {
        say(&format!("==> {name}"));
        let started = Instant::now();
        let mut step = Self {
            name: name.to_owned(),
            ..Self::default()
        };
        if let Err(error) = work(&mut step) {
            step.status = Status::Failed;
            step.notes.push(format!("{error:#}"));
            step.notes.append(&mut step.messages);
        }
        step.took = started.elapsed();
        say(&format!("<== {name}: {:?}", step.status));
        step
    }

    /// Runs a command that must succeed. Each line of its output begins with the step's name.
    pub fn run(&mut self, command: &mut Command) -> anyhow::Result<()> {
        let program = command.get_program().display().to_string();
        let mut lowered = (self.priority == Priority::Lowest).then(|| at_lowest_priority(command));
        let command = lowered.as_mut().unwrap_or(command);
        let (output, input) = std::io::pipe()?;
        command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input);
        let mut child = command.spawn().with_context(|| format!("starting {program}"))?;
        // The output ends only once `command` no longer holds the pipe.
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut failures = Failures::default();
        for line in BufReader::new(output).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            failures.read(&line);
            self.print(&line);
        }
        let status = child.wait()?;
        self.failed_tests = failures.into_tests(status);
        ensure!(status.success(), "{status}");
        Ok(())
    }

    /// Runs a command that installs something. Registries may fail for a moment, so it tries three times.
    pub fn install(&mut self, command: &mut Command) -> anyhow::Result<()> {
        for pause in [10, 60] {
            let Err(error) = self.run(command) else {
                return Ok(());
            };
            self.print(&format!("{error:#}; it runs again in {pause} s"));
            std::thread::sleep(Duration::from_secs(pause));
        }
        self.run(command)
    }

    /// Reports the whole step as skipped.
    pub fn skip(&mut self, reason: &str) -> anyhow::Result<()> {
        self.status = Status::Skipped;
        self.print(&format!("SKIPPED {reason}"));
        Ok(())
    }

    /// Prints a line. The summary repeats the counts of pytest and nextest, and tests that didn't simply pass.
    pub fn print(&mut self, line: &str) {
        say(&format!("{}| {line}", self.name));
        let text = line.trim_matches([' ', '=']);
        let is_pytest_count = line.starts_with('=') && text.starts_with(char::is_numeric);
        if is_pytest_count && !text.contains(" passed") {
            self.status = Status::Skipped;
        }
        let marks = ["SKIPPED", "FAIL", "ERROR tests", "TIMEOUT [", "Summary ["];
        let is_notable = is_pytest_count || marks.iter().any(|mark| text.starts_with(mark));
        if is_notable && !self.notes.iter().any(|note| note == text) {
            self.notes.push(text.to_owned());
        }
        self.keep_message(text);
    }

    /// Keeps a line if it belongs to an exception in pytest's report or to a panic.
    fn keep_message(&mut self, text: &str) {
        let is_panic = text.starts_with("thread '") && text.contains(" panicked at ");
        let is_message = std::mem::replace(&mut self.has_panicked, is_panic) || is_panic || text.starts_with("E   ");
        if is_message && self.messages.len() < MESSAGE_LINES_MAX && !self.messages.iter().any(|kept| kept == text) {
            self.messages.push(text.to_owned());
        }
    }
}

/// Prints a line to standard output.
pub fn say(text: &str) {
    // Plain `cargo test` captures only `print!`, and would show the failures that this crate's tests imitate.
    if cfg!(test) {
        return;
    }
    // A closed pipe must not end the task.
    let _ = writeln!(std::io::stdout().lock(), "{text}");
}

/// The same command, with only the CPU time that others leave.
fn at_lowest_priority(command: &Command) -> Command {
    // A process that wakes up replaces one of Linux's idle class at once, but may have to wait for a nice one.
    let idle = Command::new("chrt").args(["--idle", "0", "true"]).output();
    let (program, args) = if idle.is_ok_and(|tried| tried.status.success()) {
        ("chrt", ["--idle", "0"])
    } else {
        ("nice", ["-n", "19"])
    };
    let mut lowered = Command::new(program);
    lowered.args(args).arg(command.get_program()).args(command.get_args());
    lowered.current_dir(command.get_current_dir().unwrap_or(Path::new(".")));
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => lowered.env(name, value),
            None => lowered.env_remove(name),
        };
    }
    lowered
}

/// A `cargo` command in the root directory of the workspace.
pub fn cargo(root: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root).args(args);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_and_failures_never_count_as_passed() {
        let steps = Steps::default();
        for script in [
            "echo '== 1 failed in 1s =='; exit 1",
            "echo '== 7 skipped in 1s =='",
            "echo 'SKIPPED [1] no helm' >&2; echo other; echo '== 2 passed, 1 skipped in 1s =='",
        ] {
            steps.run("suite", |step| step.run(Command::new("sh").args(["-c", script])));
        }
        let statuses: Vec<_> = steps.done().iter().map(|step| step.status).collect();
        assert_eq!(statuses, [Status::Failed, Status::Skipped, Status::Passed]);
        assert_eq!(
            steps.done()[2].notes,
            ["SKIPPED [1] no helm", "2 passed, 1 skipped in 1s"]
        );
        assert!(steps.summary().is_err());
    }

    #[test]
    fn repeated_test_must_pass_and_is_then_listed() {
        let fails = "echo '= short test summary info ='; echo 'FAILED t.py::a'; echo '= 1 failed ='; exit 1";
        for (again, passes) in [
            ("echo '= 1 passed ='", true),
            ("echo '= 1 skipped ='", false),
            (fails, false),
        ] {
            let steps = Steps::default();
            steps.run("suite", |step| step.run(Command::new("sh").args(["-c", fails])));
            steps.repeat("suite", |step| step.run(Command::new("sh").args(["-c", again])));
            assert_eq!(steps.summary().is_ok(), passes, "{again}");
            assert_eq!(steps.done()[0].notes.contains(&"FLAKY t.py::a".to_owned()), passes);
        }
    }

    #[test]
    fn summary_says_why_tests_failed() {
        let message = [
            "E   AssertionError:",
            "E     address already in use",
            "thread 'a' (7) panicked at a.rs:1:1:",
            "no leader",
        ];
        let output = format!("other\n{0}\nbacktrace\n{0}\n", message.join("\n"));
        let steps = Steps::default();
        for status in ["1", "0"] {
            let script = ["-c", "printf %s \"$0\"; exit $1", &output, status];
            steps.run("suite", |step| step.run(Command::new("sh").args(script)));
        }
        assert_eq!(steps.done()[0].notes[1..], message);
        assert!(steps.done()[1].notes.is_empty());
    }
}
