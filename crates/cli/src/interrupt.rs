//! Ctrl-C during a long command: the first ends the command with a partial result, the second ends the process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

use crate::output;

/// Exit status of a process that SIGINT ended, as reported by shells.
const EXIT_STATUS: i32 = 130;

/// Whether the user wants the command to end.
#[derive(Clone, Default)]
pub struct Interrupt(Arc<State>);

#[derive(Default)]
struct State {
    is_requested: AtomicBool,
    requested: Notify,
}

impl Interrupt {
    /// Starts to watch for SIGINT and SIGTERM.
    ///
    /// # Errors
    /// If the signal handlers can't be installed.
    pub fn watch() -> anyhow::Result<Self> {
        Self::start(false)
    }

    /// Like [`Interrupt::watch`], but a terminal that closes also ends the command, unless that runs under `nohup`.
    ///
    /// # Errors
    /// If the signal handlers can't be installed.
    pub fn watch_with_hangup() -> anyhow::Result<Self> {
        Self::start(hangup_would_kill())
    }

    fn start(with_hangup: bool) -> anyhow::Result<Self> {
        let interrupt = Self::default();
        let state = interrupt.0.clone();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start the async runtime")?;
        let (mut interrupts, mut terminations, mut hangups) = {
            let _entered = runtime.enter();
            let listen = |kind| signal(kind).context("cannot watch for signals");
            let hangups = with_hangup.then(|| listen(SignalKind::hangup())).transpose()?;
            (
                listen(SignalKind::interrupt())?,
                listen(SignalKind::terminate())?,
                hangups,
            )
        };
        std::thread::spawn(move || {
            runtime.block_on(async {
                for is_first in [true, false] {
                    tokio::select! {
                        _ = interrupts.recv() => {}
                        _ = terminations.recv() => {}
                        // Both the shell and the kernel send SIGHUP, so the second doesn't end the process.
                        Some(()) = async { hangups.as_mut()?.recv().await }, if is_first => {}
                    }
                    if is_first {
                        state.is_requested.store(true, Ordering::Relaxed);
                        state.requested.notify_waiters();
                        output::note("\nstopping. Press Ctrl-C again to end at once");
                    }
                }
                std::process::exit(EXIT_STATUS);
            });
        });
        Ok(interrupt)
    }

    /// Whether the command should end.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.0.is_requested.load(Ordering::Relaxed)
    }

    /// Runs `work` to completion, or until the command should end: then `work` is dropped, and the result is `None`.
    pub async fn or<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let requested = async {
            let waiting = self.0.requested.notified();
            tokio::pin!(waiting);
            waiting.as_mut().enable();
            // A request before this line notified nobody.
            if !self.is_requested() {
                waiting.await;
            }
        };
        tokio::select! {
            biased;
            () = requested => None,
            done = work => Some(done),
        }
    }

    /// An error if the command was interrupted, so that scripts don't take a partial result for a complete result.
    ///
    /// # Errors
    /// The command was interrupted.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.is_requested(), "interrupted; the results are incomplete");
        Ok(())
    }
}

/// Whether SIGHUP is known not to be ignored. A handler would undo `nohup`.
fn hangup_would_kill() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is the lowest bit.
    mask.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|ignored| ignored & 1 == 0))
}
