//! Developer tasks. `cargo xtask fix` changes source files, and `soak` records its results; the other tasks change no tracked file.

mod check;
mod failures;
mod lanes;
mod package;
mod rust_tests;
mod soak;
mod step;
mod tools;
mod verify;

use std::ffi::OsString;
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
    /// Run the Rust tests that need nothing but Rust and a C compiler
    Test(rust_tests::TestArgs),
    /// Build `cairn` as the tests do, and run it
    Run {
        /// Arguments of `cairn`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Install tools and run the checks of CI: Rust tests, lints, field tests, real engines, browser and Kubernetes
    Verify(verify::VerifyArgs),
    /// Apply automatic lint fixes and format the code
    Fix,
    /// Run the long tests: seed searches, crash tests, figures, real engines and the index comparison
    Soak(soak::SoakArgs),
    /// Install the Helm chart on a Kubernetes cluster, and test upgrades and faults
    Kube {
        /// Tests to run: request, network, objects, scaling, upgrades, lost_index, engines (default: all)
        tests: Vec<String>,
    },
    /// Build a package to install: a wheel, a Debian package or a container image
    Package(package::PackageArgs),
}

fn main() -> anyhow::Result<()> {
    let root = root();
    match Cli::parse().task {
        Task::Test(args) => rust_tests::test(&root, &args),
        Task::Run { args } => rust_tests::run(&root, &args),
        Task::Verify(args) => verify::run(&root, &args),
        Task::Fix => verify::fix(&root),
        Task::Soak(args) => soak::run(&root, &args),
        Task::Kube { tests } => verify::kube(&root, &tests),
        Task::Package(args) => package::run(&root, &args),
    }
}

/// The root directory of the workspace.
fn root() -> PathBuf {
    // Cargo doesn't rebuild this program in a copied or moved checkout, so only `cargo run` knows the present path.
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest)
        .ancestors()
        .nth(2)
        .map(Path::to_path_buf)
        .unwrap_or_else(|| PathBuf::from("."))
}
