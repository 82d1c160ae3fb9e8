//! Restarts Raft on this node after a full disk stopped it.
//!
//! After a failed write neither the log database nor openraft can continue. The replicated state stays in memory, so
//! that reads go on. Once there is space, the log is opened again and Raft restarts.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::{CLOSE_TIMEOUT, Core, Inner, OpenError, RunState, contact, open_log, start_raft};
use crate::directory::require_free_bytes;
use crate::log::{LogStore, WeakLog};

/// Watches Raft until it ends for good or the member is dropped.
pub(super) async fn run(member: Weak<Inner>) {
    loop {
        let Some(mut metrics) = member.upgrade().map(|inner| inner.raft().metrics()) else {
            return;
        };
        let error = match metrics.wait_for(|metrics| metrics.running_state.is_err()).await {
            Ok(metrics) => metrics.running_state.as_ref().err().map(ToString::to_string),
            Err(_) => None,
        };
        let error = error.unwrap_or_else(|| "Raft has ended".to_owned());
        let Some(inner) = member.upgrade() else { return };
        let closing = inner.closing.load(Ordering::SeqCst);
        let log = inner.core.write().log.take_if(|log| !closing && log.is_disk_full());
        let Some(log) = log else {
            inner.run_state.send_replace(RunState::Stopped(error));
            return;
        };
        let dir = inner.options.dir.display();
        tracing::error!(%dir, error, "the disk is full; this node accepts no writes until there is space, reads continue");
        let reason = format!("the disk that holds {dir} is full; free some space, then the node continues by itself");
        inner.run_state.send_replace(RunState::DiskFull(reason));
        let (closed, retry) = (log.downgrade(), inner.options.full_disk_retry);
        drop((log, inner));
        wait_until_closed(&closed).await;
        if !restart_when_possible(&member, retry).await {
            return;
        }
    }
}

/// The database can't be opened again while a task of the ended Raft still has a handle.
async fn wait_until_closed(log: &WeakLog) {
    let begun = Instant::now();
    while !log.is_closed() && begun.elapsed() < CLOSE_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns whether Raft runs again.
async fn restart_when_possible(member: &Weak<Inner>, retry: Duration) -> bool {
    loop {
        tokio::time::sleep(retry).await;
        let Some(inner) = member.upgrade() else { return false };
        if inner.closing.load(Ordering::SeqCst) {
            return false;
        }
        // The state machine task of the ended Raft may still apply entries.
        if inner.machine.has_other_handles() {
            continue;
        }
        match restart(&inner).await {
            Ok(()) => {
                tracing::info!("the disk has space again; this node accepts writes");
                inner.run_state.send_replace(RunState::Running);
                return true;
            }
            Err(error) if error.is_full_disk() => tracing::debug!(%error, "the disk is still full"),
            Err(error) => {
                tracing::error!(%error, "can't continue after the disk was full");
                inner.run_state.send_replace(RunState::Stopped(error.to_string()));
                return false;
            }
        }
    }
}

async fn restart(inner: &Arc<Inner>) -> Result<(), OpenError> {
    let opening = inner.clone();
    let opened = tokio::task::spawn_blocking(move || -> Result<LogStore, OpenError> {
        require_free_bytes(&opening.options.dir, opening.options.disk.free_bytes_min)?;
        let log = open_log(&opening.directory.log())?;
        opening.machine.guard_log(&log)?;
        Ok(log)
    });
    let log = opened.await.map_err(|error| OpenError::Core(error.to_string()))??;
    let links = (&inner.transport, &inner.contact, &inner.transfers);
    let started = start_raft(&inner.options, links, &log, &inner.machine).await;
    let raft = match started {
        Ok(raft) => raft,
        // The disk filled up again while Raft started.
        Err(_) if log.is_disk_full() => {
            let dir = inner.options.dir.clone();
            return Err(crate::engine::EngineError::Full { dir }.into());
        }
        Err(error) => return Err(error),
    };
    tokio::spawn(contact::watch_leader(raft.metrics(), inner.contact.clone()));
    *inner.core.write() = Core { raft, log: Some(log) };
    if inner.closing.load(Ordering::SeqCst) {
        let _ = inner.raft().shutdown().await;
    }
    Ok(())
}
