//! `cairn trial`: lets Cairn and a rival take turns on a running fleet, and reports which one met the SLOs more often.
//! With `--standby`, Cairn has all turns.
//!
//! The command holds a lease at each router, and `cairn-trial` has the statistics (ADR 37).

mod args;
mod changes;
mod experiment;
mod files;
mod fleet;
mod parts;
mod rejections;
mod routers;
mod watched;

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output::counted;
use cairn_cli::{block_on, output};
use cairn_router::trial::{Page, Poll};
use cairn_trial::{Report, Trial, TrialState};

pub use self::args::TrialArgs;
use self::changes::Changes;
use self::experiment::Experiment;
use self::files::Files;
use self::parts::{Parts, Round};
use self::routers::Routers;
use self::watched::Watched;

/// Several polls fit into a lease, so one that is lost costs nothing.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The traffic is watched for this share of the duration, within the bounds below, to choose the slices.
const WATCHED_ONE_IN: u64 = 15;
/// In this time, all routers have named each other.
const WATCH_MS_MIN: u64 = 4_000;
const WATCH_MS_MAX: u64 = 120_000;

/// Runs the command.
pub fn run(args: &TrialArgs) -> anyhow::Result<()> {
    args.check()?;
    let standby = args.standby_run()?;
    let mut session = Session {
        args,
        routers: Routers::new(&args.access, block_on(args.access.live_routers(&args.router))?.up),
        parts: Parts::default(),
        files: Files::new(args)?,
        interrupt: Interrupt::watch_with_hangup()?,
        started: Instant::now(),
        poll: Poll {
            id: rand::random(),
            pool: standby
                .as_ref()
                .map(|run| run.design().pool.clone())
                .or(args.pool.clone()),
            against: args.against().into(),
            slos_ms: args.slos_ms(standby.as_ref()),
            now_ms: 0,
            turns: Vec::new(),
            spare: Vec::new(),
            received: None,
            is_last: false,
        },
        standby,
    };
    let report = block_on(session.run())?;
    let saved = session.files.save(&report);
    match args.json {
        true => output::line(report.json().to_string()),
        false => output::line(report.text().trim_end()),
    }
    saved?;
    output::note(format!("saved in {}", session.files.names()));
    if report.standby_reference.is_some() && report.standby.is_none() {
        let routers = String::from_iter(args.router.iter().map(|url| format!(" --router {url}")));
        let file = session.files.json_path().display();
        output::note(format!(
            "next: cairn trial{routers} --standby {file} --html standby.html"
        ));
    }
    match report.last_state() {
        TrialState::Complete | TrialState::Running => Ok(()),
        TrialState::Stopped(stop) => {
            bail!("the trial has stopped, and the routers are back at their configuration. {stop}")
        }
        TrialState::Interrupted(cause) => bail!("the trial was interrupted: {cause}"),
    }
}

/// One run of the command.
struct Session<'a> {
    args: &'a TrialArgs,
    routers: Routers<'a>,
    parts: Parts,
    files: Files,
    interrupt: Interrupt,
    started: Instant,
    /// The next poll.
    poll: Poll,
    /// The run of `--standby`, until it begins.
    standby: Option<Trial>,
}

impl Session<'_> {
    async fn run(&mut self) -> anyhow::Result<Report> {
        let mut experiment = self.prepare().await;
        let ending = match &mut experiment {
            Ok(experiment) => self.take_turns(experiment).await,
            Err(_) => TrialState::Running,
        };
        // A router that misses this ends its lease by itself.
        (self.poll.turns, self.poll.is_last) = (Vec::new(), true);
        let last = self.round().await;
        self.files.finish_saving().await;
        let mut experiment = experiment?;
        experiment.add(&last, &self.parts);
        Ok(experiment.report(&self.parts, last.at_ms, &ending))
    }

    /// Checks the routers and the fleet, and watches the traffic. No request is routed in another way yet.
    async fn prepare(&mut self) -> anyhow::Result<Experiment> {
        let mut round = self.round().await;
        round.check_all_responded()?;
        let first: Page = round.pages.first().context("name a router with --router")?.clone();
        self.poll.pool = Some(first.pool.clone());
        if self.standby.is_none() {
            self.args.design(&first)?;
            fleet::Fleet::new(&first, self.args.spare)?;
        }
        let watch_ms = match self.args.slice.is_some() || self.standby.is_some() {
            true => WATCH_MS_MIN,
            false => (self.args.duration_ms() / WATCHED_ONE_IN).clamp(WATCH_MS_MIN, WATCH_MS_MAX),
        };
        output::note(format!(
            "watching the traffic of {} for {} s",
            first.pool,
            watch_ms / 1_000
        ));
        let mut watched = Watched::default();
        // A change that prevents the run ends the wait.
        while self.now_ms() < watch_ms && (self.args.accept_changes || !changes::has_immediate(&round.pages)) {
            self.pause().await;
            ensure!(!self.interrupt.is_requested(), "interrupted before the trial began");
            round = self.round().await;
            round.check_all_responded()?;
            watched.add(std::mem::take(&mut round.ended));
            if self.now_ms() >= WATCH_MS_MIN {
                self.routers.check_complete(&round, &self.parts)?;
            }
        }
        let mut changes = Changes::default();
        changes.add(&round.pages);
        changes.confirm(self.args.accept_changes, self.standby.is_some())?;
        let mut experiment = match self.standby.take() {
            Some(run) => Experiment::standby(run, &round, &watched, self.now_ms())?,
            None => Experiment::new(self.args, &round, &watched, &self.parts, self.now_ms())?,
        };
        experiment.changes = changes;
        output::note(experiment.plan_in_words(&counted(self.parts.count() as u64, "router")));
        output::note(format!(
            "the results so far go to {}; Ctrl-C ends the trial",
            self.files.names()
        ));
        Ok(experiment)
    }

    async fn take_turns(&mut self, experiment: &mut Experiment) -> TrialState {
        loop {
            (self.poll.turns, self.poll.spare) = (experiment.turns(self.now_ms()), experiment.spare());
            let round = self.round().await;
            let now_ms = round.at_ms;
            experiment.add(&round, &self.parts);
            if let Some(ending) = experiment.ending(&self.parts, now_ms) {
                return ending;
            }
            if self.files.is_due().await {
                let report = experiment.report(&self.parts, now_ms, &TrialState::Running);
                experiment.tell_progress(&report);
                // The pairs of a router that has only missed this poll will count again.
                if let Some(cause) = report
                    .dead_end()
                    .filter(|_| self.parts.unheard(now_ms).next().is_none())
                {
                    return TrialState::Interrupted(cause);
                }
                self.files.start_saving(report);
            }
            self.pause().await;
            if self.interrupt.is_requested() {
                return experiment.interrupted(self.now_ms());
            }
        }
    }

    /// Polls all routers at once.
    async fn round(&mut self) -> Round {
        let results = self.routers.poll(&self.poll, self.started, &self.parts).await;
        self.parts.add(results, self.now_ms())
    }

    /// Waits for the time of the next round.
    async fn pause(&self) {
        let into_interval = Duration::from_millis(self.now_ms() % POLL_INTERVAL.as_millis() as u64);
        self.interrupt
            .or(tokio::time::sleep(POLL_INTERVAL - into_interval))
            .await;
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}
