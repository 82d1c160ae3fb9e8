//! Progress of long work: a bar on standard error if that is a terminal, or else lines on request.

use std::io::IsTerminal;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Time before the bar appears.
const DELAY: Duration = Duration::from_secs(2);
/// Interval between two lines without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Progress of one task. The bar disappears when this is dropped.
pub struct Progress {
    bar: ProgressBar,
    /// When the bar appears, or the next line.
    due: Mutex<Instant>,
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
            bar: ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden()).with_message(task),
            due: Mutex::new(Instant::now() + DELAY),
            is_terminal: std::io::stderr().is_terminal(),
            is_logged: false,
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
        self.bar.set_message(task);
    }

    /// Counts `steps` more as done.
    pub fn add(&self, steps: u64) {
        self.bar.inc(steps);
        let Ok(mut due) = self.due.try_lock() else { return };
        if Instant::now() < *due || !self.bar.is_hidden() {
            return;
        }

        if self.is_terminal {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
            self.draw(
                self.bar
                    .length()
                    .map_or("{msg}: {pos}", |_| "{msg}: {percent:>3} %, about {eta} left {wide_bar}"),
            );
        } else if self.is_logged {
            *due = Instant::now() + LINE_INTERVAL;
            let percent = 100 * self.bar.position() / self.bar.length().unwrap_or(u64::MAX);
            let left_s = self.bar.eta().as_secs();
            crate::output::note(format!(
                "{}: {:3} %, about {left_s} s left",
                self.bar.message(),
                percent.min(100)
            ));
        }
    }

    /// Clears the bar until the next step.
    pub fn clear(&self) {
        self.draw("");
        self.bar.set_draw_target(ProgressDrawTarget::hidden());
    }

    fn draw(&self, template: &str) {
        self.bar
            .set_style(ProgressStyle::with_template(template).expect("the templates are valid"));
        self.bar.force_draw();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}
