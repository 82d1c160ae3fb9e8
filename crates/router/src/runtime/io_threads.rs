//! I/O threads: one single-threaded runtime per core, each with separate connections to clients and to engines.
//!
//! A request stays on the I/O thread of the client's connection from the first byte to the last. Meanwhile, the request
//! waits for no lock, wakes no other thread and moves no cache line to another core.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;

thread_local! {
    static NUMBER: Cell<usize> = const { Cell::new(0) };
}

/// Maximum number of I/O threads that a configuration may set.
pub(crate) const IO_THREADS_MAX: usize = 256;

/// Period of the keep-alive timer: shorter than the time that a client has for a request's head.
const TICK: Duration = Duration::from_secs(2);

/// Keeps a timer armed that is due before the timeouts of request heads. Arming a timer that is due before all others
/// wakes the runtime's thread by a system call, even from that thread itself. Without this task, each request head
/// would cause such a call.
async fn tick() {
    let mut ticks = tokio::time::interval(TICK);
    loop {
        ticks.tick().await;
    }
}

/// Number of the current I/O thread, from 1; 0 on every other thread.
pub(crate) fn current() -> usize {
    NUMBER.get()
}

/// The running I/O threads, which stop on drop.
pub(crate) struct IoThreads {
    threads: Vec<IoThread>,
    shutdown: CancellationToken,
}

struct IoThread {
    runtime: Handle,
    connections: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

/// Counts one client connection on an I/O thread until dropped.
pub(crate) struct ConnectionSlot {
    connections: Arc<AtomicUsize>,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Number of I/O threads for a configured number; 0 means one per core.
pub(crate) fn count(configured: usize) -> usize {
    let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    if configured == 0 {
        cores().min(IO_THREADS_MAX)
    } else {
        configured
    }
}

impl IoThreads {
    /// Starts `count` I/O threads.
    ///
    /// # Errors
    /// The system provides no further thread or file descriptor.
    pub(crate) fn start(count: usize) -> std::io::Result<Self> {
        let shutdown = CancellationToken::new();
        let mut threads = Vec::with_capacity(count);
        for number in 1..=count {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let handle = runtime.handle().clone();
            let until = shutdown.clone();
            let thread = std::thread::Builder::new()
                .name(format!("io-{number}"))
                .spawn(move || {
                    NUMBER.set(number);
                    runtime.spawn(tick());
                    runtime.block_on(until.cancelled());
                    // Doesn't wait for encodes on blocking threads.
                    runtime.shutdown_background();
                })?;
            threads.push(IoThread {
                runtime: handle,
                connections: Arc::new(AtomicUsize::new(0)),
                thread: Some(thread),
            });
        }
        Ok(Self { threads, shutdown })
    }

    /// Takes a slot on the I/O thread with the fewest connections.
    pub(crate) fn assign(&self) -> (&Handle, ConnectionSlot) {
        let thread = self
            .threads
            .iter()
            .min_by_key(|thread| thread.connections.load(Ordering::Relaxed))
            .expect("there is at least one I/O thread");
        thread.connections.fetch_add(1, Ordering::Relaxed);
        let slot = ConnectionSlot {
            connections: Arc::clone(&thread.connections),
        };
        (&thread.runtime, slot)
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        self.shutdown.cancel();
        for thread in &mut self.threads {
            if let Some(thread) = thread.thread.take() {
                // An I/O thread never blocks, so this returns at once. A panic of the thread was already reported.
                let _ = thread.join();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_spread_over_threads_and_stay_there() {
        let threads = IoThreads::start(3).unwrap();
        let mut slots = Vec::new();
        let mut seen = Vec::new();
        for _ in 0..6 {
            let (runtime, slot) = threads.assign();
            slots.push(slot);
            seen.push(
                runtime
                    .spawn(async { (current(), tokio::spawn(async { current() }).await.unwrap()) })
                    .await
                    .unwrap(),
            );
        }
        assert!(seen.iter().all(|(here, spawned)| here == spawned && *here > 0));
        let mut counts = [0; 4];
        seen.iter().for_each(|(here, _)| counts[*here] += 1);
        assert_eq!(counts, [0, 2, 2, 2]);
        slots.remove(1);
        let (runtime, _slot) = threads.assign();
        assert_eq!(runtime.spawn(async { current() }).await.unwrap(), seen[1].0);
        assert_eq!(current(), 0);
    }
}
