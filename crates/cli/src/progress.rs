//! Progress of long work: a bar on standard error if that is a terminal, or else lines on request.

use std::io::{IsTerminal, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time before the bar appears.
const DELAY: Duration = Duration::from_secs(2);
/// Interval between two updates of the bar.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between two lines without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Width of the bar in characters.
const WIDTH: u64 = 40;
/// Moves to the start of the line, and erases the line.
const CLEAR_LINE: &str = "\r\x1b[K";
/// A narrow terminal cuts the text off instead of adding a line with each update.
const WITHOUT_WRAPPING: &str = "\x1b[?7l";
const WITH_WRAPPING: &str = "\x1b[?7h";

/// Progress of one task. The bar disappears when this is dropped.
pub struct Progress {
    task: Mutex<String>,
    /// Steps of the whole task; `None` if nobody knows.
    total: Option<u64>,
    done: AtomicU64,
    started: Instant,
    /// When the bar was drawn last.
    drawn: Mutex<Option<Instant>>,
    is_terminal: bool,
    is_logged: bool,
}

impl Progress {
    /// A bar that is full after `total` steps.
    #[must_use]
    pub fn new(task: impl Into<String>, total: u64) -> Self {
        Self::start(task.into(), Some(total.max(1)))
    }

    /// A counter for a task of unknown length. The task's name ends with what is counted.
    #[must_use]
    pub fn counter(task: impl Into<String>) -> Self {
        Self::start(task.into(), None)
    }

    fn start(task: String, total: Option<u64>) -> Self {
        Self {
            task: Mutex::new(task),
            is_logged: false,
            total,
            done: AtomicU64::new(0),
            started: Instant::now(),
            drawn: Mutex::new(None),
            is_terminal: std::io::stderr().is_terminal(),
        }
    }

    /// Also shows the progress without a terminal, as a line now and then.
    #[must_use]
    pub fn logged(mut self) -> Self {
        self.is_logged = true;
        self
    }

    /// Names the part of the task that begins now.
    pub fn rename(&self, task: String) {
        if let Ok(mut name) = self.task.lock() {
            *name = task;
        }
    }

    /// Counts `steps` more as done.
    pub fn add(&self, steps: u64) {
        let done = self.done.fetch_add(steps, Ordering::Relaxed) + steps;
        if !(self.is_terminal || self.is_logged) || self.started.elapsed() < DELAY {
            return;
        }
        let Ok(mut drawn) = self.drawn.try_lock() else {
            return;
        };
        let interval = if self.is_terminal {
            UPDATE_INTERVAL
        } else {
            LINE_INTERVAL
        };
        if drawn.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        *drawn = Some(Instant::now());
        let text = self.text(done);
        if !self.is_terminal {
            return crate::output::note(text);
        }
        let _ = write!(
            std::io::stderr().lock(),
            "{CLEAR_LINE}{WITHOUT_WRAPPING}{text}{WITH_WRAPPING}"
        );
    }

    fn text(&self, done: u64) -> String {
        let task = self.task.lock().map(|task| task.clone()).unwrap_or_default();
        let Some(total) = self.total else {
            return format!("{task}: {done}");
        };
        let left = self.started.elapsed().as_secs_f64() * total.saturating_sub(done) as f64 / done.max(1) as f64;
        let filled = (done * WIDTH / total).min(WIDTH) as usize;
        format!(
            "{task}: {:3} %, about {left:.0} s left [{}{}]",
            (done * 100 / total).min(100),
            "#".repeat(filled),
            " ".repeat(WIDTH as usize - filled),
        )
    }

    /// Clears the bar.
    pub fn clear(&self) {
        let drawn = self.drawn.lock().ok().and_then(|mut drawn| drawn.take());
        if drawn.is_some() && self.is_terminal {
            let _ = write!(std::io::stderr().lock(), "{CLEAR_LINE}");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}
