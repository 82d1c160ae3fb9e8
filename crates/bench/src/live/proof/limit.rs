//! What ends a proof early: Ctrl-C, or the time limit.

use std::time::Duration;

use cairn_cli::interrupt::Interrupt;
use cairn_fleet::engine_model::Micros;
use tokio::time::{Instant, sleep_until};

/// Why a proof has ended early.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Stopped {
    #[error("the command was interrupted")]
    Interrupted,
    #[error("--time-limit was reached")]
    OutOfTime,
}

/// The limit of the whole command.
pub struct Limit {
    interrupt: Interrupt,
    deadline: Option<Instant>,
}

impl Limit {
    /// The `time` counts from now.
    pub fn new(interrupt: Interrupt, time: Option<Micros>) -> Self {
        Self {
            interrupt,
            deadline: time.map(|time| Instant::now() + Duration::from_micros(time.0)),
        }
    }

    /// `None` without a time limit.
    pub fn left(&self) -> Option<Duration> {
        Some(self.deadline?.duration_since(Instant::now()))
    }

    pub fn is_reached(&self) -> bool {
        self.interrupt.is_requested() || self.left() == Some(Duration::ZERO)
    }

    /// Waits until the command has to end.
    pub async fn reached(&self) -> Stopped {
        let deadline = async {
            match self.deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        match self.interrupt.or(deadline).await {
            Some(()) => Stopped::OutOfTime,
            None => Stopped::Interrupted,
        }
    }

    /// Runs `work`, unless the command has to end first.
    pub async fn or<T>(&self, work: impl Future<Output = T>) -> Result<T, Stopped> {
        tokio::select! {
            biased;
            cause = self.reached() => Err(cause),
            done = work => Ok(done),
        }
    }
}
