//! Reads from the output of pytest or nextest which tests failed.

use std::process::ExitStatus;

/// The failed tests in a runner's closing summary.
#[derive(Default)]
pub struct Failures {
    summary: Option<Summary>,
    tests: Vec<String>,
    is_interrupted: bool,
}

#[derive(Clone, Copy)]
enum Summary {
    Pytest,
    Nextest,
}

impl Failures {
    /// Reads the next line of the output.
    pub fn read(&mut self, line: &str) {
        let text = line.trim_matches([' ', '=']);
        if text == "short test summary info" {
            (self.summary, self.tests) = (Some(Summary::Pytest), Vec::new());
        } else if text.starts_with("Summary [") {
            (self.summary, self.tests) = (Some(Summary::Nextest), Vec::new());
            // As in `7/9 tests run`.
            self.is_interrupted = text.contains('/');
        } else if let Some(test) = self.summary.and_then(|summary| summary.failed_test(text))
            && !self.tests.contains(&test)
        {
            self.tests.push(test);
        }
    }

    /// The failed tests; none unless the runner has run all tests, and failed only because of these.
    pub fn into_tests(self, status: ExitStatus) -> Vec<String> {
        match (self.summary, status.code()) {
            (Some(Summary::Pytest), Some(1)) | (Some(Summary::Nextest), Some(100)) if !self.is_interrupted => {
                self.tests
            }
            _ => Vec::new(),
        }
    }
}

impl Summary {
    fn failed_test(self, line: &str) -> Option<String> {
        match self {
            // `FAILED tests/a.py::test_b - message`
            Self::Pytest => {
                let rest = line.strip_prefix("FAILED ").or_else(|| line.strip_prefix("ERROR "))?;
                rest.split(" - ").next().map(str::to_owned)
            }
            // `FAIL [ 0.1s] (3/9) cairn::it a::b`, or another status, such as `TIMEOUT` or `SIGABRT`
            Self::Nextest => {
                let mut words = line.split_once("s] ")?.1.rsplit(' ');
                let (name, program) = (words.next()?, words.next()?);
                Some(format!("{program} {name}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    fn failed(output: &str, code: i32) -> Vec<String> {
        let mut failures = Failures::default();
        output.lines().for_each(|line| failures.read(line));
        failures.into_tests(ExitStatus::from_raw(code << 8))
    }

    #[test]
    fn nextest_failures_count_only_after_a_whole_run() {
        let output = "PASS [ 0.1s] (1/3) a::it x\n Summary [ 1.0s] 3 tests run: 1 passed, 2 failed\n \
                      FAIL [ 0.1s] (2/3) a::it m::y\n SIGABRT [ 0.1s] b z\nerror: test run failed";
        assert_eq!(failed(output, 100), ["a::it m::y", "b z"]);
        assert!(failed(output, 101).is_empty());
        assert!(failed(&output.replace("3 tests", "3/9 tests"), 100).is_empty());
    }

    #[test]
    fn pytest_failures_count_only_after_a_whole_run() {
        let output = "ERROR in a log\n== short test summary info ==\nFAILED t.py::a[x y] - assert 1 - 1\n\
                      ERROR t.py::a[x y]\nERROR t.py::b\nSKIPPED [1] t.py:1: no helm";
        assert_eq!(failed(output, 1), ["t.py::a[x y]", "t.py::b"]);
        assert!(failed(output, 2).is_empty());
    }
}
