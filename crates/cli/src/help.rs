//! The page of `cairn --help`: the commands by task, with one short line each.
//!
//! clap can't group subcommands. A command's own `--help` and its man page have its full description.

use clap::Command;

/// Each task, with the names and summaries of its commands.
const TASKS: [(&str, &[(&str, &str)]); 7] = [
    (
        "Get started",
        &[
            (
                "up",
                "Run a whole cluster on this machine, by default with simulated engines",
            ),
            ("status", "Show whether the fleet serves, and its models and engines"),
            ("doctor", "Check a running fleet, and say what to change"),
        ],
    ),
    (
        "Watch a fleet",
        &[
            ("top", "Show the load and caches of all workers, live"),
            ("explain", "Show why a request gets its worker"),
            ("report", "Show what caches saved, by model and tenant"),
        ],
    ),
    (
        "Measure what Cairn would save you",
        &[
            ("survey", "Estimate the saving from the KV events of your engines"),
            ("record", "Record your traffic as a trace, without its content"),
            ("replay", "Compare routing policies on a trace, with simulated engines"),
            ("calibrate", "Fit the simulated engine to one of yours"),
            ("trial", "Compare Cairn with your router on your own fleet"),
        ],
    ),
    (
        "Run a cluster on several hosts",
        &[
            (
                "config",
                "Write the configuration, tokens and certificates of all hosts",
            ),
            ("index", "Run an index node, or save and restore the index"),
            ("agent", "Run the agent that reports this host's engines"),
            ("router", "Run a router"),
            ("tier", "Run a store for KV blocks in this host's CPU memory"),
        ],
    ),
    (
        "Change a running fleet",
        &[
            ("apply", "Set the tenants, keys, aliases and SLOs of all routers"),
            ("history", "List operators' changes and the fleet's events"),
            ("drain", "Take an engine out of service"),
            ("policy", "Set the routing policy of a pool"),
            ("retire", "Forget a model whose engines are gone"),
            ("members", "List, add, remove or replace index nodes"),
        ],
    ),
    (
        "Test Cairn",
        &[
            ("engine", "Run a simulated engine with vLLM's API"),
            ("bench", "Benchmark Cairn, or send it test traffic"),
        ],
    ),
    (
        "Set up your shell",
        &[("completions", "Print the completion script of a shell")],
    ),
];

/// Replaces clap's list of the subcommands.
#[must_use]
pub fn by_task(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let width = names().map(str::len).max().unwrap_or(0);
    let mut page = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (task, commands) in TASKS {
        page += &format!("\n{header}{task}:{header:#}\n");
        for (name, summary) in commands {
            page += &format!("  {literal}{name:width$}{literal:#}  {summary}\n");
        }
    }
    page += &format!("\n{header}Options:{header:#}\n{{options}}\n\n");
    page += "`cairn COMMAND --help` describes a command and its options.";
    command.help_template(page)
}

fn names() -> impl Iterator<Item = &'static str> {
    TASKS
        .into_iter()
        .flat_map(|(_, commands)| commands)
        .map(|(name, _)| *name)
}
