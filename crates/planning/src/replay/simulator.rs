//! Runs the single simulations of a search, and shows how much of the search is left.
//!
//! The number of simulations in a search is unknown in advance. So each part gets a share of the progress by the
//! expected number. A part that needs more slows down, and a part that needs fewer adds the remainder at the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_cli::interrupt::Interrupt;
use cairn_cli::output::counted;
use cairn_cli::progress::Progress;
use cairn_replay::trace::Trace;
use cairn_replay::{Options, Run};
use cairn_routing::PolicyConfig;

use super::run::{in_parallel, until_interrupted};

/// Steps of the whole progress.
const STEPS: u64 = 1 << 32;
/// A simulation takes at most the remaining progress steps divided by this number.
const RUNS_LEFT_MIN: u64 = 3;
/// Expected simulations before a search has been divided.
const RUNS: u64 = 50;

/// A part of a search.
pub struct Simulator<'a> {
    pub trace: &'a Trace,
    pub threads: usize,
    pub interrupt: &'a Interrupt,
    progress: Arc<Progress>,
    /// The simulations of all parts.
    started: Arc<AtomicU64>,
    steps_left: AtomicU64,
    runs_left: AtomicU64,
}

/// The expected effort of a part of a search.
#[derive(Clone, Copy)]
pub struct Effort {
    pub runs: u64,
    /// The requests of each.
    pub requests: usize,
}

impl<'a> Simulator<'a> {
    pub fn new(trace: &'a Trace, threads: usize, interrupt: &'a Interrupt) -> Self {
        Self {
            trace,
            threads,
            interrupt,
            progress: Arc::new(Progress::new("", STEPS).logged()),
            started: Arc::default(),
            steps_left: STEPS.into(),
            runs_left: RUNS.into(),
        }
    }

    /// Divides all that is left of this part.
    pub fn stages<const N: usize>(&self, efforts: [Effort; N]) -> [Self; N] {
        let weight = |effort: &Effort| effort.runs * effort.requests as u64;
        let (steps, all) = (
            self.steps_left.swap(0, Ordering::Relaxed),
            efforts.iter().map(weight).sum(),
        );
        efforts.map(|effort| self.part(share(steps, weight(&effort), all), effort.runs))
    }

    /// Does all that is left of this part: the `work` for each item, in parallel. `runs` gives the expected simulations
    /// of an item.
    pub fn each<T: Sync, R: Send + Sync>(
        &self,
        items: &[T],
        runs: impl Fn(&T) -> u64 + Sync,
        work: impl Fn(&Self, &T) -> anyhow::Result<R> + Sync,
    ) -> anyhow::Result<Vec<R>> {
        let (steps, all) = (
            self.steps_left.swap(0, Ordering::Relaxed),
            items.iter().map(&runs).sum(),
        );
        in_parallel(items, self.threads, self.interrupt, |item| {
            work(&self.part(share(steps, runs(item), all), runs(item)), item)
        })
    }

    fn part(&self, steps: u64, runs: u64) -> Self {
        Self {
            progress: self.progress.clone(),
            started: self.started.clone(),
            steps_left: steps.into(),
            runs_left: runs.into(),
            ..*self
        }
    }

    /// One simulation with the first seed. An interruption is an error.
    pub fn one(&self, task: &str, config: &PolicyConfig, options: &Options) -> anyhow::Result<Run> {
        self.one_of(self.trace, task, config, options)
    }

    /// The same for another trace.
    pub fn one_of(&self, trace: &Trace, task: &str, config: &PolicyConfig, options: &Options) -> anyhow::Result<Run> {
        self.interrupt.check()?;
        let number = self.started.fetch_add(1, Ordering::Relaxed) + 1;
        let engines = counted(options.engines, "engine");
        self.progress.rename(format!("simulation {number} ({task}, {engines})"));
        let runs = self.runs_left.load(Ordering::Relaxed).max(RUNS_LEFT_MIN);
        let steps = self.steps_left.load(Ordering::Relaxed) / runs;
        self.runs_left.store(runs - 1, Ordering::Relaxed);
        self.steps_left.fetch_sub(steps, Ordering::Relaxed);
        let requests = options
            .stretch
            .as_ref()
            .map_or(trace.rows.len(), |stretch| stretch.sent.len());
        let mut added = 0;
        let run = until_interrupted(trace, (config, 1), options, self.interrupt, |done| {
            let due = share(steps, done.min(requests) as u64, requests as u64).max(added);
            // Without any progress, there is no estimate of the time that is left.
            if due > added {
                self.progress.add(due - std::mem::replace(&mut added, due));
            }
        })?;
        self.progress.add(steps - added);
        self.interrupt.check().map(|()| run)
    }

    /// Removes the progress from the terminal.
    pub fn clear(&self) {
        self.progress.clear();
    }
}

impl Drop for Simulator<'_> {
    fn drop(&mut self) {
        // The last part ends after the report.
        let steps = *self.steps_left.get_mut();
        if steps > 0 && Arc::strong_count(&self.progress) > 1 && !self.interrupt.is_requested() {
            self.progress.add(steps);
        }
    }
}

fn share(steps: u64, part: u64, all: u64) -> u64 {
    (u128::from(steps) * u128::from(part) / u128::from(all.max(1))) as u64
}
