//! The events of the simulation and the messages between processes.

use std::collections::VecDeque;
use std::rc::Rc;

use cairn_index::{
    Batch, BatchOutcome, Command, HolderId, Incarnation, RegisterOutcome, Seq, SourceId, SourceSpec, WorkerId, codec,
};
use cairn_ingest::{EventBatch, HolderAudit};
use cairn_routing::RouterFrame;

/// Counts the starts of a process. Messages and timers of an earlier generation are dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Generation(pub(crate) u64);

/// The sender of an agent's message, to which the reply goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FromAgent {
    pub(crate) agent: usize,
    pub(crate) generation: Generation,
    /// The agent's connection. Replies on an earlier connection are dropped.
    pub(crate) conn: u64,
}

/// Messages from agents to index nodes.
#[derive(Clone, Debug)]
pub(crate) enum ToNode {
    Register {
        from: FromAgent,
        spec: Box<SourceSpec>,
        resume: Option<Incarnation>,
    },
    Push {
        from: FromAgent,
        batches: Vec<Batch>,
        renew: Option<(SourceId, Incarnation)>,
    },
    Audit {
        from: FromAgent,
        source: SourceId,
        incarnation: Incarnation,
    },
}

/// Messages from index nodes to agents.
#[derive(Clone, Debug)]
pub(crate) enum ToAgent {
    Registered(RegisterOutcome),
    Acks(Vec<(SourceId, Incarnation, Seq, BatchOutcome)>),
    Audit {
        seq: Seq,
        incarnation: Incarnation,
        holders: Vec<HolderAudit>,
    },
}

/// Frames of an index node's feed.
#[derive(Clone, Debug)]
pub(crate) enum FeedFrame {
    Snapshot { index: u64, bytes: Rc<Vec<u8>> },
    Entries(Vec<(u64, Rc<Vec<u8>>)>),
    Idle,
}

/// A reply of an engine's replay socket.
#[derive(Clone, Debug)]
pub(crate) enum ReplayResponse {
    Batch(Rc<EventBatch>),
    End,
    Failed,
}

/// An event of the control plane, or of a client.
#[derive(Debug)]
pub(crate) enum Event {
    EngineRevive {
        engine: usize,
        generation: Generation,
    },
    /// A call reaches the engine that the router has chosen.
    EngineReceive {
        call: usize,
        step: Box<cairn_fleet::Step>,
    },
    /// An engine may have stopped answering without tokens.
    EngineRecover {
        engine: usize,
    },
    /// A poison request takes effect.
    EngineDies {
        engine: usize,
        generation: Generation,
        request: usize,
    },

    LiveBatch {
        agent: usize,
        generation: Generation,
        conn: u64,
        batch: Rc<EventBatch>,
    },
    ReplayRequest {
        agent: usize,
        generation: Generation,
        conn: u64,
        from: u64,
    },
    ReplayResponse {
        agent: usize,
        generation: Generation,
        conn: u64,
        response: ReplayResponse,
    },
    AgentRevive {
        agent: usize,
        generation: Generation,
    },
    AgentTick {
        agent: usize,
        generation: Generation,
    },
    AgentPoll {
        agent: usize,
        generation: Generation,
    },
    AgentConnect {
        agent: usize,
        generation: Generation,
    },
    AgentRegister {
        agent: usize,
        generation: Generation,
    },
    AgentReceive {
        agent: usize,
        generation: Generation,
        conn: u64,
        message: ToAgent,
    },
    NodeReceive {
        node: usize,
        message: Box<ToNode>,
    },
    LeaderReceive {
        term: u64,
        message: Box<ToNode>,
    },
    LeaderFlush {
        term: u64,
    },
    Commit {
        term: u64,
        entry: u64,
    },
    NodeApply {
        node: usize,
        generation: Generation,
    },
    NodeRevive {
        node: usize,
        generation: Generation,
    },
    NodeIdle {
        node: usize,
        generation: Generation,
    },
    NodeSnapshot {
        node: usize,
        generation: Generation,
    },
    Elect {
        term: u64,
    },
    LeaseCheck {
        term: u64,
    },
    Heal {
        node: usize,
    },
    RouterRevive {
        router: usize,
        generation: Generation,
    },
    RouterSubscribe {
        router: usize,
        generation: Generation,
    },
    RouterReceive {
        router: usize,
        generation: Generation,
        conn: u64,
        frame: FeedFrame,
        quorum_age_us: u64,
    },
    RouterTick {
        router: usize,
        generation: Generation,
    },
    RouterReceiveFrame {
        router: usize,
        generation: Generation,
        frame: Rc<RouterFrame>,
    },
    RouterReceiveLoad {
        router: usize,
        generation: Generation,
        source: usize,
        report: cairn_fleet::Report,
    },
    Arrive {
        request: usize,
    },
    Abort {
        request: usize,
    },

    /// An operator starts to apply a configuration.
    Apply,
    /// The leader proposes the next command of an apply.
    ContinueApply {
        term: u64,
        commands: VecDeque<Command>,
    },
    /// An operator restores a backup of the index.
    Restore,
    Undrain {
        worker: WorkerId,
    },
    Fault,
    EndFaults,
    Check,
}

/// A worker whose source is being removed, for the check of INV-06.
#[derive(Clone, Debug)]
pub(crate) struct RemovedWorker {
    pub(crate) worker: WorkerId,
    pub(crate) source: SourceId,
    pub(crate) holders: Vec<HolderId>,
}

impl Event {
    /// The size of the batches, entries or snapshot that a message carries to or from an index node.
    pub(crate) fn bytes(&self) -> usize {
        if let Self::NodeReceive { message, .. } | Self::LeaderReceive { message, .. } = self
            && let ToNode::Push { batches, .. } = &**message
        {
            return codec::encode_command(&Command::Batches(batches.clone())).len();
        }
        let Self::RouterReceive { frame, .. } = self else {
            return 0;
        };
        match frame {
            FeedFrame::Snapshot { bytes, .. } => bytes.len(),
            FeedFrame::Entries(entries) => entries.iter().map(|(_, bytes)| bytes.len()).sum(),
            FeedFrame::Idle => 0,
        }
    }
}
