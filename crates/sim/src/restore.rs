//! An operator replaces the data of all index nodes with a backup, while agents and routers run (ADR 11).

use cairn_index::{Change, Command, Effect, IndexState, LogIndex, RESTORE, codec};

use crate::cluster::Cluster;
use crate::model::{Event, Generation};
use crate::simulation::Simulation;

impl Simulation {
    /// Returns the index to an earlier entry at which it had a configuration.
    pub(crate) fn restore(&mut self) {
        let length = self.operators.rng.index(self.cluster.log.len() + 1);
        let backup = self.state_at(length);
        if self.faults_ended || backup.registry().configurations.present().is_none() {
            return;
        }

        self.record("backup is restored", &[length as u64]);
        self.faults += 1;
        for node in 0..self.plan.nodes {
            self.node_crash(node);
        }
        self.drop_events(|event| matches!(event, Event::NodeReceive { .. } | Event::AgentReceive { .. }));
        let lost = std::mem::replace(&mut self.cluster, Cluster::new(&self.plan));
        self.cluster.log = lost.log[..length].to_vec();
        self.cluster.digests = lost.digests[..length].to_vec();
        self.cluster.reference = backup;
        self.cluster.leader = None;
        self.cluster.term = lost.term + 1;
        self.check_state.return_to(&self.cluster.reference);
        self.operators.note_restore(&self.cluster.reference);
        for process in &mut self.routers {
            process.has_lost_history = process.view.applied().0 > 0;
            process.caught_up_at = None;
        }

        for (node, before) in lost.nodes.iter().enumerate() {
            let generation = Generation(before.generation.0 + 1);
            self.cluster.nodes[node].up = false;
            self.cluster.nodes[node].generation = generation;
            let span = self.operators.rng.range(100_000, 600_000);
            self.after(span, Event::NodeRevive { node, generation });
        }
        self.append(&Command::Operate {
            change: Change {
                action: RESTORE.to_owned(),
                ..Change::default()
            },
            effect: Effect::None,
        });
    }

    fn state_at(&self, length: usize) -> IndexState {
        let mut state = IndexState::new();
        for (bytes, at) in self.cluster.log[..length].iter().zip(1..) {
            let command = codec::decode_command(bytes).expect("the log has only encoded commands");
            state.apply(LogIndex(at), &command);
        }
        state
    }
}
