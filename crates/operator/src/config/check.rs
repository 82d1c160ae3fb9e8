//! `cairn config check` and `cairn config schema`, which need no cluster and no secret.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use cairn_cli::output;
use cairn_roles::FileKind;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

/// Arguments of `cairn config check`.
#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Files of roles or of `cairn apply`, the chart's values as YAML, or `-` for standard input [default: all such files in --dir and in its hosts' directories].
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Kind of the files that aren't named after theirs, as router.toml is.
    #[arg(long, value_name = "KIND", default_value = "fleet")]
    kind: FileKind,
}

/// Checks all files, also after an invalid one.
pub fn check(args: CheckArgs, dir: &Path, as_json: bool) -> anyhow::Result<()> {
    let files = if args.files.is_empty() {
        files_in(dir)?
    } else {
        args.files
    };
    let mut results = Vec::new();
    let mut invalid = Vec::new();
    for file in &files {
        let name = file.display().to_string();
        let (kind, checked) = if file
            .extension()
            .is_some_and(|end| end.eq_ignore_ascii_case("yaml") || end.eq_ignore_ascii_case("yml"))
        {
            ("values", cairn_roles::check_chart_values(file).map(|()| Vec::new()))
        } else {
            let kind = FileKind::of_name(file).unwrap_or(args.kind);
            (kind.name(), kind.check(file))
        };
        let is_valid = checked.as_ref().is_ok_and(Vec::is_empty);
        match &checked {
            _ if as_json => {}
            Ok(_) if is_valid => output::line(format!("{name} is valid")),
            Ok(warnings) => {
                for warning in warnings {
                    output::note(format!("warning: {name}: {warning}"));
                }
            }
            Err(error) => output::error(error),
        }
        results.push(json!({
            "file": name,
            "kind": kind,
            "valid": is_valid,
            "error": checked.as_ref().err().map(|error| format!("{error:#}")),
            "config_warnings": checked.unwrap_or_default(),
        }));
        if !is_valid {
            invalid.push(name);
        }
    }

    if as_json {
        output::line(json!({"valid": invalid.is_empty(), "files": results}).to_string());
    }
    ensure!(invalid.is_empty(), "correct {}", invalid.join(", "));
    Ok(())
}

/// Prints the JSON Schema of one kind, or an object with those of all kinds.
pub fn schema(kind: Option<FileKind>) {
    let all = || {
        Value::from_iter(
            FileKind::value_variants()
                .iter()
                .map(|kind| (kind.name(), kind.schema())),
        )
    };
    output::line(format!("{:#}", kind.map_or_else(all, FileKind::schema)));
}

/// The files that are named after their kind. A copy of the directory in a repository may lack all others.
fn files_in(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let hosts = dir.join("hosts");
    let mut directories = vec![dir.to_owned()];
    if hosts.exists() {
        let unreadable = || format!("cannot read {}", hosts.display());
        for entry in hosts.read_dir().with_context(unreadable)? {
            directories.push(entry.with_context(unreadable)?.path());
        }
    }
    directories.retain(|directory| directory.is_dir());
    directories.sort();

    let mut files = Vec::new();
    for directory in directories {
        for kind in FileKind::value_variants() {
            let file = directory.join(format!("{}.toml", kind.name()));
            // A file that can't be read is an error of the check.
            if file.try_exists().unwrap_or(true) {
                files.push(file);
            }
        }
    }
    ensure!(
        !files.is_empty(),
        "{} has no configuration files; name the files, or use --dir for the directory that `cairn config generate` wrote",
        dir.display()
    );
    Ok(files)
}
