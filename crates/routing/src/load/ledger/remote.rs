//! Reservations and queues of other routers. Each frame replaces the sender's previous frame, and expires after a
//! second.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::responses::CLASSES_MAX;
use super::{Ledger, REQUESTS_MAX, Reserved};
use crate::ids::{RouterName, Slot};
use crate::{Micros, PromptTokens, Slack, SpeculativePrefix, Work};

/// Time between two frames of a busy router.
pub const FRAME_INTERVAL: Micros = Micros::from_ms(50);

const PAUSE_MIN: Micros = Micros::from_ms(5);
const PAUSE_US_PER_WORKER: u64 = 100;

/// Lifetime of a frame.
pub const FRAME_TTL: Micros = Micros::from_ms(1_000);

/// Maximum number of other routers. A deployment has one router per few thousand requests per second.
pub const MAX_REMOTE_ROUTERS: usize = 256;

/// Maximum number of workers in a frame.
pub const MAX_WORKERS_PER_FRAME: usize = 8_192;

/// Maximum number of pools in a frame.
pub const MAX_FRAME_QUEUES: usize = 1_024;

/// Limits numbers of tokens to far more than an engine can have, so that no frame can overflow the sums.
const TOKENS_MAX: u64 = 1 << 36;

/// Another router's reservations on one worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemoteReservation {
    /// The worker.
    pub worker: WorkerId,
    /// Number of requests.
    pub requests: u32,
    /// The prefill work that is left.
    pub prefill_work: Work,
    /// KV memory of running requests.
    pub decode_tokens: u64,
    /// Requests that don't run yet.
    pub waiting: u32,
    /// See [`Reserved::extra_sequences`].
    pub extra_sequences: u32,
    /// All prompt tokens of the waiting requests.
    pub prefill_tokens: PromptTokens,
    /// The part of `prefill_tokens` that is computed already.
    pub done_tokens: PromptTokens,
    /// Prefill work that was sent since the router's previous frame.
    pub sent_work: Work,
    /// Tokens that each step reads for the running requests.
    pub context_tokens: u64,
    /// Tokens that each step will read for the other requests, once they run.
    pub coming_tokens: u64,
    /// The slack of the responses with a TPOT SLO, the highest class first.
    pub slack: Vec<Slack>,
}

impl RemoteReservation {
    /// `sent_work`, within a limit that no sum can overflow.
    pub(crate) fn bounded_sent_work(&self) -> Work {
        self.sent_work.min(Work(TOKENS_MAX))
    }
}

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
    /// The workers for whose KV memory a request waits, with the request's class and this router's waiting time there.
    pub awaited: BTreeMap<WorkerId, (i32, Micros)>,
}

/// Numbers of waiting requests, as in [`PoolQueue`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) beginning: u64,
    pub(crate) continuing: u64,
}

impl Backlog {
    pub(crate) fn count_of(&mut self, begins: bool) -> &mut u64 {
        if begins {
            &mut self.beginning
        } else {
            &mut self.continuing
        }
    }

    pub(crate) fn all(self) -> u64 {
        self.beginning + self.continuing
    }
}

/// Load and prefixes of one router. Each frame replaces the router's previous frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouterFrame {
    /// The sender.
    pub router: RouterName,
    /// Start time of the sender's process; greater after each restart.
    pub boot: u64,
    /// Sequence number of the frame since that start.
    pub n: u64,
    /// Reservations of the sender. Workers without any are left out.
    pub workers: Vec<RemoteReservation>,
    /// Prefixes of the sender's requests in flight.
    pub prefixes: Vec<SpeculativePrefix>,
    /// Turns that the sender has begun and ended since its last frame.
    pub turns: Vec<crate::Turn>,
    /// The sizes of media that the sender has learned since its last frame.
    pub media_sizes: Vec<crate::MediaSize>,
    /// The requests that the sender has just found on engines that died.
    pub deaths: Vec<crate::Death>,
    /// The pools for which requests wait in the sender.
    pub queues: Vec<PoolQueue>,
    /// The drains that a caller awaits at the sender.
    pub hand_overs: Vec<crate::HandOver>,
    /// The sender's requests by pool and priority class.
    pub classes: Vec<crate::ClassLoad>,
}

