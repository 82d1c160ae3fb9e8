//! Snapshots of the state for feed subscribers. Subscribers that connect at about the same time share a snapshot.
//!
//! A snapshot is an unlinked file, so that a large state isn't in memory twice.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_proto::limits::SNAPSHOT_CHUNK_BYTES;
use cairn_raft_store::{Consensus, StateFile};

/// How long a snapshot is reused, so that a hundred routers that reconnect at once need only one.
const REUSED_FOR: Duration = Duration::from_secs(2);

/// The state at one log position.
pub(crate) struct FeedSnapshot {
    pub(crate) state: StateFile,
    made: Instant,
}

impl FeedSnapshot {
    /// Reads one chunk of the encoded state at `offset`.
    pub(crate) async fn chunk(self: &Arc<Self>, offset: u64) -> Result<Bytes, String> {
        let snapshot = self.clone();
        let left = usize::try_from(self.state.bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let read = move || {
            let mut bytes = vec![0; left.min(SNAPSHOT_CHUNK_BYTES)];
            snapshot.state.file.read_exact_at(&mut bytes, offset)?;
            Ok::<_, std::io::Error>(Bytes::from(bytes))
        };
        let read = tokio::task::spawn_blocking(read).await;
        read.map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())
    }
}

/// Creates snapshots, and keeps the latest snapshot for reuse.
#[derive(Default)]
pub(crate) struct FeedSnapshots {
    latest: tokio::sync::Mutex<Option<Arc<FeedSnapshot>>>,
}

impl FeedSnapshots {
    /// Returns a snapshot. `is_usable` says whether a snapshot at that log position may be reused.
    pub(crate) async fn get(
        &self,
        consensus: &Consensus,
        is_usable: impl Fn(u64) -> bool,
    ) -> Result<Arc<FeedSnapshot>, String> {
        let mut latest = self.latest.lock().await;
        if let Some(snapshot) = &*latest
            && snapshot.made.elapsed() < REUSED_FOR
            && is_usable(snapshot.state.index)
        {
            return Ok(snapshot.clone());
        }
        let consensus = consensus.clone();
        let made = tokio::task::spawn_blocking(move || consensus.export()).await;
        let state = made.map_err(|error| error.to_string())?;
        let snapshot = Arc::new(FeedSnapshot {
            state: state.map_err(|error| error.with_source())?,
            made: Instant::now(),
        });
        *latest = Some(snapshot.clone());
        Ok(snapshot)
    }

    /// Drops the latest snapshot if too old to be reused.
    pub(crate) async fn expire(&self) {
        let mut latest = self.latest.lock().await;
        if latest
            .as_ref()
            .is_some_and(|snapshot| snapshot.made.elapsed() >= REUSED_FOR)
        {
            *latest = None;
        }
    }
}
