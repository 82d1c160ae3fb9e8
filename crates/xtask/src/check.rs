//! One step of `verify` or part of the soak: what it needs, and how it runs.

pub mod figures;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::Context;

use crate::rust_tests;
use crate::step::{Priority, Step, Steps};
use crate::tools::{command, pytest, skip_unmet_needs, target};

/// More failed tests than this in one step are no accident, so none of them is repeated.
const REPEATED_MAX: usize = 5;

/// The filter for the ignored Rust tests that only the soak runs: long searches and measurements.
const SOAK_ONLY: &str = "(test(/^trial_accuracy::|::advice_meets_its_targets_|::waits_for_slack_cost_|needs_idle_cpu/) \
    | test(/::kv_beats_tuned_policies_|::router_beats_the_best_threshold_|::is_never_much_worse_than_lru_/))";
/// The filter for the long tests that have their own parts of the soak.
const OWN_PART: &str = "test(/^trial_accuracy::|::advice_meets_its_targets_|needs_idle_cpu/)";
/// The filter for Rust tests that only compute, so that a busy machine can't change their results.
const CLOCKLESS: &str = "(package(/^cairn-(blocks|fleet|index|ingest|replay|routing|sim|survey|tokens)$/) \
    | test(/needs_valgrind|^(decide|retention)::/))";