impl RouterFrame {
    /// The least time until an [early frame](crate::Decision::is_urgent). A larger frame costs each receiver more, so it gets a longer pause.
    #[must_use]
    pub fn pause(&self) -> Micros {
        Micros(PAUSE_MIN.0 + PAUSE_US_PER_WORKER * self.workers.len() as u64).min(FRAME_INTERVAL)
    }
}

/// The result of applying a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameOutcome {
    /// The frame replaced the sender's previous frame.
    Applied,
    /// The frame is no newer than the sender's last frame, or comes from this router.
    Ignored,
    /// The frame was rejected because there are too many routers.
    TooManyRouters,
}

#[derive(Debug)]
struct RemoteRouter {
    boot: u64,
    n: u64,
    received_at: Micros,
    has_slack: bool,
    loads: Vec<(Slot, Reserved, PromptTokens)>,
    /// Tags the remote router's entries in [`Sum::slack`].
    mark: u64,
    queues: Vec<PoolQueue>,
}

#[derive(Debug, Default)]
pub(super) struct RemoteRouters {
    routers: BTreeMap<RouterName, RemoteRouter>,
    sums: Vec<Sum>,
    frames: u64,
}

/// The total load of all other routers on a worker.
#[derive(Clone, Debug, Default)]
struct Sum {
    load: Reserved,
    done: PromptTokens,
    slack: Vec<(u64, Slack)>,
}

impl Ledger {
    /// Number of the other routers that send frames, for any pool.
    pub(crate) fn other_routers(&self) -> u64 {
        self.remote_routers.routers.len() as u64
    }

    pub(super) fn others(&self, slot: Slot) -> Reserved {
        self.remote_routers.sum(slot)
    }

    /// The queues of the other routers, with the ages of their frames.
    fn queues(&self, now: Micros, pool: &str) -> impl Iterator<Item = (Micros, &PoolQueue)> {
        self.remote_routers.routers.values().filter_map(move |router| {
            let age = Some(now.since(router.received_at)).filter(|age| *age <= FRAME_TTL);
            age.zip(router.queues.iter().find(|queue| queue.pool == pool))
        })
    }

    /// Adds the requests that wait for a pool in the other routers.
    pub(crate) fn backlog(&self, now: Micros, pool: &str, own: Backlog) -> Backlog {
        self.queues(now, pool).fold(own, |sum, (_, queue)| Backlog {
            beginning: sum.beginning + u64::from(queue.beginning),
            continuing: sum.continuing + u64::from(queue.continuing),
        })
    }

    /// Number of routers in which a new conversation has waited for longer than `waited`.
    pub(crate) fn routers_ahead(&self, now: Micros, pool: &str, waited: Micros) -> u64 {
        let is_older = |(age, q): &(Micros, &PoolQueue)| q.beginning > 0 && q.longest_wait.plus(*age) > waited;
        self.queues(now, pool).filter(is_older).count() as u64
    }

    /// The highest class with which another router waits for the memory of a worker, and since when the first such router does.
    pub(crate) fn awaited(&self, now: Micros, pool: &str, worker: WorkerId) -> Option<(i32, Micros)> {
        let aged =
            |(age, q): (Micros, &PoolQueue)| q.awaited.get(&worker).map(|(class, time)| (*class, time.plus(age)));
        let (class, time) = self.queues(now, pool).filter_map(aged).max()?;
        Some((class, now.since(time)))
    }

    /// Removes routers that stopped sending frames.
    pub(crate) fn expire(&mut self, now: Micros) {
        let RemoteRouters { routers, sums, .. } = &mut self.remote_routers;
        routers.retain(|_, router| {
            let has_expired = now.since(router.received_at) > FRAME_TTL;
            if has_expired {
                subtract(sums, router);
            }
            !has_expired
        });
    }
}

impl RemoteRouters {
    pub(super) fn sum(&self, slot: Slot) -> Reserved {
        self.sums.get(slot.at()).map(|sum| sum.load).unwrap_or_default()
    }

    pub(super) fn done(&self, slot: Slot) -> PromptTokens {
        self.sums.get(slot.at()).map(|sum| sum.done).unwrap_or_default()
    }

