//! The tasks that routing gives the caller, and the timers for polling.

use cairn_index::WorkerId;

use super::Routing;
use crate::{DISPATCH_INTERVAL, Examination, Inquiry, Micros, QueueId, WATCH_INTERVAL, Waiting};

/// Time between two polls while examinations are pending.
const EXAMINE_INTERVAL: Micros = Micros::from_ms(10);

/// Work that the caller has to do for routing.
#[derive(Debug)]
#[must_use]
pub enum Task {
    /// Send [`crate::RequestEvent::Turn`] for this waiting request. Until then, each poll may return the request again.
    Turn(Waiting),
    /// Find out whether these silent workers make progress. The task comes every [`WATCH_INTERVAL`], even with an empty
    /// list.
    Inquire(Vec<(WorkerId, Inquiry)>),
    /// Examine these workers, on which requests have failed.
    Examine(Vec<(WorkerId, Examination)>),
    /// All engines of a pool have aborted every request. Abort the pool's waiting requests in the same way.
    Abort {
        /// The name of the pool.
        pool: String,
        /// The abort concerns the requests that have arrived by this time.
        arrived_by: Micros,
        /// The aborted requests that routing has removed from the queue.
        queued: Vec<QueueId>,
    },
}

/// When each kind of task is looked for next.
#[derive(Debug)]
pub(super) struct Timers {
    inquire: Micros,
    /// Used only while workers are suspected.
    examine: Micros,
    /// For the queues and the waves of aborts; [`Micros::NEVER`] while there are none.
    scan: Micros,
}

impl Timers {
    pub(super) const START: Self = Self {
        inquire: WATCH_INTERVAL,
        examine: Micros(0),
        scan: Micros::NEVER,
    };

    pub(super) fn scan_at_once(&mut self) {
        self.scan = Micros(0);
    }

    /// Schedules a scan, because a worker may have capacity again.
    pub(super) fn on_room(&mut self) {
        if self.scan != Micros::NEVER {
            self.scan_at_once();
        }
    }
}

impl Routing {
    /// The next task. After `None`, [`Routing::poll_timeout`] is later than `now`.
    pub fn poll(&mut self, now: Micros) -> Option<Task> {
        if now >= self.timers.inquire {
            self.timers.inquire = now.plus(WATCH_INTERVAL);
            return Some(Task::Inquire(self.inquiries(now)));
        }
        if self.has_suspects() && now >= self.timers.examine {
            self.timers.examine = now.plus(EXAMINE_INTERVAL);
            let due = self.examinations(now);
            if !due.is_empty() {
                return Some(Task::Examine(due));
            }
        }
        (now >= self.timers.scan).then(|| self.scan(now))?
    }

    /// The time from which [`Routing::poll`] may have a task. Each event can move this time earlier, even into the
    /// past.
    #[must_use]
    pub fn poll_timeout(&self) -> Micros {
        let timers = &self.timers;
        let examine = if self.has_suspects() {
            timers.examine
        } else {
            Micros::NEVER
        };
        timers.inquire.min(examine).min(timers.scan)
    }

    fn scan(&mut self, now: Micros) -> Option<Task> {
        if let Some((pool, arrived_by)) = self.aborts.review(now, &self.fleet) {
            return Some(self.abort_waiting(now, pool, arrived_by));
        }
        let has_waiting = self.queues.lines().next().is_some();
        if has_waiting && let Some(waiting) = self.next_waiting(now) {
            return Some(Task::Turn(waiting));
        }
        self.timers.scan = match has_waiting || self.aborts.has_waves() {
            true => now.plus(DISPATCH_INTERVAL),
            false => Micros::NEVER,
        };
        None
    }

    fn abort_waiting(&mut self, now: Micros, pool: String, arrived_by: Micros) -> Task {
        let entries = self.queues.line(&pool).into_iter().flat_map(|line| line.entries());
        let aborted = entries.filter(|entry| entry.arrived <= arrived_by);
        let mut queued: Vec<QueueId> = aborted.map(|entry| entry.id).collect();
        queued.sort_unstable();
        for id in &queued {
            self.withdraw(now, *id);
        }
        Task::Abort {
            pool,
            arrived_by,
            queued,
        }
    }
}
