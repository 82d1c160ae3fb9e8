//! The steps of `verify` and `fix`.

use std::path::Path;

use clap::Args;
use clap::builder::PossibleValuesParser;

use self::Action::{Cargo, Install, Links, Nextest, Pytest};
use crate::links;
use crate::step::{Step, Steps};
use crate::tools::{command, nextest, pytest, target};

/// Arguments of `cargo xtask verify`.
#[derive(Args, Default)]
pub struct VerifyArgs {
    /// Run only these steps, and those that they need
    #[arg(value_parser = PossibleValuesParser::new(checks().map(|check| check.0)))]
    steps: Vec<String>,
    /// Skip the steps that need Python packages
    #[arg(long)]
    no_python: bool,
    /// Further arguments for pytest or nextest, after `--`
    #[arg(last = true)]
    runner_args: Vec<String>,
}

enum Action {
    /// Uses only the CPU time that tests leave, unless it builds the program that they wait for.
    Cargo(&'static str),
    Install(&'static str),
    Pytest(&'static str),
    Nextest,
    Links,
}

/// A step's name, all earlier steps that it needs, and its work.
type Check = (&'static str, &'static [&'static str], Action);

/// Stages run one after the other. The lists in a stage run side by side.
#[rustfmt::skip]
const STAGES: &[&[&[Check]]] = &[
    &[
        &[
            ("format", &[], Cargo("fmt --all --check")),
            ("links", &[], Links),
            // With `--examples`, dependencies get the features that tests use, and are compiled once.
            ("build", &[], Cargo("build --profile quick --workspace --bin cairn --examples")),
        ],
        &[
            ("install-nextest", &[], Install("tests/setup.sh rust")),
            ("install", &[], Install("tests/setup.sh")),
            ("scripts", &["install"], Pytest("tests/lint")),
            ("manual", &["install"], Pytest("tests/manual/test_site.py")),
            ("deploy", &["install"], Pytest("tests/deploy tests/kube/test_chart.py")),
            ("install-vllm", &["install"], Install("tests/real/setup.sh")),
            ("install-lmcache", &["install", "install-vllm"], Install("tests/lmcache/setup.sh")),
            ("install-sglang", &["install", "install-vllm"], Install("tests/paced/setup.sh")),
        ],
    ],
    &[
        &[
            ("build-tests", &["build"], Cargo("test --profile quick --workspace --no-run")),
            ("clippy", &[], Cargo("clippy --profile quick --workspace --all-targets --features cairn-fuzz/targets -- -D warnings")),
            ("docs", &[], Cargo("doc --profile quick --workspace --no-deps --quiet")),
            ("doc-tests", &["build"], Cargo("test --profile quick --workspace --doc --quiet")),
            ("comparison", &[], Cargo("check --profile quick --locked --manifest-path tests/comparison/Cargo.toml")),
            ("figures", &["install", "build"], Pytest("tests/manual/test_figures.py")),
        ],
        &[
            ("console", &["install", "build"], Pytest("tests/console")),
            ("kube", &["install", "build"], Pytest("tests/kube/test_cluster.py tests/kube/test_procedures.py tests/kube/test_rollout.py")),
            ("gateway", &["install", "build"], Pytest("tests/gateway -n 2 --dist loadfile")),
            ("clients", &["install", "build"], Pytest("tests/clients")),
            ("lmcache", &["install", "install-vllm", "install-lmcache", "build"], Pytest("tests/lmcache -n 2 --dist loadfile")),
        ],
        &[
            ("field", &["install", "build"], Pytest("tests/field -n 8 --dist worksteal")),
            ("real", &["install", "install-vllm", "build"], Pytest("tests/real")),
        ],
        &[("paced", &["install", "install-vllm", "install-sglang", "build"], Pytest("tests/paced"))],
    ],
    &[&[("tests", &["install-nextest", "build", "build-tests"], Nextest)]],
];

/// `cargo xtask verify`: runs the chosen steps. A failure stops only the steps that need the failed one.
pub fn run(root: &Path, args: &VerifyArgs) -> anyhow::Result<()> {
    let steps = Steps::default();
    let run_list = |list: &[Check]| {
        for (name, needs, action) in list.iter().filter(|check| args.selects(check.0)) {
            steps.run(name, |step| match needs.iter().find(|need| steps.is_missing(need)) {
                Some(need) => step.skip(&format!("needs the step `{need}`")),
                None if args.no_python && *name == "install" => step.skip("--no-python"),
                None => perform(root, action, args, step),
            });
        }
    };
    for stage in STAGES {
        std::thread::scope(|scope| {
            for list in *stage {
                scope.spawn(|| run_list(list));
            }
        });
    }
    steps.summary()
}

/// `cargo xtask kube`: tests the Helm chart. `tests` selects among the tests on the cluster.
pub fn kube(root: &Path, tests: &[String]) -> anyhow::Result<()> {
    let args = VerifyArgs {
        steps: vec!["kube".into()],
        runner_args: vec!["tests/kube/test_chart.py".into(), "-k".into(), tests.join(" or ")],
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
        let is_named = |name: &str| self.steps.is_empty() || self.steps.iter().any(|step| step == name);
        let is_given = name == "build" && std::env::var_os("CAIRN_BIN").is_some();
        is_named(name) || (!is_given && checks().any(|(other, needs, _)| is_named(other) && needs.contains(&name)))
    }
}

fn checks() -> impl Iterator<Item = &'static Check> {
    STAGES.iter().copied().flatten().copied().flatten()
}

fn perform(root: &Path, action: &Action, args: &VerifyArgs, step: &mut Step) -> anyhow::Result<()> {
    match action {
        Cargo(line) => {
            let niceness = if line.starts_with("build ") { 0 } else { 19 };
            let mut cargo = command(root, &format!("nice -n {niceness} cargo {line}"));
            step.run(
                cargo
                    .env("RUSTDOCFLAGS", "-D warnings")
                    .env("CARGO_TARGET_DIR", target(root)),
            )
        }
        Install(script) => step.install(&mut command(root, &format!("bash {script}"))),
        Pytest(line) => step.run(pytest(root, line).args(&args.runner_args)),
        Nextest => {
            let mut tests = nextest(root, step, "all()");
            step.run(tests.args(&args.runner_args))
        }
        Links => links::check(root),
    }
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
    fn every_python_test_file_belongs_to_a_step() {
        let files = command(&crate::root(), "find tests -name test_*.py")
            .output()
            .unwrap()
            .stdout;
        assert!(!files.is_empty());
        for file in String::from_utf8(files).unwrap().lines() {
            let covers = |line: &str| line.split(' ').any(|path| Path::new(file).starts_with(path));
            assert!(
                checks().any(|check| matches!(check.2, Pytest(line) if covers(line))),
                "{file}"
            );
        }
    }
}
