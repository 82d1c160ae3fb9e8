//! `cairn history`: lists the changes that operators have made and the fleet's events, and shows a version of the cluster's configuration.

use anyhow::Context;
use cairn_cli::{block_on, output};
use cairn_proto::v1::{Change, Event, HistoryReply, HistoryRequest, Version};
use chrono::{DateTime, SecondsFormat};
use clap::Args;
use serde_json::{Value, json};

use crate::apply::Stored;
use crate::inspect::IndexAccess;
use crate::period::{Moment, Period};

/// Arguments of `cairn history`.
#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// Print a version of the configuration as TOML, without the content of key files [default: the present one].
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    show: Option<Option<u64>>,
    /// List only entries from this time on: a time ago such as 24h, or a local time such as '2027-01-08 14:00'.
    #[arg(long, value_name = "TIME", conflicts_with = "show")]
    since: Option<Moment>,
    /// List only entries before this time.
    #[arg(long, value_name = "TIME", conflicts_with = "show")]
    until: Option<Moment>,
    /// List only operators' changes, without findings and engines that came or went.
    #[arg(long, conflicts_with = "show")]
    changes: bool,
    #[command(flatten)]
    access: IndexAccess,
    /// Print JSON. With --show, it also has the chat templates.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: &HistoryArgs) -> anyhow::Result<()> {
    match args.show {
        Some(version) => show(args, version.unwrap_or_default()),
        None => list(args),
    }
}

/// A version with its author and time, such as `7 (ann@desk, 2027-01-05T09:30:00Z)`.
pub(crate) fn made_by(version: &Version) -> String {
    format!(
        "{} ({}, {})",
        version.number,
        author(&version.author),
        time(version.at_ms)
    )
}

fn author(name: &str) -> &str {
    if name.is_empty() { "unknown" } else { name }
}

pub(crate) fn time(at_ms: u64) -> String {
    let time = i64::try_from(at_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Secs, true)
}

fn show(args: &HistoryArgs, number: u64) -> anyhow::Result<()> {
    let Stored { version, content, .. } = block_on(Stored::fetch(&args.access.through_elections(), number))?;
    let settings = content.settings;
    let version = version.context("the cluster has no configuration yet; `cairn apply FILE` stores one")?;
    if args.json {
        let page = json!({"version": version.number, "author": version.author, "time": time(version.at_ms),
            "sections": settings.sections, "templates": settings.templates});
        output::line(page.to_string());
    } else {
        let text = toml::to_string(&settings.sections)?;
        output::line(format!("# version {}\n{}", made_by(&version), text.trim_end()));
    }
    Ok(())
}

fn list(args: &HistoryArgs) -> anyhow::Result<()> {
    let period = Period::new(args.since, args.until)?;
    let index = args.access.through_elections();
    let call = index.call(|mut admin| async move { admin.history(HistoryRequest {}).await });
    let HistoryReply {
        mut changes,
        mut events,
    } = block_on(call)?;
    // Each list drops its oldest entries on its own.
    let first_ms = events.first().filter(|_| events.len() == cairn_index::EVENTS_MAX);
    let first_ms = first_ms.map(|event| event.at_ms);
    if let Some(at_ms) = first_ms.filter(|at_ms| !args.changes && period.begins_before(*at_ms)) {
        output::note(format!("the index has dropped the events before {}", time(at_ms)));
    }
    let oldest = changes.iter().map(|change| change.at_ms).min();
    changes.retain(|change| period.contains(change.at_ms));
    events.retain(|event| !args.changes && period.contains(event.at_ms));

    if args.json {
        let [changes, events]: [Value; 2] = [
            changes.iter().map(change_json).collect(),
            events.iter().map(event_json).collect(),
        ];
        output::line(json!({"changes": changes, "events": events}).to_string());
    } else if changes.is_empty() && events.is_empty() {
        output::line(match oldest {
            Some(at_ms) => format!(
                "the index lists no change in this period; its oldest is from {}",
                time(at_ms)
            ),
            None => "the index lists no change".to_owned(),
        });
    } else {
        let mut rows = Vec::new();
        // A leader's clock may have been wrong, so the changes keep their own order.
        let mut events = events.into_iter().peekable();
        for change in changes {
            rows.extend(std::iter::from_fn(|| events.next_if(|event| event.at_ms < change.at_ms)).map(event_row));
            rows.push(change_row(change));
        }
        rows.extend(events.map(event_row));
        let head = ["TIME", "AUTHOR", "COMMAND", "VERSION", "CHANGE"].map(String::from);
        rows.insert(0, head.to_vec());
        output::table(&rows);
    }
    Ok(())
}

fn change_json(change: &Change) -> Value {
    json!({"time": time(change.at_ms), "author": change.author, "action": change.action, "detail": change.detail,
        "version": (change.version > 0).then_some(change.version), "is_kept": change.is_kept})
}

fn event_json(event: &Event) -> Value {
    json!({"time": time(event.at_ms), "kind": event.kind, "pool": event.pool, "check": event.check, "count": event.count,
        "detail": event.detail})
}

fn change_row(change: Change) -> Vec<String> {
    let version = match change.version {
        0 => "-".to_owned(),
        number if change.is_kept => number.to_string(),
        number => format!("{number} (dropped)"),
    };
    let author = author(&change.author).to_owned();
    vec![time(change.at_ms), author, change.action, version, change.detail]
}

/// An event has neither an author nor a command.
fn event_row(event: Event) -> Vec<String> {
    let what = event.kind.replace('_', " ");
    let what = match event.check.as_str() {
        "" => format!("{what} ({})", event.count),
        check => format!("{what} [{check}]"),
    };
    let text = match event.pool.as_str() {
        "" => format!("{what}: {}", event.detail),
        pool => format!("{what} in pool {pool}: {}", event.detail),
    };
    vec![time(event.at_ms), "-".into(), "-".into(), "-".into(), text]
}
