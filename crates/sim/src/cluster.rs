//! The simulated index cluster: an ordered log with leader changes, and replicas that apply the log at different
//! speeds.
//!
//! Raft itself isn't simulated, only the possible outcomes. Entries commit while the leader reaches a quorum. At a
//! leader change, a random prefix of the uncommitted entries commits without replies, and the rest is lost.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use cairn_index::{
    Batch, BatchOutcome, Command, Incarnation, IndexState, LeaseState, LogIndex, Reply, Seq, SourceId, StateDigest,
    WorkerId, codec,
};
use cairn_ingest::HolderAudit;

use crate::following::Notes;
use crate::model::{Event, FromAgent, Generation, RemovedWorker, ToAgent, ToNode};
use crate::plan::{Bug, Plan};
use crate::simulation::{Link, POOL, SEED, Simulation};

/// Time for which the leader collects batches into one entry, in microseconds.
const FLUSH_US: u64 = 5_000;
/// Maximum number of uncommitted entries. The leader drops messages beyond the limit.
const PENDING_MAX: usize = 4_096;
/// A subscriber that lacks more entries than this gets a snapshot.
pub(crate) const SNAPSHOT_BEHIND: u64 = 400;

/// The agents that get the reply to an entry.
#[derive(Clone, Debug)]
pub(crate) enum Requester {
    Register(FromAgent),
    Batches(Vec<FromAgent>),
    Nobody,
}

#[derive(Clone, Debug)]
pub(crate) struct Pending {
    pub(crate) id: u64,
    pub(crate) command: Command,
    pub(crate) requester: Requester,
}

/// An index node.
pub(crate) struct Node {
    pub(crate) generation: Generation,
    pub(crate) up: bool,
    /// Partitioned from the other nodes, but not from agents and routers.
    pub(crate) isolated: bool,
    pub(crate) state: IndexState,
    pub(crate) snapshot: Option<(u64, Vec<u8>)>,
    pub(crate) applying: bool,
    /// Last time that the node was part of a quorum.
    pub(crate) quorum_at: u64,
}

/// The index cluster.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// Committed commands in stored form. The first element is entry 1.
    pub(crate) log: Vec<Rc<Vec<u8>>>,
    /// Digest of the state after each entry.
    pub(crate) digests: Vec<StateDigest>,
    /// The reference state, to which every entry is applied at commit.
    pub(crate) reference: IndexState,
    pub(crate) leader: Option<usize>,
    pub(crate) term: u64,
    pub(crate) pending: VecDeque<Pending>,
    next_entry: u64,
    pub(crate) inbox: Vec<(Batch, FromAgent)>,
    pub(crate) flushing: bool,
    pub(crate) last_renewal: BTreeMap<SourceId, u64>,
    /// Sources with an uncommitted lease command. Prevents duplicate proposals.
    pub(crate) pending_leases: BTreeMap<SourceId, bool>,
    /// The last report of each router that hasn't left.
    pub(crate) notes: Vec<Option<Notes>>,
}

impl Cluster {
    pub(crate) fn new(plan: &Plan) -> Self {
        let node = || Node {
            generation: Generation(1),
            up: true,
            isolated: false,
            state: IndexState::new(),
            snapshot: None,
            applying: false,
            quorum_at: 0,
        };
        Self {
            nodes: (0..plan.nodes).map(|_| node()).collect(),
            log: Vec::new(),
            digests: Vec::new(),
            reference: IndexState::new(),
            leader: Some(0),
            term: 1,
            pending: VecDeque::new(),
            next_entry: 0,
            inbox: Vec::new(),
            flushing: false,
            last_renewal: BTreeMap::new(),
            pending_leases: BTreeMap::new(),
            notes: vec![None; plan.routers],
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.log.len() as u64
    }

    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Digest of the state after an entry. Entry 0 is the empty state.
    pub(crate) fn digest_at(&self, index: u64) -> Option<StateDigest> {
        if index == 0 {
            return Some(IndexState::new().digest());
        }
        self.digests.get(index as usize - 1).copied()
    }

    pub(crate) fn reachable(&self, node: usize) -> bool {
        self.nodes[node].up && !self.nodes[node].isolated
    }

    pub(crate) fn quorum(&self) -> bool {
        let present = (0..self.nodes.len()).filter(|n| self.reachable(*n)).count();
        present * 2 > self.nodes.len()
    }

    /// The leader, if it reaches a quorum.
    pub(crate) fn leading(&self) -> Option<usize> {
        self.leader.filter(|l| self.reachable(*l) && self.quorum())
    }
}

impl Simulation {
    pub(crate) fn start_cluster(&mut self) {
        self.propose(
            Command::InitCluster {
                cluster: "sim".to_owned(),
                seed: SEED,
            },
            Requester::Nobody,
        );
        self.after(500_000, Event::LeaseCheck { term: 1 });
        for node in 0..self.plan.nodes {
            self.cluster.nodes[node].quorum_at = self.now;
            self.after(
                100_000 + node as u64,
                Event::NodeIdle {
                    node,
                    generation: Generation(1),
                },
            );
            self.after(
                1_500_000 + node as u64 * 777_000,
                Event::NodeSnapshot {
                    node,
                    generation: Generation(1),
                },
            );
        }
    }

