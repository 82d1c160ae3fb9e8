//! Developer tasks. `cargo xtask fix` changes source files; the other tasks don't.

mod links;
mod package;
mod soak;
mod step;
mod tools;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Parser, Subcommand};

/// Developer tasks.
#[derive(Parser)]
#[command(name = "cargo xtask", about = "Cairn's developer tasks")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Install test dependencies and run all checks: format, links, lints, tests, docs, real clients and real engines
    Verify(verify::VerifyArgs),
    /// Apply automatic lint fixes and format the code
    Fix,
    /// Run the long tests: simulation, crash tests, fault tests under load
    Soak,
    /// Install the Helm chart on a Kubernetes cluster, and test upgrades and faults
    Kube {
        /// Tests to run: request, network, objects, scaling, upgrades, lost_index, engines (default: all)
        tests: Vec<String>,
    },
    /// Check the links in all Markdown files
    Links,
    /// Build a package to install: a wheel, a Debian package or a container image
    Package(package::PackageArgs),
}

fn main() -> anyhow::Result<()> {
    let root = root();
    match Cli::parse().task {
        Task::Verify(args) => verify::run(&root, &args),
        Task::Fix => verify::fix(&root),
        Task::Soak => soak::run(&root),
        Task::Kube { tests } => verify::kube(&root, &tests),
        Task::Links => links::check(&root),
        Task::Package(args) => package::run(&root, &args),
    }
}

/// The root directory of the workspace.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .map(Path::to_path_buf)
        .unwrap_or_else(|| PathBuf::from("."))
}
