//! The `cairn` binary: the list of subcommands, the version and the allocator. Library crates implement the subcommands.

mod allocator;
mod encoder_threads;

use std::process::ExitCode;

use cairn_cli::{help, manual};
use cairn_operator as operator;
use cairn_planning::{calibrate, replay};
use cairn_roles as roles;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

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
    /// Run a whole cluster on this machine: index nodes, agents, routers and, by default, simulated engines.
    Up(roles::UpArgs),
    /// Show whether the fleet serves, its models, the state and cached blocks of each worker, and the index nodes.
    Status(operator::StatusArgs),
    /// Check a running fleet, and say what to change. Exit code 0: healthy; 1: something costs requests or cache hits; 2: a part
    /// can't be checked. The manual's page docs/checks.md has the meaning, threshold and remedy of each check.
    Doctor(Box<operator::DoctorArgs>),
    /// Show the workers with their load and caches, and refresh the display, like the router's console in a browser.
    Top(operator::TopArgs),
    /// Show which worker a router chooses for a request, or chose for a past one, and the cost of each candidate.
    Explain(operator::ExplainArgs),
    /// Show the prompt tokens and prefill time that caches saved, by pool and tenant.
    Report(operator::ReportArgs),
    /// Read the KV events of running engines, and say how much of their prefill Cairn would save. The command sends no
    /// inference request.
    Survey(Box<operator::SurveyArgs>),
    /// Record the requests of running routers as a trace for `cairn replay`: times, lengths and block ids, but no content.
    Record(operator::RecordArgs),
    /// Compare routing policies on a request trace: simulated engines, and the routers' own decision code.
    Replay(Box<replay::ReplayArgs>),
    /// Measure a running engine, and fit the engine model of `cairn replay` to it.
    Calibrate(calibrate::CalibrateArgs),
    /// Let Cairn and your present router take turns on one fleet, and compare their SLO attainment. Cairn can leave engines unused.
    Trial(Box<operator::TrialArgs>),
    /// Write the configuration, tokens and certificates of a cluster on several hosts, or check files without a cluster.
    Config(operator::ConfigArgs),
    /// Run an index node, or save and restore the index.
    Index(operator::IndexArgs),
    /// Run the agent that reports this host's engines to the index.
    Agent(roles::RoleArgs),
    /// Run a router.
    Router(roles::RouterArgs),
    /// Run a store for KV blocks in this host's CPU memory, which engines use through LMCache.
    Tier(roles::RoleArgs),
    /// Store the tenants, pools and queue of all routers that follow the cluster, and wait until they serve with them. Exit code 1: a
    /// router doesn't, or nothing was stored.
    Apply(Box<operator::ApplyArgs>),
    /// List operators' changes and the fleet's events, or show a version of the cluster's configuration.
    History(operator::HistoryArgs),
    /// Take an engine out of service; with --wait, hand its conversations over first.
    Drain(operator::DrainArgs),
    /// Set the routing policy of a pool.
    Policy(operator::PolicyArgs),
    /// Have the routers forget a model whose engines are gone, so that its requests fail at once and ask for no engine.
    Retire(operator::RetireArgs),
    /// List, add, remove, replace or readdress index nodes.
    Members(operator::MembersArgs),
    /// Run a simulated engine with vLLM's API.
    Engine(roles::RoleArgs),
    /// Benchmark Cairn itself.
    #[command(subcommand)]
    Bench(cairn_bench::BenchCommand),
    /// Print the completion script of a shell, for its startup file or its directory of completions.
    Completions(manual::CompletionsArgs),
    /// Write man pages; for packages.
    #[command(hide = true)]
    ManPages(manual::ManPagesArgs),
}

/// Writes the log's last lines when the program ends, also after a panic.
struct FlushLog;

impl Drop for FlushLog {
    fn drop(&mut self) {
        cairn_telemetry::flush_log();
    }
}

fn main() -> ExitCode {
    encoder_threads::start_none();
    let _flush_log = FlushLog;
    let mut command = help::by_task(Cli::command());
    let cli = Cli::from_arg_matches(&command.get_matches_mut());
    let outcome = run(cli.unwrap_or_else(|error| error.format(&mut command).exit()).command);
    // A role has logged the warnings.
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
        Command::Survey(args) => operator::survey(&args, VERSION),
        Command::Up(args) => roles::up(args),
        Command::Config(args) => operator::config(args),
        Command::Index(args) => operator::index(args),
        Command::Agent(args) => roles::run_agent(args),
        Command::Router(args) => roles::run_router(args, allocator::choose_for_router),
        Command::Tier(args) => roles::run_tier(args),
        Command::Engine(args) => roles::run_engine(args),
        Command::Status(args) => operator::status(args),
        Command::Top(args) => operator::top(args),
        Command::Doctor(args) => return Ok(operator::doctor(&args)),
        Command::Explain(args) => operator::explain(args),
        Command::Report(args) => operator::report(args),
        Command::Apply(args) => operator::apply(&args),
        Command::History(args) => operator::history(&args),
        Command::Drain(args) => operator::drain(args),
        Command::Members(args) => operator::members(args),
        Command::Policy(args) => operator::policy(args),
        Command::Retire(args) => operator::retire(&args),
        Command::Record(args) => operator::record(&args),
        Command::Replay(args) => replay::run(*args),
        Command::Trial(args) => operator::trial(&args),
        Command::Calibrate(args) => calibrate::run(args),
        Command::Bench(command) => cairn_bench::run(command),
        Command::Completions(args) => manual::completions(&args, Cli::command()),
        Command::ManPages(args) => manual::man_pages(&args, Cli::command()),
    }?;
    Ok(ExitCode::SUCCESS)
}
