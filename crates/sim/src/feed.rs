//! The feed from index nodes to routers: snapshots, log entries and heartbeats.

use std::rc::Rc;

use cairn_index::codec;

use crate::cluster::SNAPSHOT_BEHIND;
use crate::model::{Event, FeedFrame, Generation};
use crate::simulation::{Link, Simulation};

/// Interval between heartbeats, in microseconds.
const IDLE_US: u64 = 250_000;

impl Simulation {
    /// Sends newly applied entries to all subscribers of a node.
    pub(crate) fn feed_entries(&mut self, node: usize) {
        for router in 0..self.routers.len() {
            let process = &self.routers[router];
            if process.up && process.subscribed_to == Some(node) {
                self.feed(node, router);
            }
        }
    }

    /// Sends a router the missing state: entries, or a snapshot if the router is far behind.
    pub(crate) fn feed(&mut self, node: usize, router: usize) {
        let process = &self.cluster.nodes[node];
        let applied = process.state.applied().0;
        let sent_index = self.routers[router].sent_index;
        if applied <= sent_index {
            return;
        }
        let frame = if sent_index == 0 || applied - sent_index > SNAPSHOT_BEHIND {
            let mut bytes = Vec::new();
            if codec::encode_snapshot(&process.state, &mut bytes).is_err() {
                return;
            }
            FeedFrame::Snapshot {
                index: applied,
                bytes: Rc::new(bytes),
            }
        } else {
            let entries = (sent_index..applied).map(|at| (at + 1, Rc::clone(&self.cluster.log[at as usize])));
            FeedFrame::Entries(entries.collect())
        };
        self.routers[router].sent_index = applied;
        self.feed_frame(node, router, frame);
    }

    fn feed_frame(&mut self, node: usize, router: usize, frame: FeedFrame) {
        let process = &self.routers[router];
        let (generation, conn) = (process.generation, process.feed_conn);
        let quorum_age_us = self.now - self.cluster.nodes[node].quorum_at;
        let event = Event::RouterReceive {
            router,
            generation,
            conn,
            frame,
            quorum_age_us,
        };
        self.send(Link::Feed, node, router, conn, event);
    }

    pub(crate) fn node_idle(&mut self, node: usize, generation: Generation) {
        let process = &self.cluster.nodes[node];
        if !process.up || process.generation != generation {
            return;
        }
        let has_quorum = !process.isolated && self.cluster.leader.is_some();
        if has_quorum {
            self.cluster.nodes[node].quorum_at = self.now;
        }
        for router in 0..self.routers.len() {
            if self.routers[router].up && self.routers[router].subscribed_to == Some(node) {
                self.send_notes(router);
                if has_quorum && !self.index_lacks_version() {
                    self.routers[router]
                        .caught_up_at
                        .get_or_insert(self.cluster.log.len() as u64);
                }
                self.feed_frame(node, router, FeedFrame::Idle);
            }
        }
        self.after(IDLE_US, Event::NodeIdle { node, generation });
    }

    /// Disconnects all subscribers of a crashed node.
    pub(crate) fn disconnect_subscribers(&mut self, node: usize) {
        for router in 0..self.routers.len() {
            if self.routers[router].subscribed_to == Some(node) {
                self.router_unsubscribe(router);
            }
        }
    }
}
