//! The steps of `verify` and `fix`.

use std::path::Path;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::check::Action::{ClocklessRustTests, IgnoredRustTests, Install, Pytest, Run, RustTests};
use crate::check::{Check, Runner};
use crate::lanes::side_by_side;
use crate::rust_tests::BUILD;
use crate::step::Steps;
use crate::tools::command;

/// Arguments of `cargo xtask verify`.
#[derive(Args, Default)]
pub struct VerifyArgs {
    /// Run only these steps, and those that they need
    #[arg(value_parser = PossibleValuesParser::new(checks().map(|check| check.0)))]
    steps: Vec<String>,
    /// Skip the steps that need Python packages
    #[arg(long)]
    no_python: bool,
    /// Further arguments for pytest or nextest, after `--`. With these, no failed test is repeated
    #[arg(last = true)]
    runner_args: Vec<String>,
}

/// At most this many lists run at once. More would starve tests on two cores.
const LISTS_AT_ONCE: usize = 3;

/// Stages run one after the other. The lists in a stage run side by side. No test on real time shares a stage with the compiler.
#[rustfmt::skip]
const STAGES: &[&[&[Check]]] = &[
    &[
        &[
            ("build-tests", &[], Run("cargo test --profile quick --workspace --no-run")),
            ("build", &[], Run(BUILD)),
        ],
        &[
            ("format", &[], Run("cargo fmt --all --check")),
            // Only the soak builds the comparison, but its lock file must follow the dependencies of our crates.
            ("comparison-lock", &[], Run("cargo update --workspace --locked --manifest-path tests/comparison/Cargo.toml")),
            ("install-nextest", &[], Install("tests/setup.sh rust")),
            ("install", &[], Install("tests/setup.sh")),
            ("install-vllm", &["install"], Install("tests/real/setup.sh")),
            ("install-lmcache", &["install", "install-vllm"], Install("tests/lmcache/setup.sh")),
            ("install-sglang", &["install", "install-vllm"], Install("tests/paced/setup.sh")),
        ],
    ],
    &[
        &[
            ("tests", &["install-nextest", "build-tests"], RustTests),
            ("ignored-tests", &["install-nextest", "build-tests"], IgnoredRustTests),
        ],
        &[("clockless-tests", &["install-nextest", "build-tests"], ClocklessRustTests)],
    ],
    &[
        &[("clippy", &[], Run("cargo clippy --profile quick --workspace --all-targets --features cairn-fuzz/targets -- -D warnings"))],
        &[
            ("scripts", &["install"], Pytest("tests/lint")),
            ("deploy", &["install"], Pytest("tests/deploy tests/kube --part deploy")),
        ],
    ],
    // It keeps both cores busy by itself.
    &[&[("last-release", &["install", "build"], Pytest("tests/last_release"))]],
    // The long steps begin first, so that none runs alone at the end.
    &[
        &[("field", &["install", "build"], Pytest("tests/field -n 8 --dist worksteal"))],
        &[("kube", &["install", "build"], Pytest("tests/kube --part kube"))],
        &[("paced", &["install", "install-vllm", "install-sglang", "build"], Pytest("tests/paced"))],
        &[("real", &["install", "install-vllm", "build"], Pytest("tests/real tests/stores"))],
        &[("lmcache", &["install", "install-vllm", "install-lmcache", "build"], Pytest("tests/lmcache -n 2 --dist loadfile"))],
        &[("reference", &["install", "build"], Pytest("tests/reference"))],
        &[("console", &["install", "build"], Pytest("tests/console"))],
        &[("gateway", &["install", "build"], Pytest("tests/gateway -n 2 --dist loadfile"))],
        &[("clients", &["install", "build"], Pytest("tests/clients tests/dialects"))],
        &[("manual", &["install"], Pytest("tests/manual"))],
    ],
    &[ON_REQUEST],
];

/// These steps belong to the soak, and run here only if they are named.
#[rustfmt::skip]
const ON_REQUEST: &[Check] = &[
    ("install-mooncake", &["install", "install-vllm"], Install("tests/real/setup_mooncake.sh")),
    ("install-newest-vllm", &["install"], Install("tests/real/setup_newest.sh")),
    ("install-dialects", &["install", "install-vllm", "install-sglang"], Install("tests/dialects/setup.sh")),
    ("install-routers", &["install"], Install("tests/paced/setup_routers.sh")),
    ("install-agents", &["install"], Install("tests/paced/setup_agents.sh")),
    ("build-debug", &[], Run("cargo test --workspace --no-run")),
    ("build-comparison", &[], Run("cargo build --release --locked --manifest-path tests/comparison/Cargo.toml")),
    ("comparison", &[], Run("cargo check --profile quick --locked --manifest-path tests/comparison/Cargo.toml")),
    // The crates have no doc tests. The soak's part `cargo-test` would run new ones.
    ("doc-tests", &["build"], Run("cargo test --profile quick --workspace --doc --quiet")),
    DOCS,
    FIGURES,
];

