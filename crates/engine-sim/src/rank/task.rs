//! The task of one rank, or of all ranks in lockstep. The task runs the models in real time and sleeps until the next
//! command or step.

use std::time::Duration;

use cairn_fleet::engine_model::{InvalidModel, Micros, StepOutcome, step_together};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::scheduler::Scheduler;
use super::{COMMANDS_MAX, Command, Rank, RankSetup};

/// Maximum number of commands between two model steps, so that many commands can't stall the model.
const COMMANDS_PER_TURN: usize = 256;

/// Starts ranks that step together. `speed` is relative to the simulated hardware; with 0, responses take no time.
pub(crate) fn spawn(
    setups: Vec<RankSetup>,
    speed: f64,
    shutdown: CancellationToken,
) -> Result<Vec<Rank>, InvalidModel> {
    let ((commands, queue), pace) = (mpsc::channel(COMMANDS_MAX), if speed > 0.0 { speed } else { 1.0 });
    let start = |(at, setup)| Scheduler::new(setup, pace, (commands.clone(), at));
    let (ranks, handles): (Vec<_>, Vec<_>) = setups.into_iter().enumerate().map(start).collect::<Result<_, _>>()?;
    let task = Task {
        outcomes: vec![StepOutcome::default(); ranks.len()],
        ranks,
        pace,
        started: Instant::now(),
        paused: None,
        skipped: Duration::ZERO,
        wakeup: None,
    };
    tokio::spawn(task.run(queue, shutdown));
    Ok(handles)
}

struct Task {
    ranks: Vec<Scheduler>,
    /// One for each rank; empty between two steps.
    outcomes: Vec<StepOutcome>,
    pace: f64,
    started: Instant,
    paused: Option<Instant>,
    /// Total real time of earlier pauses.
    skipped: Duration,
    wakeup: Option<Micros>,
}

impl Task {
    async fn run(mut self, mut queue: mpsc::Receiver<(usize, Command)>, shutdown: CancellationToken) {
        loop {
            let wake = self.wakeup.filter(|_| self.paused.is_none()).map(|at| self.real(at));
            let first = tokio::select! {
                () = shutdown.cancelled() => return,
                command = queue.recv() => match command {
                    Some(command) => Some(command),
                    None => return,
                },
                () = sleep_until(wake), if wake.is_some() => None,
            };
            self.advance();
            if let Some(command) = first {
                self.apply(command).await;
                for _ in 0..COMMANDS_PER_TURN {
                    let Ok(command) = queue.try_recv() else { break };
                    self.apply(command).await;
                }
                self.advance();
            }
            if self.wakeup.is_some_and(|at| at <= self.now()) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// The current model time.
    fn now(&self) -> Micros {
        let now = self.paused.unwrap_or_else(Instant::now);
        let real = now.duration_since(self.started).saturating_sub(self.skipped);
        Micros::from_seconds(real.as_secs_f64() * self.pace)
    }

    /// Converts model time to real time.
    fn real(&self, at: Micros) -> Instant {
        // One microsecond is added, so that rounding never wakes the task too early.
        self.started + self.skipped + Duration::from_secs_f64(at.as_seconds() / self.pace) + Duration::from_micros(1)
    }

    /// Runs the models up to the current time and delivers the outputs.
    fn advance(&mut self) {
        if self.paused.is_some() {
            return;
        }
        let now = self.now();
        self.wakeup = step_together(&mut self.ranks, now, &mut self.outcomes);
        for (rank, outcome) in self.ranks.iter_mut().zip(&mut self.outcomes) {
            rank.dispatch(std::mem::take(outcome));
        }
    }

    async fn apply(&mut self, (at, command): (usize, Command)) {
        if let Command::Pause(pause) = command {
            self.pause(pause);
        }
        let now = self.now();
        self.ranks[at].apply(now, command).await;
    }

    fn pause(&mut self, pause: bool) {
        match (pause, self.paused) {
            (true, None) => self.paused = Some(Instant::now()),
            (false, Some(since)) => {
                self.skipped += since.elapsed();
                self.paused = None;
            }
            (true, Some(_)) | (false, None) => {}
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
