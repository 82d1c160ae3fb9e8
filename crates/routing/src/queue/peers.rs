//! The queues of the other routers. Each frame replaces what its sender has reported before.

use std::collections::BTreeMap;

use crate::{FRAME_TTL, Micros, RouterName};

/// Maximum number of pools in a frame.
pub const MAX_FRAME_QUEUES: usize = 1_024;

/// The requests that wait for one pool in one router.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolQueue {
    /// The pool.
    pub pool: String,
    /// Requests that would begin a conversation.
    pub beginning: u32,
    /// All other requests.
    pub continuing: u32,
    /// Age of the oldest request that would begin a conversation.
    pub longest_wait: Micros,
}

/// Numbers of waiting requests, as in [`PoolQueue`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) beginning: u64,
    pub(crate) continuing: u64,
}

impl Backlog {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            beginning: self.beginning + other.beginning,
            continuing: self.continuing + other.continuing,
        }
    }

    pub(crate) fn all(self) -> u64 {
        self.beginning + self.continuing
    }
}

#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// Only routers with waiting requests, and when their frame arrived.
    queues: BTreeMap<RouterName, (Micros, Vec<PoolQueue>)>,
}

impl Peers {
    pub(crate) fn replace(&mut self, now: Micros, router: &RouterName, queues: &[PoolQueue]) {
        self.queues
            .retain(|name, (at, _)| name != router && now.since(*at) <= FRAME_TTL);
        if !queues.is_empty() {
            let queues = queues.iter().take(MAX_FRAME_QUEUES).cloned().collect();
            self.queues.insert(router.clone(), (now, queues));
        }
    }

    fn of(&self, now: Micros, pool: &str) -> impl Iterator<Item = (Micros, &PoolQueue)> {
        let current = self.queues.values().filter(move |(at, _)| now.since(*at) <= FRAME_TTL);
        current.filter_map(move |(at, queues)| Some((*at, queues.iter().find(|queue| queue.pool == pool)?)))
    }

    pub(crate) fn backlog(&self, now: Micros, pool: &str) -> Backlog {
        self.of(now, pool).fold(Backlog::default(), |sum, (_, queue)| {
            sum.plus(Backlog {
                beginning: queue.beginning.into(),
                continuing: queue.continuing.into(),
            })
        })
    }

    /// Number of routers in which a new conversation has waited for longer than `waited`.
    pub(crate) fn ahead(&self, now: Micros, pool: &str, waited: Micros) -> u64 {
        let is_older = |(at, queue): &(Micros, &PoolQueue)| {
            queue.beginning > 0 && queue.longest_wait.plus(now.since(*at)) > waited
        };
        self.of(now, pool).filter(is_older).count() as u64
    }
}
