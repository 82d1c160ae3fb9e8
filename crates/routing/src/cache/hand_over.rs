//! Hands the conversations of a draining worker over to others (ADR 21).
//!
//! A conversation moves with the next turn if another worker has the prompt cached or can fetch the blocks. Otherwise
//! the turn stays on the draining worker, and a worker with free cache gets a copy of the prompt. A hand-over runs only
//! while a caller awaits the drain, and so keeps the engine running.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::conversations::{Conversations, Prompt};
use crate::{Micros, WorkerFacts};

/// Maximum number of workers in a frame's list of hand-overs.
pub const MAX_FRAME_HAND_OVERS: usize = 4_096;
/// A hand-over ends after this time without a query of the drain's progress.
const ASKED_WITHIN: Micros = Micros::from_ms(5_000);
/// All routers know of a drain and of each other's requests within this time.
const KNOWN_WITHIN: Micros = Micros::from_ms(2_000);
/// A conversation counts as ended after pausing for the remaining time divided by this number. Few conversations thus
/// remain near the deadline.
const PARTS_OF_PAUSE: u64 = 4;

/// Shortest time between two counts of all conversations.
const CENSUS_INTERVAL: Micros = Micros::from_ms(500);

/// A worker's drain that a caller awaits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandOver {
    /// The worker.
    pub worker: WorkerId,
    /// Time until the deadline, after which no turn stays on the worker.
    pub time_left: Micros,
}

/// The phases of a drain, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DrainPhase {
    /// The worker isn't draining.
    Serving,
    /// The worker gets no new conversations, and running conversations move.
    Moving,
    /// The worker gets no new requests, but some requests still run.
    Finishing,
    /// The engine may stop.
    Done,
}

/// The progress of a worker's drain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DrainProgress {
    /// The phase.
    pub phase: DrainPhase,
    /// Conversations whose latest turn ran on the worker, and which may continue.
    pub conversations: u32,
    /// Requests in flight, of all routers and other clients.
    pub requests: u32,
}

impl DrainProgress {
    /// Whether the engine may stop.
    #[must_use]
    pub fn may_stop(self) -> bool {
        self.phase == DrainPhase::Done
    }
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    deadline: Micros,
    expires: Micros,
    /// Time until which this router announces the hand-over to the other routers.
    announced_until: Micros,
    /// Since when the worker is known to be draining.
    since: Micros,
}

/// The running conversations of a worker.
#[derive(Clone, Copy, Debug, Default)]
struct Held {
    conversations: u32,
    tokens: u64,
}

#[derive(Debug, Default)]
pub(crate) struct HandOvers {
    leases: BTreeMap<WorkerId, Lease>,
    census: BTreeMap<WorkerId, Held>,
    next_census: Micros,
}

impl HandOvers {
    fn renew(&mut self, now: Micros, hand_over: HandOver) -> &mut Lease {
        let lease = self.leases.entry(hand_over.worker).or_insert(Lease {
            deadline: now,
            expires: Micros(0),
            announced_until: Micros(0),
            since: now,
        });
        if lease.expires < now {
            lease.since = now;
        }
        lease.deadline = now.plus(hand_over.time_left);
        lease.expires = lease.expires.max(now.plus(ASKED_WITHIN));
        lease
    }

    /// Applies an entry of another router's frame. The lease outlasts a gap between frames, in which turns would lose
    /// their cache.
    pub(crate) fn on_frame(&mut self, now: Micros, hand_over: HandOver) {
        self.renew(now, hand_over);
    }

    /// The entries of this router's frame.
    pub(crate) fn announced(&mut self, now: Micros) -> Vec<HandOver> {
        self.leases.retain(|_, lease| now <= lease.expires);
        let own = self.leases.iter().filter(|(_, lease)| now < lease.announced_until);
        let entries = own.map(|(worker, lease)| HandOver {
            worker: *worker,
            time_left: lease.deadline.since(now),
        });
        entries.take(MAX_FRAME_HAND_OVERS).collect()
    }

    fn time_left(&self, now: Micros, worker: WorkerId) -> Option<Micros> {
        let lease = self.leases.get(&worker).filter(|lease| now <= lease.expires)?;
        Some(lease.deadline.since(now))
    }

    /// The draining worker that may serve the next turn after `previous`. The permission ends a little before
    /// [`crate::Routing::drain_progress`] stops counting the conversation, so no request follows the phase `Done`.
    pub(crate) fn keeper_of(&self, now: Micros, previous: &Prompt) -> Option<WorkerId> {
        let time_left = self.time_left(now, previous.worker)?.since(KNOWN_WITHIN);
        is_running(now, previous, time_left).then_some(previous.worker)
    }

    /// Records that a caller awaits a worker's drain at this router.
    pub(crate) fn on_asked(&mut self, now: Micros, hand_over: HandOver, is_draining: bool) {
        let lease = self.renew(now, hand_over);
        lease.announced_until = lease.expires;
        if !is_draining {
            lease.since = now;
        }
    }

    /// `facts` are `None` if the worker has left. `requests` counts the worker's requests in flight.
    pub(crate) fn progress(
        &self,
        now: Micros,
        id: WorkerId,
        facts: Option<&WorkerFacts>,
        requests: u32,
    ) -> DrainProgress {
        let (is_draining, is_running) = facts.map_or((true, false), |f| (f.draining, f.healthy && !f.asleep));
        let is_known = now.since(self.leases[&id].since) >= KNOWN_WITHIN;
        let conversations = self.held(id).conversations;
        let phase = match (is_draining, is_running, conversations, requests) {
            (false, ..) => DrainPhase::Serving,
            (true, false, ..) => DrainPhase::Done,
            (true, true, 0, 0) if is_known => DrainPhase::Done,
            (true, true, 0, _) => DrainPhase::Finishing,
            (true, true, ..) => DrainPhase::Moving,
        };
        DrainProgress {
            phase,
            conversations,
            requests,
        }
    }

    fn held(&self, worker: WorkerId) -> Held {
        self.census.get(&worker).copied().unwrap_or_default()
    }

    /// The tokens of a worker's running conversations, and of the copies received since the last census.
    pub(crate) fn held_tokens(&self, worker: WorkerId) -> u64 {
        self.held(worker).tokens
    }

    pub(crate) fn add_copy(&mut self, worker: WorkerId, tokens: u32) {
        self.census.entry(worker).or_default().tokens += u64::from(tokens);
    }

    /// Counts the running conversations of each worker, unless that was done a moment ago.
    pub(crate) fn take_census(&mut self, now: Micros, conversations: &Conversations) {
        if now < self.next_census {
            return;
        }
        self.next_census = now.plus(CENSUS_INTERVAL);
        self.leases.retain(|_, lease| now <= lease.expires);
        let longest = self.leases.values().map(|lease| lease.deadline.since(now)).max();
        self.census.clear();
        for prompt in conversations.prompts() {
            let time_left = self.time_left(now, prompt.worker).or(longest);
            if is_running(now, prompt, time_left.unwrap_or_default()) {
                let held = self.census.entry(prompt.worker).or_default();
                held.conversations += 1;
                held.tokens += u64::from(prompt.own_tokens);
            }
        }
    }
}

fn is_running(now: Micros, prompt: &Prompt, time_left: Micros) -> bool {
    let paused_since = if prompt.returned.is_none() { prompt.ended } else { None };
    !prompt.is_continued && paused_since.map_or(0, |ended| now.since(ended).0) < time_left.0 / PARTS_OF_PAUSE
}
