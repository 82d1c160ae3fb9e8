//! `cairn doctor`: checks a running fleet, and says what to change.
//!
//! `fleet` reads the state of everything reachable. The other modules each check one group of faults in that state,
//! without any I/O.

mod caches;
mod certificates;
mod clocks;
mod configs;
mod differences;
mod directories;
mod engines;
mod events;
mod finding;
mod fleet;
mod index;
mod outcomes;
mod pods;
mod probe;
mod report;
mod routers;
mod stores;
mod targets;
mod tokens;
mod views;

use std::path::PathBuf;
use std::process::ExitCode;

use cairn_cli::block_on;
use clap::Args;

use crate::inspect::IndexAccess;
use finding::Findings;
use fleet::Fleet;

/// Exit code if something costs requests or cache hits.
const FOUND: u8 = 1;
/// Exit code if nothing was found, but a part of the fleet can't be checked.
const UNCHECKED: u8 = 2;

/// Arguments of `cairn doctor`.
#[derive(Args, Debug)]
pub struct DoctorArgs {
    #[command(flatten)]
    index: IndexAccess,
    /// Base URL of any router; repeat for more [default: http://127.0.0.1:8080]. That router or the index names the others.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    /// Address of an agent's metrics port; repeat for more. Agents know why events don't arrive.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    agent: Vec<String>,
    /// Address of a tier's metrics port; repeat for more.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    tier: Vec<String>,
    /// Base URL of an engine to check in addition to those that the index knows; repeat for more.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    engine: Vec<String>,
    /// A tier to check for unsafe clients in addition to those that the index knows, as redis://HOST:PORT; repeat for more.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    store: Vec<String>,
    /// File with the API key of the engines (their --api-key).
    #[arg(long, value_name = "FILE")]
    engine_api_key_file: Option<PathBuf>,
    /// Also send a short prompt twice to each engine rank, and check that the second one is served from the cache.
    #[arg(long)]
    probe: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: &DoctorArgs) -> ExitCode {
    let fleet = match block_on(Fleet::read(args)) {
        Ok(fleet) => fleet,
        Err(error) => {
            cairn_cli::output::error(&error);
            return ExitCode::from(UNCHECKED);
        }
    };
    let mut findings = Findings::default();
    index::check(&fleet, &mut findings);
    routers::check(&fleet, &mut findings);
    differences::check(&fleet, &mut findings);
    outcomes::check(&fleet, &mut findings);
    pods::check(&fleet, &mut findings);
    engines::check(&fleet, &mut findings);
    if !fleet.is_training {
        events::check(&fleet, &mut findings);
    }
    caches::check(&fleet, &mut findings);
    stores::check(&fleet, &mut findings);
    directories::check(&fleet, &mut findings);
    tokens::check(&fleet, &mut findings);
    probe::check(&fleet, &mut findings);
    configs::check(&fleet, &mut findings);
    clocks::check(&fleet, &mut findings);
    certificates::check(&fleet, &mut findings);
    let findings = findings.sorted();
    if args.json {
        report::print_json(&fleet, &findings);
    } else {
        report::print(&fleet, &findings);
    }
    if findings.iter().any(|finding| finding.severity.is_costly()) {
        return ExitCode::from(FOUND);
    }
    if fleet.skipped.iter().any(|skipped| skipped.was_expected) {
        return ExitCode::from(UNCHECKED);
    }
    ExitCode::SUCCESS
}
