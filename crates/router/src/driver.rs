//! Polls the routing core, and runs the resulting tasks.

use std::sync::Arc;
use std::time::Duration;

use cairn_routing::{DISPATCH_INTERVAL, Task};

use crate::fleet::cluster::Cluster;
use crate::fleet::examine::Examiner;
use crate::fleet::routing_core::RoutingCore;
use crate::fleet::watch::Inquirer;
use crate::pipeline::waiting_room::WaitingRoom;
use crate::upstream::Upstream;

/// Number of the routing core's tasks after which others get the thread.
const TASKS_IN_A_ROW: usize = 64;

/// The only caller of the routing core's `poll`.
pub(crate) struct Driver {
    cluster: Arc<Cluster>,
    routing: Arc<RoutingCore>,
    waiting_room: Arc<WaitingRoom>,
    inquirer: Inquirer,
    examiner: Examiner,
}

impl Driver {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        routing: Arc<RoutingCore>,
        waiting_room: Arc<WaitingRoom>,
        upstream: Upstream,
    ) -> Self {
        Self {
            inquirer: Inquirer::new(cluster.clone(), routing.clone(), upstream.clone()),
            examiner: Examiner::new(routing.clone(), upstream),
            cluster,
            routing,
            waiting_room,
        }
    }

    /// Runs for as long as the router does.
    pub(crate) async fn run(mut self) {
        loop {
            let Some(pause) = (0..TASKS_IN_A_ROW).find_map(|_| self.step()) else {
                tokio::task::yield_now().await;
                continue;
            };
            if !self.waiting_room.queue.is_empty() {
                // The other routers share dispatch with this router, and count the requests that wait here.
                self.routing.want_frame();
            }
            self.routing.sleep(pause).await;
        }
    }

    /// Does one task. If there is none to do, returns the time until the next.
    fn step(&mut self) -> Option<Duration> {
        let mut routing = self.routing.lock();
        // The fleet changes under this lock, and so has every worker that the task names.
        let (task, fleet) = match routing.next_task() {
            Ok(task) => (task, self.cluster.fleet()),
            Err(pause) => return Some(pause),
        };
        drop(routing);
        match task {
            Task::Turn(waiting) => {
                // A request that is still joining the queue wakes the driver afterwards.
                let has_joined = self.waiting_room.queue.give_turn(&waiting, &fleet).is_some();
                return (!has_joined).then_some(Duration::from_micros(DISPATCH_INTERVAL.0));
            }
            Task::Inquire(inquiries) => {
                self.routing.review_suspects();
                self.inquirer.inquire(&fleet, inquiries);
            }
            Task::Examine(due) => self.examiner.examine(&fleet, due),
            // Each waiting request ends itself, even outside of the queue.
            Task::Abort { pool, arrived_by, .. } => {
                if let Some(aborts) = &self.waiting_room.aborts {
                    aborts.abort_pool(pool, arrived_by);
                }
            }
        }
        None
    }
}
