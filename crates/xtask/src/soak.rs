//! `cargo xtask soak`: the long tests, which run once for each release.

mod parts;
mod report;
mod results;
mod seeds;

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::bail;
use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::check::{Check, Runner};
use crate::lanes::side_by_side;
use crate::step::{Priority, say};
use crate::verify;

/// Arguments of `cargo xtask soak`.
#[derive(Args)]
pub struct SoakArgs {
    /// Run only these parts
    #[arg(value_parser = PossibleValuesParser::new(parts::all().map(|part| part.0)))]
    parts: Vec<String>,
    /// Only print the last result of each part, and fail unless all have passed on one commit
    #[arg(long, conflicts_with = "parts")]
    report: bool,
    /// Run the searches without a time budget, and the measurements at their full size
    #[arg(long)]
    full: bool,
}

/// At most this many parts of a list run at once. The numbers are for two cores.
const COMPUTING_AT_ONCE: usize = 2;
const WAITING_AT_ONCE: usize = 3;
const BUSY_AT_ONCE: usize = 2;

/// Runs the chosen parts, and records each result at once.
pub fn run(root: &Path, args: &SoakArgs) -> anyhow::Result<()> {
    let is_named = |name: &str| args.parts.is_empty() || args.parts.iter().any(|part| part == name);
    let chosen = Vec::from_iter(parts::all().filter(|part| is_named(part.0)));
    if args.report {
        return report::print(root, &chosen).and(report::check_one_commit(root, &chosen));
    }

    refuse_overrides(std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()))?;
    let soak = Soak {
        chosen,
        commit: results::tested_commit(root),
        runner: Runner {
            is_full: args.full,
            first_seeds: seeds::first_seeds(parts::all(), &results::read(root)?),
            ..Runner::new(root, &[])
        },
        written: Mutex::new(Ok(())),
    };
    soak.prepare();

    let began = Instant::now();
    soak.run_parts();
    let minutes = began.elapsed().as_secs().div_ceil(60);

    let summary = soak.runner.steps.summary();
    soak.written.into_inner().unwrap_or_else(PoisonError::into_inner)?;
    let report = report::print(root, &soak.chosen);
    say(&format!("This run took {minutes} minutes after its builds."));
    report.and(summary)
}

/// A result is recorded for a commit, so no variable may choose another program or other seeds.
fn refuse_overrides(mut variables: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let is_override = |name: &String| name == "CAIRN_BIN" || (name.starts_with("CAIRN_") && name.ends_with("_ONLY"));
    match variables.find(is_override) {
        Some(name) => bail!("{name} would change what the soak tests; unset it"),
        None => Ok(()),
    }
}

/// One run of the soak.
struct Soak<'a> {
    chosen: Vec<&'static Check>,
    commit: String,
    runner: Runner<'a>,
    /// The first failure to write a result. Its lock lets one part at a time write.
    written: Mutex<anyhow::Result<()>>,
}

impl Soak<'_> {
    /// Installs and builds what the parts need, so that no compiler runs next to a test on real time.
    fn prepare(&self) {
        let is_needed = |step: &&Check| self.chosen.iter().any(|part| part.1.contains(&step.0));
        verify::checks()
            .filter(is_needed)
            .for_each(|step| self.runner.run(step));
    }

    fn run_parts(&self) {
        std::thread::scope(|scope| {
            scope.spawn(|| self.run_list(parts::COMPUTING, COMPUTING_AT_ONCE, Priority::Lowest));
            self.run_list(parts::DEMANDING, 1, Priority::Normal);
            self.run_list(parts::WAITING, WAITING_AT_ONCE, Priority::Normal);
            self.run_list(parts::BUSY, BUSY_AT_ONCE, Priority::Normal);
        });
        self.run_list(parts::ALONE, 1, Priority::Normal);
        for part in &self.chosen {
            self.runner.repeat_failed(part);
            self.record(part);
        }
    }

    fn run_list(&self, list: &[Check], at_once: usize, priority: Priority) {
        side_by_side(at_once, list, |part| {
            if self.chosen.iter().any(|chosen| chosen.0 == part.0) {
                self.runner.run_at(priority, part);
                self.record(part);
            }
        });
    }

    fn record(&self, (name, ..): &Check) {
        let mut result = format!("{} {}", self.commit, self.runner.steps.result(name));
        if let Some(seed) = self.runner.first_seeds.get(name) {
            result += &format!("{}{seed}", seeds::REMARK);
        }
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if written.is_ok() {
            *written = results::write(self.runner.root, name, result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_program_or_seeds_are_refused() {
        for (name, is_allowed) in [("CAIRN_DATA", true), ("CAIRN_BIN", false), ("CAIRN_SIM_ONLY", false)] {
            assert_eq!(refuse_overrides([name.to_owned()].into_iter()).is_ok(), is_allowed);
        }
    }
}
