//! The queue between the threads that log and standard error, so that a reader who stalls can't stop the process.
//!
//! `tracing-appender` limits its queue in lines instead of bytes, drops the newest lines, and gives up a second after the
//! exit begins. Here the oldest lines are dropped, because the last ones say why a process ended.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// Most bytes that wait: several thousand lines of the access log.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// A flush ends when the reader has taken no line for this time.
const STALL_MAX: Duration = Duration::from_secs(3);
/// Longest flush for a reader that is slow, but reads.
const FLUSH_MAX: Duration = Duration::from_secs(20);
/// Longest wait for the message of a panic. The process may abort next, but the thread may also have other requests.
const PANIC_FLUSH_MAX: Duration = Duration::from_millis(100);

static STDERR: OnceLock<Arc<LogQueue>> = OnceLock::new();
static DROPPED: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Writes a line to standard error. In a process with a log, the line follows the log's lines, and this never blocks.
pub fn write_stderr(line: &str) {
    let line = format!("{line}\n").into_bytes();
    match STDERR.get() {
        Some(queue) => queue.push(line),
        None => drop(io::stderr().write_all(&line)),
    }
}

/// Waits until all lines of the log are written, unless its reader has stalled. Call this before the process exits.
pub fn flush_log() {
    if let Some(queue) = STDERR.get() {
        queue.flush(STALL_MAX, FLUSH_MAX);
    }
}

pub(crate) fn register_metric(registry: &mut Registry) {
    registry.register(
        "cairn_log_lines_dropped",
        "Log lines that were lost, because standard error wasn't read in time or couldn't be written",
        DROPPED.clone(),
    );
}

/// Starts the queue of standard error. The messages of panics use it too.
pub(crate) fn start() -> io::Result<Arc<LogQueue>> {
    if let Some(queue) = STDERR.get() {
        return Ok(Arc::clone(queue));
    }
    let started = LogQueue::start(io::stderr(), QUEUED_BYTES_MAX, DROPPED.clone())?;
    let queue = STDERR.get_or_init(|| started);

    let process = std::process::id();
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // A forked process has no thread that writes.
        if std::process::id() != process {
            return default_hook(panic);
        }
        queue.push(describe(panic).into_bytes());
        queue.flush(PANIC_FLUSH_MAX, PANIC_FLUSH_MAX);
    }));
    Ok(Arc::clone(queue))
}

fn describe(panic: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text.push_str(&backtrace.to_string());
    }
    text
}

/// Lines that wait for the thread that writes them.
pub(crate) struct LogQueue {
    state: Mutex<State>,
    line_added: Condvar,
    line_written: Condvar,
    bytes_max: usize,
    dropped: Counter,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`.
    bytes: usize,
    /// Whether a line has left the queue, but isn't written yet.
    is_writing: bool,
    /// Lines that were dropped since the last warning.
    unreported: u64,
}

impl LogQueue {
    fn start(output: impl Write + Send + 'static, bytes_max: usize, dropped: Counter) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self {
            state: Mutex::default(),
            line_added: Condvar::new(),
            line_written: Condvar::new(),
            bytes_max,
            dropped,
        });
        let writer = Arc::clone(&queue);
        std::thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || writer.write_forever(output))?;
        Ok(queue)
    }

    fn push(&self, line: Vec<u8>) {
        let mut state = self.state.lock();
        while state.bytes + line.len() > self.bytes_max
            && let Some(oldest) = state.lines.pop_front()
        {
            state.bytes -= oldest.len();
            state.unreported += 1;
            self.dropped.inc();
        }
        state.bytes += line.len();
        state.lines.push_back(line);
        drop(state);
        self.line_added.notify_one();
    }

    fn flush(&self, stall_max: Duration, time_max: Duration) {
        let end = Instant::now() + time_max;
        let mut state = self.state.lock();
        while state.is_writing || !state.lines.is_empty() {
            let deadline = end.min(Instant::now() + stall_max);
            if self.line_written.wait_until(&mut state, deadline).timed_out() || Instant::now() >= end {
                return;
            }
        }
    }

    /// Each line is one write, so that lines stay whole in a pipe that several processes share.
    fn write_forever(&self, mut output: impl Write) {
        loop {
            let line = self.take_line();
            if output.write_all(&line).is_err() {
                self.dropped.inc();
            }
            if let Some(lines) = self.take_unreported() {
                tracing::warn!(lines, "dropped log lines, because standard error wasn't read in time");
            }
            self.state.lock().is_writing = false;
            self.line_written.notify_all();
        }
    }

    fn take_line(&self) -> Vec<u8> {
        let mut state = self.state.lock();
        loop {
            if let Some(line) = state.lines.pop_front() {
                state.bytes -= line.len();
                state.is_writing = true;
                return line;
            }
            self.line_added.wait(&mut state);
        }
    }

    /// The number of dropped lines to warn of, once the reader has caught up.
    fn take_unreported(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let is_due = state.lines.is_empty() && state.unreported > 0;
        is_due.then(|| std::mem::take(&mut state.unreported))
    }
}

/// `tracing-subscriber` writes each event with one call.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};

    use super::*;

    const FOREVER: Duration = Duration::from_secs(600);

    /// Blocks until the test takes the line, and fails once the test has dropped its end.
    struct Pipe(SyncSender<Vec<u8>>);

    impl Write for Pipe {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.send(line.to_vec()).map_err(io::Error::other)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn stalled_reader_gets_the_last_lines_and_rest_is_counted() {
        let (pipe, reader) = sync_channel(0);
        let queue = LogQueue::start(Pipe(pipe), 10, Counter::default()).unwrap();
        for number in 0..100 {
            queue.push(vec![number]);
        }
        queue.flush(Duration::from_millis(10), FOREVER);

        let reading =
            std::thread::spawn(move || Vec::from_iter(reader.iter().flatten().take_while(|line| *line != 99)));
        queue.flush(FOREVER, FOREVER);

        let before_last = reading.join().unwrap();
        assert!(
            before_last.ends_with(&[90, 91, 92, 93, 94, 95, 96, 97, 98]),
            "{before_last:?}"
        );
        assert!(before_last.len() <= 10, "{before_last:?}");
        assert_eq!(queue.dropped.get(), 99 - before_last.len() as u64);
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted() {
        let (pipe, reader) = sync_channel(0);
        drop(reader);
        let queue = LogQueue::start(Pipe(pipe), 10, Counter::default()).unwrap();
        queue.push(vec![1]);
        queue.push(vec![2]);
        queue.flush(FOREVER, FOREVER);
        assert_eq!(queue.dropped.get(), 2);
    }
}
