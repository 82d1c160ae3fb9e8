//! Reads the credential files again when they change.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Credentials;
use super::credentials::Shared;
use super::reloaded::{Reload, Reread};

/// Time between two looks at the files.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time after which changed files must be the same, so that half a file, or a certificate without its key, isn't used.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// Values of single settings, by the setting's name.
type BySetting<T> = [(&'static str, T)];

impl Credentials {
    /// Reads the files again when the content changes, and at SIGHUP, for as long as a clone of these credentials
    /// exists. Invalid content is logged once. Old certificates then stay in force, but a token only while its file lists
    /// it. The files of [`Credentials::watch_files`] are read again too.
    ///
    /// `report` is called immediately and after each change. The arguments are whether changed files are rejected, the
    /// number of tokens in force, and the Unix time in seconds at which certificates end. Needs a tokio runtime.
    pub fn watch(&self, report: impl Fn(bool, &BySetting<usize>, &BySetting<u64>) + Send + 'static) {
        self.shared.report(&report);
        let hangup = signal(SignalKind::hangup()).inspect_err(
            |error| tracing::warn!(%error, "SIGHUP can't be received; files are still read when they change"),
        );
        tokio::spawn(watch(Arc::downgrade(&self.shared), hangup.ok(), report));
    }
}

impl Shared {
    fn report(&self, report: &impl Fn(bool, &BySetting<usize>, &BySetting<u64>)) {
        let is_refused = self.watched().iter().any(|files| !files.refused().is_empty());
        report(
            is_refused,
            &self.tokens.current().counts(),
            &self.files.current().tls.ends,
        );
    }
}

async fn hung_up(hangup: &mut Option<Signal>) {
    match hangup {
        Some(signal) => {
            signal.recv().await;
        }
        None => std::future::pending().await,
    }
}

async fn watch(
    credentials: Weak<Shared>,
    mut hangup: Option<Signal>,
    report: impl Fn(bool, &BySetting<usize>, &BySetting<u64>) + Send + 'static,
) {
    let mut pause = INTERVAL;
    loop {
        let at_once = tokio::select! {
            () = tokio::time::sleep(pause) => false,
            () = hung_up(&mut hangup) => true,
        };
        let Some(watched) = credentials.upgrade().map(|shared| shared.watched()) else {
            return;
        };
        if watched.is_empty() {
            continue;
        }
        // The files may be on a network file system that doesn't respond.
        let Ok(rereads) = tokio::task::spawn_blocking(move || reread(&watched, at_once)).await else {
            return;
        };
        pause = match rereads.contains(&Reread::Unsettled) {
            true => SETTLE_TIME,
            false => INTERVAL,
        };
        rereads.iter().for_each(Reread::log);
        let has_changed = |reread: &Reread| matches!(reread, Reread::Loaded(_) | Reread::Refused(_));
        if rereads.iter().any(has_changed) {
            let Some(shared) = credentials.upgrade() else { return };
            shared.report(&report);
        } else if at_once {
            tracing::info!("SIGHUP: no file with credentials has changed");
        }
    }
}

fn reread(watched: &[Arc<dyn Reload>], at_once: bool) -> Vec<Reread> {
    watched.iter().map(|files| files.reread(at_once)).collect()
}
