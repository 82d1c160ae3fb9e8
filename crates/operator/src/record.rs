//! `cairn record`: polls routers for requests, and writes a trace and a fleet file.

mod census;
mod costs;
mod fit;
mod fleet;
mod kinds;
mod recording;
mod timeline;
mod trace;

use std::cell::RefCell;
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use cairn_cli::block_on;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::output::counted;
use cairn_cli::progress::Progress;
use cairn_fleet::engine_model::Micros;
use cairn_net::own_file;
use cairn_replay::RecordedFleet;
use cairn_router::PASS_THROUGH;
use cairn_router::record::{BLOCK_SIZES, Page, Poll, Then};
use clap::Args;
use futures::future::{join_all, try_join_all};
use http::Method;
use rand::TryRng;
use serde_json::json;

use self::recording::Recording;
use self::trace::TraceWriter;
use crate::inspect::access::{AccessArgs, Routers};

/// Time between two polls: the time in which 60 million prompt tokens per second fill a router's buffer.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Longest wait for the output lengths of requests that run at the end.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of polls per request for the roster, which describes each worker.
const POLLS_PER_ROSTER: u64 = 8;
/// The fleet file is saved at this interval, so that a killed command still leaves a file.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a save is at least this multiple of the time that the save took.
const SAVE_PAUSE_FACTOR: u32 = 100;

/// Arguments of `cairn record`.
#[derive(Args, Debug)]
pub struct RecordArgs {
    /// Base URL of any router, which names the others [default: http://127.0.0.1:8080]; repeat for more.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    /// New file for the trace. Each kind of engine goes to FILE.fleet.json.
    #[arg(long, short, value_name = "FILE")]
    output: PathBuf,
    /// How long to record, such as 90s or 2h. Ctrl-C ends the recording earlier, and keeps it.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = cairn_cli::time)]
    duration: Micros,
    /// The model to record, with its adapters. Required if the routers serve several.
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Tokens per block id: 16, 64, 128 or 512. Larger blocks make a smaller file, and hide shorter shared prefixes.
    #[arg(long, value_name = "TOKENS", default_value = "16", value_parser = block_size)]
    block_size: u32,
    #[command(flatten)]
    access: AccessArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn block_size(text: &str) -> Result<u32, &'static str> {
    text.parse()
        .ok()
        .filter(|size| BLOCK_SIZES.contains(size))
        .ok_or("use 16, 64, 128 or 512")
}

/// Runs the command.
pub fn run(args: &RecordArgs) -> anyhow::Result<()> {
    let routers = block_on(Routers::find(&args.access, &args.router))?;
    routers.missing.iter().for_each(|router| output::note(router.warning()));
    let name = args.output.display();
    ensure!(
        args.output.as_os_str() != "-",
        "a recording has two files; give --output the name of a file"
    );
    ensure!(
        args.output
            .extension()
            .is_none_or(|ending| ["gz", "zst", "zip"].iter().all(|packed| ending != *packed)),
        "a recording isn't compressed; give --output a name such as traffic.jsonl, and compress the file afterwards"
    );
    protect_foreign_file(&fleet_file(args))?;
    let mut key = [0; 16];
    rand::rngs::SysRng
        .try_fill_bytes(&mut key)
        .context("cannot get a random key")?;
    let poller = Poller {
        args,
        key,
        interrupt: Interrupt::watch_with_hangup()?,
        started: Instant::now(),
        progress: Progress::counter("recorded requests"),
    };
    let file = File::create_new(&args.output)
        .with_context(|| format!("cannot create {name}; give --output the name of a new file"))?;
    let recorded = block_on(poller.record(&routers, file));
    drop(poller);
    if args.output.metadata().is_ok_and(|file| file.len() == 0) {
        std::fs::remove_file(&args.output).with_context(|| format!("cannot remove the empty file {name}"))?;
    }
    let (requests, fleet) = recorded?;
    let fleet_file = save(args, &fleet)?;
    if args.json {
        output::line(json!({"requests": requests, "fleet": fleet}).to_string());
        return Ok(());
    }
    output::line(format!(
        "{name}: {requests} requests for {}, {} dropped",
        fleet.model, fleet.dropped
    ));
    output::line(format!(
        "{fleet_file}: engines {}, routers {}, policy {}",
        fleet.engine_count(),
        fleet.routers,
        if fleet.passes_through {
            PASS_THROUGH
        } else {
            fleet.policy.name()
        }
    ));
    for kind in &fleet.kinds {
        output::line(format!("  {}: {kind}", counted(kind.engines, "engine")));
    }
    for doubt in &fleet.doubts {
        output::line(format!("note: {doubt}"));
    }
    let trace = output::shell_word(&name.to_string());
    output::line(format!(
        "Next, with your own SLOs: cairn replay --trace {trace} --advise --slo-ttft 2s --slo-tpot 50ms"
    ));
    Ok(())
}

/// Replaces the fleet file atomically, and returns the file's name.
fn save(args: &RecordArgs, fleet: &RecordedFleet) -> anyhow::Result<String> {
    let file = fleet_file(args);
    let text = format!("{:#}\n", json!(fleet));
    own_file::replace(file.as_ref(), &[text.as_bytes()]).with_context(|| format!("cannot write {file}"))?;
    Ok(file)
}

