//! A router's view of the index, which follows the feed, applies each entry and records when a batch becomes visible.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::Context;
use cairn_index::{Command, FeatureLevel, IndexState, LogIndex, Op, codec};
use cairn_net::security::Credentials;
use cairn_proto::{limits, v1};
use tokio_util::sync::{CancellationToken, DropGuard};
use v1::feed_frame::Frame;

use super::measure::Shared;
use super::process_stats;

/// Starts a view on a separate thread. The view stops when the guard is dropped.
#[must_use]
pub fn start(address: SocketAddr, shared: Arc<Shared>) -> DropGuard {
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let Ok(runtime) = runtime else { return };
        runtime.block_on(async {
            tokio::select! {
                () = stopped.cancelled() => {}
                outcome = follow(address, shared) => {
                    // The benchmark fails later, because this view doesn't catch up with the nodes.
                    if let Err(error) = outcome {
                        cairn_cli::output::note(format!("the view stopped: {error:#}"));
                    }
                }
            }
        });
    });
    stop.drop_guard()
}

async fn follow(address: SocketAddr, shared: Arc<Shared>) -> anyhow::Result<()> {
    let channel = Credentials::default().client_channel(&address.to_string())?;
    let mut client = v1::feed_client::FeedClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
    let request = v1::FollowRequest {
        follower: "bench".to_owned(),
        feature_level: FeatureLevel::LATEST.0,
        ..v1::FollowRequest::default()
    };
    let mut stream = client
        .follow(request)
        .await
        .context("cannot subscribe to the feed")?
        .into_inner();
    let (mut state, mut snapshot) = (IndexState::new(), Vec::new());
    while let Some(frame) = stream.message().await.context("the feed failed")? {
        match frame.frame {
            Some(Frame::Snapshot(chunk)) => {
                snapshot.extend_from_slice(&chunk.data);
                if chunk.last {
                    state = codec::decode_snapshot(snapshot.as_slice()).context("the feed's snapshot is invalid")?;
                    snapshot = Vec::new();
                }
            }
            Some(Frame::Entries(entries)) => {
                for entry in entries.entries {
                    apply(&mut state, &entry, &shared)?;
                }
                state.skip_to(LogIndex(frame.applied_index));
            }
            Some(Frame::Soft(_) | Frame::Idle(_)) | None => state.skip_to(LogIndex(frame.applied_index)),
        }
        shared.view_digest.store(state.digest().0, Ordering::Release);
        shared.view_applied.store(state.applied().0, Ordering::Release);
        let cpu = u64::try_from(process_stats::thread_cpu().as_nanos()).unwrap_or(u64::MAX);
        shared.view_cpu_ns.store(cpu, Ordering::Relaxed);
    }
    Ok(())
}

fn apply(state: &mut IndexState, entry: &v1::Entry, shared: &Shared) -> anyhow::Result<()> {
    let command = codec::decode_command(&entry.command).context("a log entry of the feed is invalid")?;
    state.apply(LogIndex(entry.index), &command);
    let Command::Batches(batches) = command else {
        return Ok(());
    };
    let now = Instant::now();
    let bytes = entry.command.len() as u64;
    shared.view_bytes.fetch_add(bytes, Ordering::Relaxed);
    let mut due_times = shared.due.lock();
    for batch in batches {
        let changes = batch.ops.iter().map(|op| match op {
            Op::Store { keys, skip, .. } => keys.len() as u64 - u64::from(*skip),
            Op::Remove { count, .. } => u64::from(*count),
            Op::Clear { .. } | Op::SyncState(_) => 0,
        });
        shared.view_changes.fetch_add(changes.sum(), Ordering::Relaxed);
        if let Some(due) = due_times.remove(&(batch.source.0, batch.seq.0)) {
            shared.delays.lock().push(now.saturating_duration_since(due));
        }
    }
    Ok(())
}
