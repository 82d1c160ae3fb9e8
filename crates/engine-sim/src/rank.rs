//! A data-parallel rank: the handle by which endpoints reach the rank's engine model and event publisher.

mod scheduler;
mod task;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use cairn_fleet::engine_model::{Counters, Gauges, Micros, Output, Request, RequestId, SubmitError};
use tokio::sync::{mpsc, oneshot};

use crate::events::Publisher;
use crate::histogram::Histograms;
use crate::transfer::RemoteKv;

pub(crate) use scheduler::RankSetup;
pub(crate) use task::spawn;

/// Capacity of a task's command queue. Senders wait while the queue is full.
const COMMANDS_MAX: usize = 4_096;

/// A command to the task of a rank.
pub(crate) enum Command {
    /// Submit a request.
    Submit(Box<Submission>),
    /// Cancel a request whose client disconnected.
    Cancel(RequestId),
    /// Report that the KV transfer of a request finished.
    TransferDone {
        /// The decode request.
        id: RequestId,
        /// Whether the blocks arrived.
        succeeded: bool,
    },
    /// Release the blocks that a prefill request holds for a decode engine.
    Pull {
        /// The prefill request.
        id: RequestId,
        /// Whether the request held blocks.
        reply: oneshot::Sender<bool>,
    },
    /// Clear the prefix cache.
    Reset {
        /// Also clear the host-memory tier.
        external: bool,
        /// Preempt running requests first, so that their blocks can be cleared too.
        preempt: bool,
        /// Whether the cache was cleared.
        reply: oneshot::Sender<bool>,
    },
    /// Pause (`true`) or resume (`false`) the scheduler.
    Pause(bool),
    /// Multiply the duration of steps by this factor.
    Slow(f64),
    /// Change the event stream.
    Events(EventsCommand),
    /// Return the state.
    Snapshot(oneshot::Sender<Snapshot>),
}

/// A change to the event stream.
pub(crate) enum EventsCommand {
    /// Close the live socket.
    Kill,
    /// Reopen the live socket on the same endpoint.
    Reopen,
    /// Clear the replay buffer.
    ClearReplay,
}

/// A request to submit.
pub(crate) struct Submission {
    /// The request for the engine model.
    pub(crate) request: Request,
    /// Index of the choice in the client's request.
    pub(crate) choice: u32,
    /// Receives the outputs. The channel has no limit, but gets at most one message per output token.
    pub(crate) outputs: mpsc::UnboundedSender<(u32, Output)>,
    /// Source of the KV blocks of a decode request.
    pub(crate) remote: Option<RemoteKv>,
    /// Receives whether the engine model accepted the request.
    pub(crate) accepted: oneshot::Sender<Result<(), SubmitError>>,
}

/// The state of a rank, for `/metrics` and `/sim/state`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) counters: Counters,
    pub(crate) gauges: Gauges,
    pub(crate) running_adapters: Vec<Arc<str>>,
    pub(crate) histograms: Histograms,
    pub(crate) next_seq: u64,
    pub(crate) dropped_batches: u64,
}

/// Handle to a rank.
#[derive(Clone)]
pub(crate) struct Rank {
    /// The command queue of the rank's task, which ranks in lockstep share.
    commands: mpsc::Sender<(usize, Command)>,
    /// The rank's position in that task.
    at: usize,
    /// Number of requests in progress. New requests go to the rank with the fewest.
    pub(crate) in_flight: Arc<AtomicUsize>,
    /// Endpoint of the live event stream.
    pub(crate) endpoint: Option<String>,
    /// Endpoint of the replay socket.
    pub(crate) replay_endpoint: Option<String>,
}

/// The task of the rank has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the engine was restarted")]
pub(crate) struct RankStopped;

impl Rank {
    pub(crate) async fn send(&self, command: Command) -> Result<(), RankStopped> {
        self.commands.send((self.at, command)).await.map_err(|_| RankStopped)
    }

    /// Returns the state of the rank.
    pub(crate) async fn snapshot(&self) -> Result<Snapshot, RankStopped> {
        let (reply, result) = oneshot::channel();
        self.send(Command::Snapshot(reply)).await?;
        result.await.map_err(|_| RankStopped)
    }

    /// Returns a guard that cancels the request when dropped.
    pub(crate) fn guard(&self, id: RequestId) -> CancelOnDrop {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        CancelOnDrop {
            rank: self.clone(),
            id,
            finished: false,
        }
    }
}

/// Cancels a request when dropped, unless the request finished.
pub(crate) struct CancelOnDrop {
    rank: Rank,
    id: RequestId,
    finished: bool,
}

impl CancelOnDrop {
    /// Marks the request as finished.
    pub(crate) fn finished(&mut self) {
        self.finished = true;
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.rank.in_flight.fetch_sub(1, Ordering::Relaxed);
        if self.finished {
            return;
        }
        if let Err(mpsc::error::TrySendError::Full(command)) =
            self.rank.commands.try_send((self.rank.at, Command::Cancel(self.id)))
        {
            // With a full queue, send from a task: the request must not keep running without a client.
            let commands = self.rank.commands.clone();
            tokio::spawn(async move { commands.send(command).await });
        }
    }
}

/// Generates request ids that are unique within the process, across ranks and restarts.
#[derive(Default)]
pub(crate) struct RequestIds(AtomicU64);

impl RequestIds {
    pub(crate) fn next(&self) -> RequestId {
        RequestId(self.0.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

/// The clients of a rank's requests.
#[derive(Default)]
struct Clients {
    waiting: HashMap<RequestId, Client>,
}

struct Client {
    choice: u32,
    outputs: mpsc::UnboundedSender<(u32, Output)>,
    remote: Option<RemoteKv>,
    /// The digests of the prompt's files in the directory.
    files: Vec<cairn_blocks::FileDigest>,
    /// The chunks that are loaded from there, by the hashes of their last blocks.
    loaded: Vec<cairn_fleet::engine_model::EngineHash>,
    arrived: Micros,
    last_token_at: Option<Micros>,
}

/// The event publisher. `None` if events are disabled.
type Events = Option<Publisher>;
