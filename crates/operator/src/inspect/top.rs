//! `cairn top`: the workers' state, load and caches, and the queue, live in the terminal.

mod columns;
mod fleet;
mod queue;
mod screen;

use std::io::IsTerminal;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, bail};
use cairn_cli::{block_on, output};
use cairn_router::pages::fleet::Fleet;
use cairn_router::pages::queue::Queue;
use clap::Args;
use serde::Serialize;

use super::access::RouterAccess;
use columns::Column;
use fleet::LastMinute;
use queue::TREND_MS;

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

/// The data of one screen update. Its JSON is the output of `--json` without `--queue`.
#[derive(Serialize)]
struct Update {
    #[serde(flatten)]
    fleet: Fleet,
    last_minute: LastMinute,
    #[serde(skip)]
    queue: Queue,
}

/// Runs the command.
pub fn run(args: TopArgs) -> anyhow::Result<()> {
    let router = block_on(args.router.access.live_routers(&args.router.router))?
        .up
        .swap_remove(0);
    let mut first = read(&args, &router)?;
    if args.json {
        output::line(match args.queue {
            true => serde_json::to_string(&first.queue)?,
            false => serde_json::to_string(&first)?,
        });
        return Ok(());
    }
    if args.once {
        first.fleet.workers.sort_by(|a, b| args.sort.compare(a, b));
        let summary = fleet::summary(&first.fleet, &first.last_minute);
        output::line(format!("{summary}  {}", fleet::view_problem(&first.fleet)).trim_end());
        if args.queue {
            let [pools, waiting] = queue::tables(&first.queue);
            output::table(&pools);
            output::line("");
            output::table(&waiting);
        } else {
            output::table(&columns::table(&first.fleet.workers));
        }
        return Ok(());
    }
    if !std::io::stdout().is_terminal() {
        bail!("the standard output is not a terminal; use --once for a table or --json for the data");
    }
    let updates = read_repeatedly(args.clone(), router);
    screen::run(first, &updates, args.sort, args.queue).context("cannot draw on the terminal")
}

/// Reads in a separate thread, so that keys work while the router is slow. The thread ends with the process.
fn read_repeatedly(args: TopArgs, mut router: String) -> mpsc::Receiver<Result<Update, String>> {
    let (updates, receiver) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(args.interval);
            let update = read(&args, &router);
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

fn read(args: &TopArgs, router: &str) -> anyhow::Result<Update> {
    let access = &args.router.access;
    block_on(async {
        let fleet: Fleet = access.page(router, "fleet").await?;
        let since = |ms| fleet.at_ms.saturating_sub(ms);
        let history = access.page(router, &format!("history?after={}", since(60_000))).await?;
        let queue = access.page(router, &format!("queue?after={}", since(TREND_MS))).await?;
        Ok(Update {
            fleet,
            last_minute: LastMinute::of(&history),
            queue,
        })
    })
}