    /// Handles a message from an agent. Nodes forward messages to the leader.
    pub(crate) fn node_receive(&mut self, node: usize, message: Box<ToNode>) {
        if !self.cluster.nodes[node].up {
            return;
        }
        let Some(leader) = self.cluster.leading() else { return };
        if node != leader && self.cluster.nodes[node].isolated {
            return;
        }
        let term = self.cluster.term;
        if node == leader {
            return self.leader_receive(term, *message);
        }
        // Forwarding preserves the order within an agent's connection.
        let conn = match &*message {
            ToNode::Register { from, .. } | ToNode::Push { from, .. } | ToNode::Audit { from, .. } => {
                (from.agent as u64) << 32 | from.conn
            }
        };
        self.send(
            Link::ToNode,
            100 + node,
            leader,
            conn,
            Event::LeaderReceive { term, message },
        );
    }

    pub(crate) fn leader_receive(&mut self, term: u64, message: ToNode) {
        if term != self.cluster.term || self.cluster.leading().is_none() {
            return;
        }
        if self.cluster.pending.len() >= PENDING_MAX {
            self.record("leader drops message", &[]);
            return;
        }
        match message {
            ToNode::Register { from, spec, resume } => {
                // Earlier batches of the same connection must commit first.
                self.flush();
                self.propose(
                    Command::RegisterSource { spec: *spec, resume },
                    Requester::Register(from),
                );
            }
            ToNode::Push { from, batches, renew } => {
                if let Some((source, incarnation)) = renew {
                    self.renew(source, incarnation);
                }
                for batch in batches {
                    if self.plan.bug == Some(Bug::AckBeforeCommit) {
                        let outcome = BatchOutcome::Applied {
                            unknown_anchors: Vec::new(),
                        };
                        let acks = vec![(batch.source, batch.incarnation, batch.seq, outcome)];
                        self.send_to_agent(from, ToAgent::Acks(acks));
                    }
                    self.cluster.inbox.push((batch, from));
                }
                if !self.cluster.flushing && !self.cluster.inbox.is_empty() {
                    self.cluster.flushing = true;
                    self.after(FLUSH_US, Event::LeaderFlush { term });
                }
            }
            ToNode::Audit {
                from,
                source,
                incarnation,
            } => {
                let leader = self.cluster.leader.unwrap_or(0);
                let Some(found) = self.cluster.nodes[leader].state.audit(source) else {
                    return;
                };
                if found.incarnation != incarnation {
                    return;
                }
                let audit = |(holder, digest): &(cairn_index::HolderId, cairn_index::HolderDigest)| HolderAudit {
                    holder: *holder,
                    blocks: digest.blocks,
                    digest: digest.digest,
                };
                let holders = found.holders.iter().map(audit).collect();
                self.send_to_agent(
                    from,
                    ToAgent::Audit {
                        seq: found.seq,
                        incarnation,
                        holders,
                    },
                );
            }
        }
    }

    fn send_to_agent(&mut self, from: FromAgent, message: ToAgent) {
        let FromAgent {
            agent,
            generation,
            conn,
        } = from;
        let event = Event::AgentReceive {
            agent,
            generation,
            conn,
            message,
        };
        self.send(Link::ToAgent, 0, agent, conn, event);
    }

