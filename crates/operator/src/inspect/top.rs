//! `cairn top`: the workers' state, load and caches, and the queue, live in the terminal.

mod columns;
mod fleet;
mod queue;
mod screen;

use std::io::IsTerminal;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::{block_on, output};
use clap::Args;
use http::Method;
use serde_json::{Value, json};

use super::access::RouterAccess;
use columns::Column;
use fleet::{Fleet, LastMinute};
use queue::{Queue, TREND_MS};

/// Arguments of `cairn top`.
#[derive(Args, Clone, Debug)]
pub struct TopArgs {
    #[command(flatten)]
    router: RouterAccess,
    /// Seconds between two updates.
    #[arg(long, value_name = "S", default_value = "2", value_parser = parse_interval)]
    interval: Duration,
    /// Column to sort by.
    #[arg(long, value_enum, value_name = "COLUMN", default_value_t = Column::InFlight)]
    sort: Column,
    /// Show the queue instead of the workers.
    #[arg(long)]
    queue: bool,
    /// Print the table once, for scripts.
    #[arg(long)]
    once: bool,
    /// Print the data once, as JSON.
    #[arg(long)]
    json: bool,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse::<f64>()
        .ok()
        .filter(|seconds| (0.5..=3_600.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or_else(|| format!("`{text}` is not a number of seconds from 0.5 to 3600"))
}

/// The data of one screen update.
struct Update {
    fleet: Fleet,
    last_minute: LastMinute,
    queue: Queue,
}

/// Runs the command.
pub fn run(args: TopArgs) -> anyhow::Result<()> {
    let router = block_on(args.router.access.live_routers(&args.router.router))?
        .up
        .swap_remove(0);
    let (fleet, last_minute, queue) = read(&args, &router)?;
    if args.json && args.queue {
        output::line(queue.to_string());
        return Ok(());
    }
    if args.json {
        let mut page = fleet;
        if let Some(page) = page.as_object_mut() {
            page.insert("last_minute".to_owned(), json!(last_minute));
        }
        output::line(page.to_string());
        return Ok(());
    }
    let mut fleet = Fleet::parse(fleet)?;
    let queue = Queue::parse(queue)?;
    if args.once {
        fleet.workers.sort_by(|a, b| args.sort.compare(a, b));
        let summary = format!("{}  {}", fleet.summary(&last_minute), fleet.view_problem());
        output::line(summary.trim_end());
        if args.queue {
            let [pools, waiting] = queue.tables();
            output::table(&pools);
            output::line("");
            output::table(&waiting);
        } else {
            output::table(&columns::table(&fleet.workers));
        }
        return Ok(());
    }
    if !std::io::stdout().is_terminal() {
        bail!("the standard output is not a terminal; use --once for a table or --json for the data");
    }
    let updates = read_repeatedly(args.clone(), router);
    let first = Update {
        fleet,
        last_minute,
        queue,
    };
    screen::run(first, &updates, args.sort, args.queue).context("cannot draw on the terminal")
}

/// Reads in a separate thread, so that keys work while the router is slow. The thread ends with the process.
fn read_repeatedly(args: TopArgs, mut router: String) -> mpsc::Receiver<Result<Update, String>> {
    let (updates, receiver) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(args.interval);
            let update = read(&args, &router).and_then(|(fleet, last_minute, queue)| {
                Ok(Update {
                    fleet: Fleet::parse(fleet)?,
                    last_minute,
                    queue: Queue::parse(queue)?,
                })
            });
            if update.is_err()
                && let Ok(mut routers) = block_on(args.router.access.probe_routers(&args.router.router))
            {
                router = routers.up.swap_remove(0);
            }
            if updates.send(update.map_err(|error| error.to_string())).is_err() {
                return;
            }
        }
    });
    receiver
}

fn read(args: &TopArgs, router: &str) -> anyhow::Result<(Value, LastMinute, Value)> {
    let access = &args.router.access;
    block_on(async {
        let get = async |path: &str| {
            let url = format!("{router}/cairn/{path}");
            access.request(Method::GET, &url, Bytes::new()).await
        };
        let mut fleet = get("fleet").await?;
        let others = get("routers").await?;
        if let (Some(page), Some(others)) = (fleet.as_object_mut(), others["routers"].as_array()) {
            page.insert("other_routers".to_owned(), json!(others.len()));
        }
        let since = |ms| fleet["at_ms"].as_u64().unwrap_or_default().saturating_sub(ms);
        let history = get(&format!("history?after={}", since(60_000))).await?;
        let queue = get(&format!("queue?after={}", since(TREND_MS))).await?;
        Ok((fleet, LastMinute::parse(&history), queue))
    })
}
