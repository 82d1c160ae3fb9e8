//! Signals of a process: SIGINT, SIGTERM and, for the children of `cairn up`, the end of standard input request a shutdown.
//! SIGHUP doesn't end a role.

use std::io::Read;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Name of a shutdown request by the parent process.
const STDIN_CLOSED: &str = "end of standard input";

/// Keeps SIGHUP from ending this process, even before the credentials are loaded. Credentials are read again at each
/// SIGHUP by [`cairn_net::security::Credentials::watch`].
pub fn survive_hangup() -> std::io::Result<()> {
    // The handler stays installed after this receiver is dropped.
    signal(SignalKind::hangup()).map(drop)
}

/// Receives shutdown requests.
pub struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    stdin_closed: Option<mpsc::Receiver<()>>,
}

impl ShutdownSignals {
    /// Installs the signal handlers; with `watch_stdin` the end of standard input is a shutdown request too.
    pub fn listen(watch_stdin: bool) -> std::io::Result<Self> {
        let stdin_closed = watch_stdin.then(|| {
            let (closed, receiver) = mpsc::channel(1);
            std::thread::spawn(move || {
                let mut buffer = [0u8; 256];
                while matches!(std::io::stdin().lock().read(&mut buffer), Ok(n) if n > 0) {}
                // Fails only if the receiver is dropped: the process is exiting already.
                let _ = closed.blocking_send(());
            });
            receiver
        });
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            stdin_closed,
        })
    }

    /// Waits for the next shutdown request and returns the signal's name.
    pub async fn next(&mut self) -> &'static str {
        let stdin_closed = async {
            match &mut self.stdin_closed {
                Some(receiver) => receiver.recv().await,
                None => std::future::pending().await,
            }
        };
        let request = tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            _ = stdin_closed => STDIN_CLOSED,
        };
        if request == STDIN_CLOSED {
            // Standard input closes once; any later request is a signal.
            self.stdin_closed = None;
        }
        request
    }
}