/// Checks the links and markup of doc comments. That type-checks all crates twice more, for pages that aren't published.
pub const DOCS: Check = (
    "docs",
    &[],
    Run("cargo doc --profile quick --workspace --no-deps --quiet"),
);

/// Compares the manual's figures with replays.
pub const FIGURES: Check = (
    "figures",
    &["install", "build"],
    Pytest("tests/manual tests/field --soak -m figures"),
);

/// `cargo xtask verify`: runs the chosen steps. A failure stops only the steps that need the failed one.
pub fn run(root: &Path, args: &VerifyArgs) -> anyhow::Result<()> {
    let runner = Runner::new(root, &args.runner_args);
    let run_list = |list: &[Check]| {
        for check in list.iter().filter(|check| args.selects(check.0)) {
            if args.no_python && check.0 == "install" {
                runner.steps.run(check.0, |step| step.skip("--no-python"));
            } else {
                runner.run(check);
            }
        }
    };
    for stage in STAGES {
        side_by_side(LISTS_AT_ONCE, stage, |list| run_list(list));
        for check in stage.iter().copied().flatten() {
            runner.repeat_failed(check);
        }
    }
    runner.steps.summary()
}

/// `cargo xtask kube`: tests the Helm chart. `tests` selects among the tests on the cluster.
pub fn kube(root: &Path, tests: &[String]) -> anyhow::Result<()> {
    let args = VerifyArgs {
        steps: vec!["kube".into()],
        runner_args: vec!["--part=deploy".into(), "-k".into(), tests.join(" or ")],
        no_python: false,
    };
    run(root, &args)
}

/// `cargo xtask fix`: applies automatic lint fixes and formats the code.
pub fn fix(root: &Path) -> anyhow::Result<()> {
    let steps = Steps::default();
    let clippy = "cargo clippy --profile quick --workspace --all-targets --fix --allow-dirty --allow-staged";
    steps.run("clippy", |step| step.run(&mut command(root, clippy)));
    steps.run("format", |step| step.run(&mut command(root, "cargo fmt --all")));
    steps.summary()
}

impl VerifyArgs {
    fn selects(&self, name: &str) -> bool {
        let is_default = |name: &str| self.steps.is_empty() && ON_REQUEST.iter().all(|check| check.0 != name);
        let is_named = |name: &str| is_default(name) || self.steps.iter().any(|step| step == name);
        let is_given = name == "build" && std::env::var_os("CAIRN_BIN").is_some();
        is_named(name) || (!is_given && checks().any(|(other, needs, _)| is_named(other) && needs.contains(&name)))
    }
}

/// All steps, each after those that it needs.
pub fn checks() -> impl Iterator<Item = &'static Check> {
    STAGES.iter().copied().flatten().copied().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_step_runs_with_those_that_it_needs() {
        let args = VerifyArgs {
            steps: vec!["deploy".into()],
            ..VerifyArgs::default()
        };
        let selected: Vec<_> = checks()
            .map(|check| check.0)
            .filter(|name| args.selects(name))
            .collect();
        assert_eq!(selected, ["install", "deploy"]);
    }

    #[test]
    fn steps_of_the_soak_run_only_if_named() {
        let named = VerifyArgs {
            steps: vec!["figures".into()],
            ..VerifyArgs::default()
        };
        assert!(named.selects("figures") && !VerifyArgs::default().selects("figures"));
    }

    #[test]
    fn only_tests_without_a_clock_run_next_to_the_compiler() {
        for stage in STAGES.iter().filter(|stage| stage.len() > 1) {
            let steps = || stage.iter().copied().flatten();
            if steps().any(|step| matches!(step.2, Run(_))) {
                for (name, ..) in steps().filter(|step| matches!(step.2, Pytest(_) | RustTests | IgnoredRustTests)) {
                    assert!(["scripts", "deploy"].contains(name), "{name}");
                }
            }
        }
    }

    #[test]
    fn every_python_test_file_belongs_to_a_step() {
        let files = command(&crate::root(), "find tests -name test_*.py")
            .output()
            .unwrap()
            .stdout;
        assert!(!files.is_empty());
        for file in String::from_utf8(files).unwrap().lines() {
            let covers = |line: &str| line.split(' ').any(|path| Path::new(file).starts_with(path));
            assert!(
                checks()
                    .any(|check| VerifyArgs::default().selects(check.0)
                        && matches!(check.2, Pytest(line) if covers(line))),
                "{file}"
            );
        }
    }
}