    /// The workers on which a router has prefills, by its last frame.
    pub(super) fn prefilling(&self, router: &RouterName) -> impl Iterator<Item = Slot> {
        let loads = self.routers.get(router).map_or(&[][..], |router| &router.loads);
        loads
            .iter()
            .filter(|(_, load, _)| load.waiting > 0)
            .map(|(slot, ..)| *slot)
    }

    pub(super) fn has_slack(&self) -> bool {
        self.routers.values().any(|router| router.has_slack)
    }

    pub(super) fn slack(&self, slot: Option<Slot>) -> impl Iterator<Item = &Slack> {
        let all = slot
            .and_then(|slot| self.sums.get(slot.at()))
            .map_or(&[][..], |sum| &sum.slack);
        all.iter().map(|(_, slack)| slack)
    }

    pub(super) fn apply(
        &mut self,
        now: Micros,
        frame: &RouterFrame,
        slot_of: impl Fn(WorkerId) -> Option<Slot>,
    ) -> FrameOutcome {
        match self.routers.get(&frame.router) {
            Some(known) if (frame.boot, frame.n) <= (known.boot, known.n) => return FrameOutcome::Ignored,
            None if self.routers.len() >= MAX_REMOTE_ROUTERS => return FrameOutcome::TooManyRouters,
            Some(known) => subtract(&mut self.sums, known),
            None => {}
        }
        let mut loads = Vec::with_capacity(frame.workers.len().min(MAX_WORKERS_PER_FRAME));
        for entry in frame.workers.iter().take(MAX_WORKERS_PER_FRAME) {
            let Some(slot) = slot_of(entry.worker) else { continue };
            let has_prefills = entry.prefill_work > Work(0);
            let idle = entry
                .waiting
                .max(has_prefills.into())
                .min(entry.requests)
                .min(REQUESTS_MAX);
            let waiting = if has_prefills { idle } else { 0 };
            let load = Reserved {
                requests: entry.requests.min(REQUESTS_MAX),
                waiting,
                extra_sequences: entry.extra_sequences.min(waiting.saturating_sub(1)),
                transferring: if has_prefills { 0 } else { idle },
                prefill_tokens: entry.prefill_tokens.min(PromptTokens(TOKENS_MAX)),
                prefill_work: entry.prefill_work.min(Work(TOKENS_MAX)),
                media_prefills: 0,
                decode_tokens: entry.decode_tokens.min(TOKENS_MAX),
                context_tokens: entry.context_tokens.min(TOKENS_MAX),
                coming_tokens: entry.coming_tokens.min(TOKENS_MAX),
            };
            loads.push((slot, load, entry.done_tokens.min(load.prefill_tokens), &entry.slack));
        }
        // A frame has one entry for each worker. More could overflow the sums.
        loads.sort_by_key(|(slot, ..)| slot.at());
        loads.dedup_by_key(|(slot, ..)| slot.at());
        self.frames += 1;
        for &(slot, load, done, slack) in &loads {
            if self.sums.len() <= slot.at() {
                self.sums.resize(slot.at() + 1, Sum::default());
            }
            let sum = &mut self.sums[slot.at()];
            sum.load += load;
            sum.done += done;
            let classes = slack.iter().take(CLASSES_MAX);
            sum.slack.extend(classes.map(|slack| (self.frames, *slack)));
        }
        let remote = RemoteRouter {
            boot: frame.boot,
            n: frame.n,
            received_at: now,
            has_slack: loads.iter().any(|(.., slack)| !slack.is_empty()),
            loads: loads
                .into_iter()
                .map(|(slot, load, done, _)| (slot, load, done))
                .collect(),
            mark: self.frames,
            queues: frame.queues.iter().take(MAX_FRAME_QUEUES).cloned().collect(),
        };
        self.routers.insert(frame.router.clone(), remote);
        FrameOutcome::Applied
    }
}

fn subtract(sums: &mut [Sum], router: &RemoteRouter) {
    for (slot, load, done) in &router.loads {
        let sum = &mut sums[slot.at()];
        sum.load -= *load;
        sum.done -= *done;
        sum.slack.retain(|(mark, _)| *mark != router.mark);
    }
}