    fn renew(&mut self, source: SourceId, incarnation: Incarnation) {
        let known = self.cluster.reference.registry().sources.get(&source);
        let Some(found) = known.filter(|s| s.incarnation == incarnation) else {
            return;
        };
        let expired = found.lease != LeaseState::Live;
        self.cluster.last_renewal.insert(source, self.now);
        if expired && self.cluster.pending_leases.insert(source, true).is_none() {
            self.propose(Command::RestoreLease { source, incarnation }, Requester::Nobody);
        }
    }

    pub(crate) fn leader_flush(&mut self, term: u64) {
        if term == self.cluster.term {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.cluster.flushing = false;
        let inbox = std::mem::take(&mut self.cluster.inbox);
        if inbox.is_empty() {
            return;
        }
        let (batches, requester) = inbox.into_iter().unzip();
        self.propose(Command::Batches(batches), Requester::Batches(requester));
    }

    pub(crate) fn propose(&mut self, command: Command, requester: Requester) {
        let id = self.cluster.next_entry;
        self.cluster.next_entry += 1;
        self.cluster.pending.push_back(Pending { id, command, requester });
        let term = self.cluster.term;
        let span = self.rng.range(2_000, 15_000);
        self.after(span, Event::Commit { term, entry: id });
    }

    /// Commits an entry and all earlier entries.
    pub(crate) fn commit(&mut self, term: u64, entry: u64) {
        if term != self.cluster.term || !self.cluster.pending.iter().any(|p| p.id == entry) {
            return;
        }
        if self.cluster.leading().is_none() {
            self.after(20_000, Event::Commit { term, entry });
            return;
        }
        while self.cluster.pending.front().is_some_and(|p| p.id <= entry) {
            let Some(pending) = self.cluster.pending.pop_front() else {
                return;
            };
            let reply = self.append(&pending.command);
            self.send_replies(pending, reply);
        }
    }

    /// Appends a committed command to the log and applies the command to the reference state.
    pub(crate) fn append(&mut self, command: &Command) -> Reply {
        let unfenced = (self.plan.bug == Some(Bug::NoFencing))
            .then(|| self.without_fencing(command))
            .flatten();
        let forgotten = match command {
            Command::RemoveSource { source, incarnation } if self.plan.bug == Some(Bug::RemovalForgotten) => {
                Some(Command::LapseLease {
                    source: *source,
                    incarnation: *incarnation,
                })
            }
            _ => None,
        };
        let stored = unfenced.or(forgotten);
        let stored = stored.as_ref().unwrap_or(command);
        let bytes = codec::encode_command(stored);
        self.cluster.log.push(Rc::new(bytes));
        let index = LogIndex(self.cluster.log.len() as u64);
        let removed = self.worker_to_remove(command);
        let before = self.positions(command);
        let reply = self.cluster.reference.apply(index, stored);
        let digest = self.cluster.reference.digest();
        self.cluster.digests.push(digest);
        self.record("entry committed", &[index.0, digest.0]);
        self.check_entry(command, &reply, &before);
        self.check_new_version(command, &reply);
        if let Some(removed) = removed {
            self.check_removed(&removed);
        }
        for node in 0..self.cluster.nodes.len() {
            self.start_applying(node);
        }
        reply
    }

    /// Implements [`Bug::NoFencing`]: batches of earlier incarnations are rewritten to the current incarnation.
    fn without_fencing(&self, command: &Command) -> Option<Command> {
        let Command::Batches(batches) = command else {
            return None;
        };
        let registry = self.cluster.reference.registry();
        let mut next: BTreeMap<SourceId, Seq> = BTreeMap::new();
        let passed = batches.iter().map(|batch| {
            let mut batch = batch.clone();
            if let Some(source) = registry.sources.get(&batch.source)
                && batch.incarnation < source.incarnation
            {
                let seq = next.entry(batch.source).or_insert(source.seq);
                seq.0 += 1;
                batch.seq = *seq;
                batch.incarnation = source.incarnation;
            }
            batch
        });
        Some(Command::Batches(passed.collect()))
    }

    /// Current incarnation and sequence number of each source in a command's batches.
    fn positions(&self, command: &Command) -> BTreeMap<SourceId, (Incarnation, Seq)> {
        let Command::Batches(batches) = command else {
            return BTreeMap::new();
        };
        let registry = self.cluster.reference.registry();
        let of = |b: &Batch| {
            registry
                .sources
                .get(&b.source)
                .map(|s| (b.source, (s.incarnation, s.seq)))
        };
        batches.iter().filter_map(of).collect()
    }

    fn worker_to_remove(&self, command: &Command) -> Option<RemovedWorker> {
        let Command::RemoveSource { source, incarnation } = command else {
            return None;
        };
        let found = self
            .cluster
            .reference
            .registry()
            .sources
            .get(source)
            .filter(|s| s.incarnation == *incarnation)?;
        Some(RemovedWorker {
            worker: found.worker,
            source: *source,
            holders: found.holders.clone(),
        })
    }

    fn send_replies(&mut self, pending: Pending, reply: Reply) {
        match (pending.requester, reply, pending.command) {
            (Requester::Register(from), Reply::Register(outcome), _) => {
                if let cairn_index::RegisterOutcome::Registered { source, .. } = &outcome {
                    self.cluster.last_renewal.insert(*source, self.now);
                    self.cluster.pending_leases.remove(source);
                }
                self.send_to_agent(from, ToAgent::Registered(outcome));
            }
            (Requester::Batches(from), Reply::Batches(outcomes), Command::Batches(batches)) => {
                if self.plan.bug == Some(Bug::AckBeforeCommit) {
                    return;
                }
                for ((from, outcome), batch) in from.into_iter().zip(outcomes).zip(batches) {
                    let acks = vec![(batch.source, batch.incarnation, batch.seq, outcome)];
                    self.send_to_agent(from, ToAgent::Acks(acks));
                }
            }
            (Requester::Nobody, _, Command::LapseLease { source, .. } | Command::RestoreLease { source, .. }) => {
                self.cluster.pending_leases.remove(&source);
            }
            (Requester::Register(_) | Requester::Batches(_) | Requester::Nobody, _, _) => {}
        }
    }

    pub(crate) fn start_applying(&mut self, node: usize) {
        let process = &mut self.cluster.nodes[node];
        if process.up && !process.applying {
            process.applying = true;
            let generation = process.generation;
            let leads = self.cluster.leader == Some(node);
            let applied = process.state.applied().0 as usize;
            let missing = || self.cluster.log.iter().skip(applied).map(|entry| entry.len()).sum();
            let span = if leads {
                1
            } else {
                self.transfer_us(missing) + self.rng.range(100, 30_000)
            };
            self.after(span, Event::NodeApply { node, generation });
        }
    }

    /// Applies all new log entries on a replica, unless partitioned.
    pub(crate) fn node_apply(&mut self, node: usize, generation: Generation) {
        let process = &mut self.cluster.nodes[node];
        if !process.up || process.generation != generation {
            return;
        }
        process.applying = false;
        if process.isolated {
            return;
        }
        self.replay_log(node);
        self.feed_entries(node);
    }

    /// Applies the remaining entries on all reachable replicas, for the final checks.
    pub(crate) fn apply_remaining_entries(&mut self) {
        for node in 0..self.cluster.nodes.len() {
            if self.cluster.nodes[node].up && !self.cluster.nodes[node].isolated {
                self.replay_log(node);
            }
        }
    }

    pub(crate) fn replay_log(&mut self, node: usize) {
        let mut at = self.cluster.nodes[node].state.applied().0;
        while at < self.cluster.log.len() as u64 {
            let bytes = Rc::clone(&self.cluster.log[at as usize]);
            at += 1;
            let process = &mut self.cluster.nodes[node];
            let skipped = self.plan.bug == Some(Bug::NodeSkipsCommand) && node == 1 && at.is_multiple_of(97);
            if skipped {
                process.state.skip_to(LogIndex(at));
            } else {
                match codec::decode_command(&bytes) {
                    Ok(command) => {
                        process.state.apply(LogIndex(at), &command);
                    }
                    Err(error) => return self.violated("INV-03", format!("entry {at} can't be decoded: {error}")),
                }
            }
            self.check_replica(node, at);
        }
        self.cluster.nodes[node].quorum_at = self.now;
    }

    /// The worker of an engine in the reference state.
    pub(crate) fn worker_of(&self, url: &str) -> Option<WorkerId> {
        let registry = self.cluster.reference.registry();
        registry
            .workers
            .iter()
            .find(|(_, w)| w.spec.engine_url == url && w.pool == POOL)
            .map(|(id, _)| *id)
    }
}
