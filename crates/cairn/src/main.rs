//! The `cairn` binary: one subcommand per role, `up` for a local cluster, and the operator tools.

mod allocator;
mod calibrate;
mod doctor;
mod index;
mod inspect;
mod manual;
mod open_files;
mod record;
mod replay;
mod role;
mod signals;
mod survey;
mod up;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Version, commit and build profile.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("CAIRN_BUILD"), ")");

/// KV-cache-aware router for LLM inference.
#[derive(Parser)]
#[command(name = "cairn", version = VERSION, about, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Read the KV events of running engines, and say how much of their prefill Cairn would save. It sends no inference request.
    Survey(Box<survey::SurveyArgs>),
    /// Run a whole cluster on this machine: index nodes, agents, routers and, by default, simulated engines.
    Up(up::UpArgs),
    /// Run an index node, or save and restore the index.
    Index(index::IndexArgs),
    /// Run the agent that reports this host's engines to the index.
    Agent(role::RoleArgs),
    /// Run a router.
    Router(role::RouterArgs),
    /// Run a store for KV blocks in this host's CPU memory, which engines use through LMCache.
    Tier(role::RoleArgs),
    /// Run a simulated engine with vLLM's API.
    Engine(role::RoleArgs),
    /// Show the index nodes, and the state and cached blocks of each worker.
    Status(inspect::status::StatusArgs),
    /// Show the workers with their load and caches, and refresh the display, like the router's console in a browser.
    Top(inspect::top::TopArgs),
    /// Check a running fleet, and say what to change. Exit code 0: healthy; 1: something costs requests or cache hits; 2: a part
    /// can't be checked.
    Doctor(Box<doctor::DoctorArgs>),
    /// Show which worker a router chooses for a request, or chose for a past one, and the cost of each candidate.
    Explain(inspect::explain::ExplainArgs),
    /// Show the prompt tokens and prefill time that caches saved, by pool and tenant.
    Report(inspect::report::ReportArgs),
    /// Take an engine out of service; with --wait, hand its conversations over first.
    Drain(inspect::drain::DrainArgs),
    /// List, add, remove, replace or readdress index nodes.
    Members(inspect::members::MembersArgs),
    /// Set the routing policy of a pool.
    Policy(inspect::policy::PolicyArgs),
    /// Record the requests of running routers as a trace for `cairn replay`: times, lengths and block ids, but no content.
    Record(record::RecordArgs),
    /// Compare routing policies on a request trace: simulated engines, and the routers' own decision code.
    Replay(Box<replay::ReplayArgs>),
    /// Measure a running engine, and fit the engine model of `cairn replay` to it.
    Calibrate(calibrate::CalibrateArgs),
    /// Benchmark Cairn itself.
    #[command(subcommand)]
    Bench(cairn_bench::BenchCommand),
    /// Print the completion script of a shell, for its startup file or its directory of completions.
    Completions(manual::CompletionsArgs),
    /// Write man pages; for packages.
    #[command(hide = true)]
    ManPages(manual::ManPagesArgs),
}

fn main() -> ExitCode {
    let outcome = run(Cli::parse().command);
    // A role has logged its warnings.
    if !tracing::dispatcher::has_been_set() {
        for warning in cairn_telemetry::ConfigWarning::all() {
            cairn_cli::output::note(format!("warning: {warning}"));
        }
    }
    match outcome.and_then(|code| cairn_cli::output::check().map(|()| code)) {
        Ok(code) => code,
        Err(error) => {
            cairn_cli::output::error(&error);
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Survey(args) => survey::run(&args),
        Command::Up(args) => up::run(args),
        Command::Index(args) => index::run(args),
        Command::Agent(args) => role::run::<role::AgentRole>(args),
        Command::Router(args) => role::run_router(args),
        Command::Tier(args) => role::run::<role::TierRole>(args),
        Command::Engine(args) => role::run::<role::EngineRole>(args),
        Command::Status(args) => inspect::status::run(args),
        Command::Top(args) => inspect::top::run(args),
        Command::Doctor(args) => return Ok(doctor::run(&args)),
        Command::Explain(args) => inspect::explain::run(args),
        Command::Report(args) => inspect::report::run(args),
        Command::Drain(args) => inspect::drain::run(args),
        Command::Members(args) => inspect::members::run(args),
        Command::Policy(args) => inspect::policy::run(args),
        Command::Record(args) => record::run(&args),
        Command::Replay(args) => replay::run(*args),
        Command::Calibrate(args) => calibrate::run(args),
        Command::Bench(command) => cairn_bench::run(command),
        Command::Completions(args) => manual::completions(&args),
        Command::ManPages(args) => manual::man_pages(&args),
    }?;
    Ok(ExitCode::SUCCESS)
}