/// A step's name, all earlier steps that it needs, and its work.
pub type Check = (&'static str, &'static [&'static str], Action);

/// The work of a step.
pub enum Action {
    /// A command line.
    Run(&'static str),
    /// A script that installs tools.
    Install(&'static str),
    /// Arguments of pytest.
    Pytest(&'static str),
    /// The tests of `cargo xtask test`.
    RustTests,
    /// The ignored Rust tests on real time, as far as this machine has what they need.
    IgnoredRustTests,
    /// The ignored Rust tests without a clock. They get only the CPU time that other steps leave, and are never repeated.
    ClocklessRustTests,
    /// The ignored Rust tests without a clock that are too long for the step above.
    SoakRustTests,
    /// The Rust tests that measure real times.
    IdleRustTests,
    /// Rust tests that a variable makes longer: package, module, variable, and its usual and full value. nextest fails if it finds no
    /// such test.
    Longer(&'static str, &'static str, &'static str, [&'static str; 2]),
    /// Rust tests that search random seeds for faults: package, module, the name that the tests give to `cairn_testkit::seeds`, the most
    /// seeds, and the CPU seconds that each test may search.
    Search(&'static str, &'static str, &'static str, u64, u64),
    /// A command line that tests the program: at the usual size, and at the full size.
    Script(&'static str, &'static str),
    /// A command line, and its last argument: a trace in `CAIRN_DATA`.
    OnTrace(&'static str, &'static str),
}

/// Stands for the first seed in the command line of a script that searches.
const SEED: &str = "{seed}";

impl Action {
    /// Whether the action tries seeds from a first one on.
    pub fn is_search(&self) -> bool {
        match self {
            Self::Script(line, _) => line.contains(SEED),
            other => matches!(other, Self::Search(..)),
        }
    }
}

/// Runs checks, and collects their results.
pub struct Runner<'a> {
    pub root: &'a Path,
    /// Further arguments for pytest or nextest.
    pub args: &'a [String],
    pub steps: Steps,
    /// Searches have no time budget, and measurements have their full size.
    pub is_full: bool,
    /// The seed with which each search begins.
    pub first_seeds: BTreeMap<&'static str, u64>,
}

impl<'a> Runner<'a> {
    pub fn new(root: &'a Path, args: &'a [String]) -> Self {
        Self {
            root,
            args,
            steps: Steps::default(),
            is_full: false,
            first_seeds: BTreeMap::new(),
        }
    }

    /// Runs a check, or skips it if a step that it needs didn't pass.
    pub fn run(&self, check: &Check) {
        let priority = match check.2 {
            Action::ClocklessRustTests => Priority::Lowest,
            _ => Priority::Normal,
        };
        self.run_at(priority, check);
    }

    /// Like [`Self::run`], at this priority.
    pub fn run_at(&self, priority: Priority, (name, needs, action): &Check) {
        let missing = needs.iter().find(|need| self.steps.is_missing(need));
        self.steps.run(name, |step| match missing {
            Some(need) => step.skip(&format!("needs the step `{need}`")),
            None => {
                step.priority = priority;
                self.perform(name, action, step)
            }
        });
    }

    /// Runs the failed tests of a check once more, one at a time. No other check may run meanwhile.
    pub fn repeat_failed(&self, (name, _, action): &Check) {
        let failed = self.steps.failed_tests(name);
        // An argument such as `-x` may have kept tests from running.
        if !self.args.is_empty() || !(1..=REPEATED_MAX).contains(&failed.len()) {
            return;
        }
        match action {
            Action::Pytest(line) => self.steps.repeat(name, |step| {
                let alone = ["-n", "0", "--last-failed", "--last-failed-no-failures", "none"];
                step.run(self.pytest(name, line).args(alone))
            }),
            Action::RustTests | Action::IgnoredRustTests | Action::IdleRustTests => self.steps.repeat(name, |step| {
                let mut tests = self.nextest(None, "all", &nextest_filter(&failed));
                step.run(tests.args(["--test-threads", "1"]))
            }),
            Action::ClocklessRustTests
            | Action::SoakRustTests
            | Action::Run(_)
            | Action::Install(_)
            | Action::Longer(..)
            | Action::Search(..)
            | Action::Script(..)
            | Action::OnTrace(..) => {}
        }
    }

    fn perform(&self, name: &str, action: &Action, step: &mut Step) -> anyhow::Result<()> {
        let root = self.root;
        let first_seed = || self.first_seeds.get(name).unwrap_or(&0).to_string();
        match action {
            Action::Run(line) => {
                let mut run = command(root, line);
                run.env("RUSTDOCFLAGS", "-D warnings");
                step.run(run.env("CARGO_TARGET_DIR", target(root)))
            }
            Action::Install(script) => step.install(&mut command(root, &format!("bash {script}"))),
            Action::Pytest(line) => step.run(self.pytest(name, line).arg("--cache-clear").args(self.args)),
            Action::RustTests => step.run(self.nextest(None, "default", "all()").args(self.args)),
            Action::IgnoredRustTests => self.run_ignored(step, &format!("all() - {CLOCKLESS} - {SOAK_ONLY}")),
            Action::ClocklessRustTests => self.run_ignored(step, &format!("{CLOCKLESS} - {SOAK_ONLY}")),
            Action::SoakRustTests => {
                let filter = skip_unmet_needs(root, step, &format!("{SOAK_ONLY} - {OWN_PART}"));
                step.run(self.nextest(None, "only", &filter).args(["--profile", "soak"]))
            }
            Action::IdleRustTests => self.run_ignored(step, "test(needs_idle_cpu)"),
            Action::Longer(package, module, variable, [usual, full]) => {
                let mut tests = self.long_tests(step, package, module);
                step.run(tests.env(variable, if self.is_full { full } else { usual }))
            }
            Action::Search(package, module, search, seeds, seconds) => {
                let mut tests = self.long_tests(step, package, module);
                tests.env(format!("CAIRN_{search}_FIRST"), first_seed());
                tests.env(format!("CAIRN_{search}_SEEDS"), seeds.to_string());
                if !self.is_full {
                    tests.env("CAIRN_SEARCH_SECONDS", seconds.to_string());
                }
                self.run_search(name, search, step, &mut tests)
            }
            Action::Script(usual, full) => {
                let line = if self.is_full { full } else { usual };
                step.run(&mut command(root, &line.replace(SEED, &first_seed())))
            }
            Action::OnTrace(line, trace) => match std::env::var_os("CAIRN_DATA") {
                Some(data) => step.run(command(root, line).arg(Path::new(&data).join(trace))),
                None => step.skip("set CAIRN_DATA"),
            },
        }
    }

    /// The tests judge their invariants, and count the misses of their other bounds.
    fn run_search(&self, name: &str, search: &str, step: &mut Step, tests: &mut Command) -> anyhow::Result<()> {
        let tally = target(self.root).join(format!("tally-{name}.txt"));
        std::fs::write(&tally, "").with_context(|| format!("writing {}", tally.display()))?;

        let invariants = step.run(tests.env(format!("CAIRN_{search}_TALLY"), &tally));

        let counts = std::fs::read_to_string(&tally).with_context(|| format!("reading {}", tally.display()))?;
        let figures = figures::record(self.root, name, &counts);
        invariants.and(figures)
    }

    fn run_ignored(&self, step: &mut Step, filter: &str) -> anyhow::Result<()> {
        let filter = skip_unmet_needs(self.root, step, filter);
        step.run(self.nextest(None, "only", &filter).args(self.args))
    }

    fn long_tests(&self, step: &mut Step, package: &str, module: &str) -> Command {
        let filter = format!("binary_id({package}::it) & test(/(^|::){module}::/)");
        let mut tests = self.nextest(Some(package), "all", &skip_unmet_needs(self.root, step, &filter));
        tests
            .args(["--profile", "soak", "--success-output", "immediate"])
            .args(self.args);
        tests
    }

    /// pytest remembers failed tests in its cache, so each step has a cache of its own.
    fn pytest(&self, name: &str, line: &str) -> Command {
        let cache = target(self.root).join("pytest-steps").join(name);
        let mut tests = pytest(self.root, line);
        tests.arg(format!("--override-ini=cache_dir={}", cache.display()));
        tests.args(self.is_full.then_some("--full"));
        tests
    }

    fn nextest(&self, package: Option<&str>, ignored: &str, filter: &str) -> Command {
        let mut tests = rust_tests::nextest(self.root, package);
        tests.args(["--color", "never", "--final-status-level", "fail"]);
        tests.args(["--run-ignored", ignored, "-E", filter]);
        tests
    }
}

/// The filter for exactly these tests. Each is the id of a test program, a space and a name.
fn nextest_filter(tests: &[String]) -> String {
    let filters = tests.iter().filter_map(|test| test.split_once(' '));
    let filters = filters.map(|(program, name)| format!("(binary_id(={program}) & test(={name}))"));
    filters.collect::<Vec<_>>().join(" | ")
}
