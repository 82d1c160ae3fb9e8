//! Crashes and restarts of index nodes, partitions, leader changes and lease expiry.

use cairn_index::{Command, IndexState, LeaseState, LogIndex, SourceId, WorkerId, codec};

use crate::cluster::Requester;
use crate::model::{Event, Generation};
use crate::plan::Bug;
use crate::simulation::Simulation;

/// Time without renewal after which the lease of a source expires, in microseconds.
const LEASE_US: u64 = 3_000_000;
/// Time without renewal after which a source is removed, in microseconds.
const GRACE_US: u64 = 30_000_000;

impl Simulation {
    pub(crate) fn node_snapshot(&mut self, node: usize, generation: Generation) {
        let process = &mut self.cluster.nodes[node];
        if !process.up || process.generation != generation {
            return;
        }
        let mut bytes = Vec::new();
        if codec::encode_snapshot(&process.state, &mut bytes).is_ok() {
            process.snapshot = Some((process.state.applied().0, bytes));
        }
        self.after(2_500_000, Event::NodeSnapshot { node, generation });
    }

    pub(crate) fn node_crash(&mut self, node: usize) {
        let process = &mut self.cluster.nodes[node];
        if !process.up {
            return;
        }
        process.up = false;
        process.generation.0 += 1;
        process.applying = false;
        self.record("node crashes", &[node as u64]);
        self.disconnect_subscribers(node);
        for agent in 0..self.agents.len() {
            if self.agents[agent].node == node && self.agents[agent].up {
                self.disconnect_index(agent);
            }
        }
        self.maybe_elect();
    }

    /// Restarts a node from its last snapshot. The node then applies the later log entries.
    pub(crate) fn node_revive(&mut self, node: usize, generation: Generation) {
        let process = &mut self.cluster.nodes[node];
        if process.generation != generation || process.up {
            return;
        }
        process.up = true;
        let mut state = IndexState::new();
        if let Some((index, bytes)) = &process.snapshot {
            match codec::decode_snapshot(bytes.as_slice()) {
                Ok(read) => state = read,
                Err(error) => {
                    let what = format!("the snapshot at entry {index} can't be decoded: {error}");
                    return self.violated("INV-03", what);
                }
            }
            if self.plan.bug == Some(Bug::SnapshotClaimsMore) {
                let further = LogIndex(state.applied().0 + 1);
                state.skip_to(further);
            }
        }
        self.cluster.nodes[node].state = state;
        self.record(
            "node starts",
            &[node as u64, self.cluster.nodes[node].state.applied().0],
        );
        self.check_restored(node);
        self.after(50_000, Event::NodeIdle { node, generation });
        self.after(2_000_000, Event::NodeSnapshot { node, generation });
        self.start_applying(node);
        self.maybe_elect();
    }

    /// Schedules an election if the leader is unreachable and a quorum exists.
    pub(crate) fn maybe_elect(&mut self) {
        let led = self.cluster.leader.is_some_and(|l| self.cluster.reachable(l));
        if !led && self.cluster.quorum() {
            let term = self.cluster.term;
            let span = self.rng.range(100_000, 500_000);
            self.after(span, Event::Elect { term });
        }
    }

    pub(crate) fn elect(&mut self, term: u64) {
        if term != self.cluster.term || !self.cluster.quorum() {
            return;
        }
        let able: Vec<usize> = (0..self.plan.nodes).filter(|n| self.cluster.reachable(*n)).collect();
        let to = able[self.rng.index(able.len())];
        self.change_leader(to);
    }

    /// Starts a new term. A random prefix of the uncommitted entries commits, because it may have reached a quorum.
    pub(crate) fn change_leader(&mut self, to: usize) {
        self.cluster.term += 1;
        self.cluster.leader = Some(to);
        let survive = self.rng.index(self.cluster.pending.len() + 1);
        let lost = self.cluster.pending.split_off(survive);
        let kept = std::mem::take(&mut self.cluster.pending);
        self.record(
            "leader changes",
            &[to as u64, self.cluster.term, kept.len() as u64, lost.len() as u64],
        );
        for pending in kept {
            self.append(&pending.command);
        }
        self.cluster.inbox.clear();
        self.cluster.flushing = false;
        self.cluster.pending_leases.clear();
        self.replay_log(to);
        let term = self.cluster.term;
        // All leases get a full period after an election.
        let now = self.now;
        let sources: Vec<SourceId> = self.cluster.reference.registry().sources.keys().copied().collect();
        self.cluster.last_renewal = sources.into_iter().map(|s| (s, now)).collect();
        self.after(500_000, Event::LeaseCheck { term });
        self.check_acknowledged();
        // Agent connections break with the old leader. Agents resend unacknowledged batches.
        for agent in 0..self.agents.len() {
            if self.agents[agent].up {
                self.disconnect_index(agent);
            }
        }
    }

    pub(crate) fn lease_check(&mut self, term: u64) {
        if term != self.cluster.term {
            return;
        }
        self.after(500_000, Event::LeaseCheck { term });
        if self.cluster.leading().is_none() {
            return;
        }
        let registry = self.cluster.reference.registry();
        let quiet = |id: &SourceId| self.now - self.cluster.last_renewal.get(id).copied().unwrap_or(self.now);
        let mut due = Vec::new();
        for (&source, found) in &registry.sources {
            let incarnation = found.incarnation;
            match found.lease {
                LeaseState::Live if quiet(&source) > LEASE_US => due.push(Command::LapseLease { source, incarnation }),
                LeaseState::Lapsed(_) if quiet(&source) > GRACE_US => {
                    due.push(Command::RemoveSource { source, incarnation });
                }
                LeaseState::Live | LeaseState::Lapsed(_) => {}
            }
        }
        for command in due {
            if let Command::LapseLease { source, .. } = &command
                && self.cluster.pending_leases.insert(*source, false).is_some()
            {
                continue;
            }
            self.record("lease expires or source is removed", &[]);
            self.propose(command, Requester::Nobody);
        }
    }

    pub(crate) fn set_draining(&mut self, worker: WorkerId, draining: bool) {
        if self.cluster.leading().is_some() {
            self.propose(Command::SetDraining { worker, draining }, Requester::Nobody);
        } else if !draining {
            self.after(500_000, Event::Undrain { worker });
        }
    }

    /// Removes a source, as an operator would.
    pub(crate) fn remove_source(&mut self, name: &str) {
        if self.cluster.leading().is_none() {
            return;
        }
        let registry = self.cluster.reference.registry();
        let found = registry.sources.iter().find(|(_, s)| s.name == name);
        if let Some((&source, incarnation)) = found.map(|(id, s)| (id, s.incarnation)) {
            self.propose(Command::RemoveSource { source, incarnation }, Requester::Nobody);
        }
    }

    pub(crate) fn isolate(&mut self, node: usize) {
        self.cluster.nodes[node].isolated = true;
        self.record("node is partitioned", &[node as u64]);
        self.maybe_elect();
    }

    pub(crate) fn heal(&mut self, node: usize) {
        if self.cluster.nodes[node].isolated {
            self.cluster.nodes[node].isolated = false;
            self.record("node rejoins", &[node as u64]);
            self.start_applying(node);
            self.maybe_elect();
        }
    }
}
