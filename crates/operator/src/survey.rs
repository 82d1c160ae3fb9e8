//! `cairn survey`: reads the KV events and metrics of running engines, and says how much prefill was avoidable.

mod args;

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use cairn_agent::observer::observe;
use cairn_cli::block_on;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::output_file;
use cairn_survey::{Observation, Part, Report, Survey};

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

pub use self::args::SurveyArgs;

/// Times between two lines of progress.
const PROGRESS_MIN: Duration = Duration::from_secs(10);
const PROGRESS_MAX: Duration = Duration::from_secs(60);
/// Time without any successful read after which a survey ends. Each engine is retried after 5 s.
const PATIENCE: Duration = Duration::from_secs(7);
/// Time between two checks of that.
const CHECK: Duration = Duration::from_secs(1);
/// Longest wait for the last metrics.
const ENDING: Duration = Duration::from_secs(3);
/// Different problems that are printed at once. The report has all.
const WARNINGS_MAX: usize = 20;

/// Runs the command. The HTML report names the program's `version`.
pub fn run(args: &SurveyArgs, version: &str) -> anyhow::Result<()> {
    if let Some(file) = &args.html {
        output_file::check("--html", file)?;
    }
    // Each worker needs two sockets. If this fails, the report names the engines that got none.
    cairn_cli::open_files::raise_limit();
    let interrupt = Interrupt::watch()?;
    let report = block_on(collect(args, &interrupt))?;
    if args.json {
        output::line(serde_json::to_string(&report)?);
    } else {
        print(&report);
    }
    if let Some(file) = &args.html {
        let now = httpdate::fmt_http_date(SystemTime::now());
        let ending = interrupt.check().map_or("was interrupted", |()| "ended");
        let page = report.html(&format!("This survey by cairn {version} {ending} on {now}."));
        std::fs::write(file, page).with_context(|| format!("cannot write {}", file.display()))?;
        output::note(format!("wrote {}", file.display()));
    }
    if report.pools.iter().all(|pool| pool.routing.is_none()) {
        bail!(
            "no engine has reported a block; the survey needs engines that cache prefixes, publish KV events and serve requests"
        );
    }
    interrupt.check()
}

async fn collect(args: &SurveyArgs, interrupt: &Interrupt) -> anyhow::Result<Report> {
    let stop = CancellationToken::new();
    let mut observations = observe(args.engines()?, args.pods()?.as_ref(), &stop)?;
    let (start, duration) = (Instant::now(), args.duration()?);
    let interval = (duration / 15).clamp(PROGRESS_MIN, PROGRESS_MAX);
    let (mut survey, mut warned, mut next_progress) = (Survey::default(), HashSet::new(), start + PROGRESS_MIN);
    output::note(format!(
        "listening for {}; Ctrl-C gives the results so far",
        clock(duration)
    ));
    let (mut next_check, mut last_hope) = (start + CHECK, start);
    while start.elapsed() < duration {
        let next = timeout_at(next_check.min(start + duration), observations.recv());
        match interrupt.or(next).await {
            None | Some(Ok(None)) => break,
            Some(Ok(Some(observation))) => {
                if let Observation::Problem(place, problem) | Observation::Unreachable(place, problem) = &observation
                    && warned.len() < WARNINGS_MAX
                    && warned.insert(problem.clone())
                {
                    output::note(format!("warning: {place}: {problem}"));
                }
                survey.add(start.elapsed().as_secs_f64(), observation);
            }
            Some(Err(_)) => {}
        }
        if Instant::now() >= next_check {
            if !survey.reads_nothing() {
                last_hope = Instant::now();
            } else if last_hope.elapsed() >= PATIENCE {
                output::note("no engine can be read, so the survey ends now");
                break;
            }
            next_check += CHECK;
        }
        if Instant::now() >= next_progress {
            next_progress += interval;
            let so_far = progress(&survey.report(start.elapsed().as_secs_f64()));
            output::note(format!("{} of {}: {so_far}", clock(start.elapsed()), clock(duration)));
        }
    }
    stop.cancel();
    let (duration_s, end) = (start.elapsed().as_secs_f64(), Instant::now() + ENDING);
    while let Ok(Some(observation)) = timeout_at(end, observations.recv()).await {
        // The report is about the current caches.
        if !matches!(observation, Observation::Gone(_)) {
            survey.add(duration_s, observation);
        }
    }
    Ok(survey.report(duration_s))
}

fn progress(report: &Report) -> String {
    let workers: usize = report.pools.iter().map(|pool| pool.workers).sum();
    let results = report
        .pools
        .iter()
        .filter_map(|pool| Some((pool.routing?.tokens, pool.computed_tokens)));
    match results.reduce(|sum, pool| (sum.0.saturating_add(pool.0), sum.1.saturating_add(pool.1))) {
        Some((avoidable, computed)) => {
            let percent = 100.0 * avoidable as f64 / computed as f64;
            format!("{percent:.0} % of the prefill that was read was avoidable by routing (workers: {workers})")
        }
        None => format!("no block was stored yet (workers: {workers})"),
    }
}

fn clock(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

fn print(report: &Report) {
    for part in report.parts() {
        output::line("");
        match part {
            Part::Heading(text) | Part::Verdict(text) | Part::Text(text) => output::line(text),
            Part::Doubts(notes) => notes.iter().for_each(|note| output::line(format!("- {note}"))),
            Part::Table(rows) => output::table(&rows.into_iter().map(|(cells, _)| cells).collect::<Vec<_>>()),
        }
    }
}
