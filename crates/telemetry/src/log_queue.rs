//! The queue between the threads that log and standard error, so that a reader who stalls can't stop the process.
//!
//! `tracing-appender` limits its queue in lines instead of bytes, drops the newest lines, and gives up a second after the
//! exit begins. Here the oldest lines are dropped, because the last ones say why a process ended. Lines of the access log go
//! first, and never displace others.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tracing_subscriber::fmt::MakeWriter;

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
pub(crate) fn start() -> io::Result<LineWriter> {
    let writer = |queue: &Arc<LogQueue>| LineWriter {
        queue: Arc::clone(queue),
        is_of_access_log: false,
    };
    if let Some(queue) = STDERR.get() {
        return Ok(writer(queue));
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
    Ok(writer(queue))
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
struct LogQueue {
    state: Mutex<State>,
    line_added: Condvar,
    line_written: Condvar,
    bytes_max: usize,
    dropped: Counter,
}

struct Line {
    text: Vec<u8>,
    is_of_access_log: bool,
}

/// Puts the lines of one kind into a queue.
#[derive(Clone)]
pub(crate) struct LineWriter {
    queue: Arc<LogQueue>,
    is_of_access_log: bool,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Line>,
    /// The size of `lines`.
    bytes: usize,
    /// The number of `lines` that belong to the access log.
    access_lines: usize,
    /// Whether a line has left the queue, but isn't written yet.
    is_writing: bool,
    /// Lines that were dropped since the last warning.
    unreported: u64,
}

impl State {
    fn remove(&mut self, at: usize) -> Option<Vec<u8>> {
        let line = self.lines.remove(at)?;
        self.bytes -= line.text.len();
        self.access_lines -= usize::from(line.is_of_access_log);
        Some(line.text)
    }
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

    fn push(&self, text: Vec<u8>) {
        self.push_line(Line {
            text,
            is_of_access_log: false,
        });
    }

    fn push_line(&self, line: Line) {
        let mut state = self.state.lock();
        state.bytes += line.text.len();
        state.access_lines += usize::from(line.is_of_access_log);
        state.lines.push_back(line);
        while state.bytes > self.bytes_max && state.lines.len() > 1 {
            let mut lines = state.lines.iter();
            let first = lines.position(|line| line.is_of_access_log || state.access_lines == 0);
            state.remove(first.unwrap_or_default());
            state.unreported += 1;
            self.dropped.inc();
        }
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
            if let Some(line) = state.remove(0) {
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
impl<'a> MakeWriter<'a> for LineWriter {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }

    fn make_writer_for(&'a self, event: &tracing::Metadata<'_>) -> Self {
        Self {
            is_of_access_log: event.target() == crate::ACCESS_LOG,
            ..self.clone()
        }
    }
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queue.push_line(Line {
            text: line.to_vec(),
            is_of_access_log: self.is_of_access_log,
        });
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
    fn access_log_displaces_no_other_line() {
        let (pipe, reader) = sync_channel(0);
        let queue = LogQueue::start(Pipe(pipe), 10, Counter::default()).unwrap();
        for number in 0..=200 {
            queue.push_line(Line {
                text: vec![number],
                is_of_access_log: number % 40 != 0,
            });
        }
        let written = reader.iter().flatten().take_while(|line| *line != 200);
        assert_eq!(
            Vec::from_iter(written.filter(|line| line % 40 == 0)),
            [0, 40, 80, 120, 160]
        );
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
