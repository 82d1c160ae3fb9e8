//! Shell completions and man pages, generated from the definition of the command line.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;

use crate::output;

/// Arguments of `cairn completions`.
#[derive(Args)]
pub struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

/// Arguments of `cairn man-pages`.
#[derive(Args)]
pub struct ManPagesArgs {
    /// An existing directory for the pages.
    directory: PathBuf,
}

/// Prints the completions for a shell.
pub fn completions(args: &CompletionsArgs, mut command: Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "cairn", &mut script);
    output::line(String::from_utf8_lossy(&script).trim_end());
    Ok(())
}

/// Writes one page for `cairn` and one for each subcommand.
pub fn man_pages(args: &ManPagesArgs, command: Command) -> anyhow::Result<()> {
    clap_mangen::generate_to(command, &args.directory)
        .with_context(|| format!("cannot write man pages to {}", args.directory.display()))
}