fn fleet_file(args: &RecordArgs) -> String {
    format!("{}{}", args.output.display(), RecordedFleet::SUFFIX)
}

/// Fails if the fleet file would replace a file that no recording has left.
fn protect_foreign_file(file: &str) -> anyhow::Result<()> {
    let Ok(old) = std::fs::read(file) else { return Ok(()) };
    ensure!(
        serde_json::from_slice::<RecordedFleet>(&old).is_ok(),
        "the recording would replace {file}, which isn't a fleet file; give --output another name"
    );
    Ok(())
}

/// The client of one recording.
struct Poller<'a> {
    args: &'a RecordArgs,
    key: [u8; 16],
    interrupt: Interrupt,
    started: Instant,
    progress: Progress,
}

impl Poller<'_> {
    /// Returns the number of rows, and the recorded fleet.
    async fn record(&self, routers: &Routers, file: File) -> anyhow::Result<(u64, RecordedFleet)> {
        let urls = &routers.urls();
        let following = async {
            let recording = RefCell::new(self.start(urls, file).await?);
            for router in &routers.missing {
                recording.borrow_mut().lose(router.place(), Duration::ZERO);
            }
            let seconds = self.args.duration.as_seconds();
            output::note(format!(
                "recording for {seconds} s; Ctrl-C ends the recording and keeps it"
            ));
            let end = Instant::now() + Duration::from_secs_f64(seconds);
            tokio::select! {
                followed = try_join_all(urls.iter().map(|url| self.follow(url, end, &recording))) => drop(followed?),
                saved = self.keep_saving(&recording) => saved?,
            }
            recording.into_inner().finish()
        };
        let recorded = following.await;
        // A router that misses this forgets the recording by itself.
        let stop = |url| tokio::time::timeout(4 * POLL_INTERVAL, self.poll(url, Then::Stop, false));
        join_all(urls.iter().map(String::as_str).map(stop)).await;
        recorded
    }

    /// Fails unless every router records.
    async fn start(&self, urls: &[String], file: File) -> anyhow::Result<Recording> {
        let polls = join_all(urls.iter().map(|url| self.poll(url, Then::Record, true)));
        let pages = self
            .interrupt
            .or(polls)
            .await
            .context("interrupted before the recording began")?;
        let pages = pages.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        let mut known = pages.iter().filter_map(|(page, _)| page.engines.as_ref());
        let first = known
            .next()
            .context("no engine takes requests; record when one is ready")?
            .clone();
        ensure!(
            self.args.model.is_some() || known.all(|other| other.model == first.model),
            "the routers serve different models; name only routers of one model"
        );
        let mut recording = Recording::new(TraceWriter::new(file, first.model.clone(), self.args.block_size), first);
        for (url, (page, at)) in urls.iter().zip(pages) {
            recording.add(url, page, at)?;
        }
        Ok(recording)
    }

    /// Returns only with an error.
    async fn keep_saving(&self, recording: &RefCell<Recording>) -> anyhow::Result<()> {
        let mut took = Duration::ZERO;
        loop {
            tokio::time::sleep(SAVE_INTERVAL.max(SAVE_PAUSE_FACTOR * took)).await;
            let began = Instant::now();
            if let Some(fleet) = recording.borrow().fleet_so_far() {
                save(self.args, &fleet)?;
            }
            took = began.elapsed();
        }
    }

    /// Polls one router until the end, also after failures.
    async fn follow(&self, url: &str, end: Instant, recording: &RefCell<Recording>) -> anyhow::Result<()> {
        let mut polls = 0u64;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            polls += 1;
            let is_last = self.interrupt.is_requested() || Instant::now() >= end + FINISH_TIMEOUT;
            let is_over = is_last || Instant::now() >= end;
            let given_up = async {
                self.interrupt.or(std::future::pending::<()>()).await;
                tokio::time::sleep(8 * POLL_INTERVAL).await;
            };
            let then = if is_over { Then::Finish } else { Then::Record };
            let polled = tokio::select! {
                polled = self.poll(url, then, is_over || polls.is_multiple_of(POLLS_PER_ROSTER)) => polled,
                () = given_up => Err(anyhow!("{url} did not respond")),
            };
            let has_running = polled
                .as_ref()
                .is_ok_and(|(page, _)| page.counts.ended < page.counts.arrived);
            match polled {
                Ok((page, at)) => {
                    self.progress.add(page.arrivals.len() as u64);
                    recording.borrow_mut().add(url, page, at)?;
                }
                Err(error) => {
                    if recording.borrow_mut().lose(url, self.started.elapsed()) {
                        self.progress.clear();
                        output::note(format!("warning: {error}"));
                    }
                }
            }
            if is_last || (is_over && !has_running) {
                return Ok(());
            }
        }
    }

    /// Returns a page, and the arrival time.
    async fn poll(&self, url: &str, then: Then, wants_workers: bool) -> anyhow::Result<(Page, Duration)> {
        let poll = Poll {
            key: self.key,
            model: self.args.model.clone(),
            block_size: self.args.block_size,
            then,
            wants_workers,
        };
        let (path, body) = (format!("{url}/cairn/record"), serde_json::to_vec(&poll)?);
        let page = self.args.access.request(Method::POST, &path, body.into()).await?;
        Ok((page, self.started.elapsed()))
    }
}
