//! Hands the conversations of a draining worker over to others (ADR 21).
//!
//! A conversation moves with its next turn if another worker has its prompt or can fetch it. Otherwise the turn stays on the
//! draining worker, and a worker with free cache gets a copy of it. All this happens only while somebody waits for the drain, and so
//! keeps the engine running.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::{Decision, Routing, Ticket};
use crate::cache::conversations::Prompt;
use crate::queue::fit::Ahead;
use crate::{Candidate, IneligibleReason, Micros, Plan, RequestFacts, ReuseByWorker};

/// Maximum number of workers in a frame's list of hand-overs.
pub const MAX_FRAME_HAND_OVERS: usize = 4_096;
/// A hand-over ends if nobody has asked about it for this long.
const ASKED_WITHIN: Micros = Micros::from_ms(5_000);
/// All routers know of a drain and of each other's requests within this time.
const KNOWN_WITHIN: Micros = Micros::from_ms(2_000);
/// A conversation counts as ended after a pause of this part of the time that is left. So few remain as the deadline nears.
const PARTS_OF_PAUSE: u64 = 4;
/// Shortest time between two counts of all conversations.
const CENSUS_INTERVAL: Micros = Micros::from_ms(500);

/// Somebody waits for the drain of a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandOver {
    /// The worker.
    pub worker: WorkerId,
    /// Time until no turn stays on it any more.
    pub time_left: Micros,
}

/// The phases of a drain, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DrainPhase {
    /// The worker isn't draining.
    Serving,
    /// It gets no new conversations, and the running ones move.
    Moving,
    /// It gets no requests, and some still run.
    Finishing,
    /// Its engine may stop.
    Done,
}

impl DrainPhase {
    /// The name in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Moving => "moving",
            Self::Finishing => "finishing",
            Self::Done => "done",
        }
    }
}

/// How far the drain of a worker has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DrainProgress {
    /// The phase.
    pub phase: DrainPhase,
    /// Conversations whose latest turn was there, and which may go on.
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
    /// Until then, this router tells the others.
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
pub(super) struct HandOvers {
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

    /// Applies an entry of another router's frame. It outlasts a gap between frames, in which turns would lose their cache.
    pub(super) fn on_frame(&mut self, now: Micros, hand_over: HandOver) {
        self.renew(now, hand_over);
    }

    /// The entries of this router's frame.
    pub(super) fn announced(&mut self, now: Micros) -> Vec<HandOver> {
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

    /// The worker that may serve the next turn after `previous` although it drains. This ends a little before
    /// [`Routing::drain_progress`] stops counting the conversation, so no request follows the phase `Done`.
    pub(super) fn keeper_of(&self, now: Micros, previous: &Prompt) -> Option<WorkerId> {
        let time_left = self.time_left(now, previous.worker)?.since(KNOWN_WITHIN);
        is_running(now, previous, time_left).then_some(previous.worker)
    }
}

fn is_running(now: Micros, prompt: &Prompt, time_left: Micros) -> bool {
    let paused_since = prompt.ended.filter(|_| prompt.returned.is_none());
    !prompt.is_continued && paused_since.map_or(0, |ended| now.since(ended).0) < time_left.0 / PARTS_OF_PAUSE
}

/// Leading tokens of a prompt that a candidate wouldn't compute.
pub(super) fn reused(candidate: &Candidate) -> u32 {
    let inputs = &candidate.inputs;
    inputs.cached_tokens().max(inputs.speculative_tokens)
}

/// Makes `keeper` ineligible again if the conversation can move: another worker has at least half of its own tokens.
pub(super) fn move_if_cached(keeper: WorkerId, previous: &Prompt, candidates: &mut [Candidate]) {
    let computes = |c: &&Candidate| c.worker != keeper && (c.ineligible_reason.is_none() || c.prefill_leg);
    let elsewhere = candidates.iter().filter(computes).map(reused).max().unwrap_or(0);
    if let Some(kept) = candidates.iter_mut().find(|c| c.worker == keeper)
        && reused(kept).min(previous.tokens).saturating_sub(elsewhere) <= previous.own_tokens / 2
    {
        kept.ineligible_reason = Some(IneligibleReason::Draining);
        (kept.prefill_leg, kept.decode_leg) = (false, false);
    }
}

impl Routing {
    /// How far the drain of a worker has come. While this is called at least every few seconds, turns that can't move stay on the
    /// worker, for `time_left` at most.
    pub fn drain_progress(&mut self, now: Micros, worker: WorkerId, time_left: Micros) -> DrainProgress {
        let (is_draining, is_running) = match self.worker(worker) {
            Some(facts) => (facts.draining, facts.healthy && !facts.asleep),
            None => (true, false),
        };
        let lease = self.hand_overs.renew(now, HandOver { worker, time_left });
        lease.announced_until = lease.expires;
        if !is_draining {
            lease.since = now;
        }
        let is_known = now.since(lease.since) >= KNOWN_WITHIN;
        self.take_census(now);
        let conversations = self.hand_overs.census.get(&worker).map_or(0, |held| held.conversations);
        let requests = self.load(now, worker).in_flight();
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

    /// Reserves a worker for a copy of a request with one output token, if the request stays on a draining worker. The conversation
    /// then moves there with its next turn. Copies go only to a worker that has no prefill waiting, and a cache with room for
    /// it besides all running conversations: elsewhere they would delay requests or evict what is needed.
    pub fn reserve_copy(
        &mut self,
        now: Micros,
        decision: &Decision,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Option<Ticket> {
        if decision.keeper().is_none() || !matches!(decision.plan, Plan::Whole { .. }) {
            return None;
        }
        self.take_census(now);
        let free_tokens = |c: &Candidate| {
            let held = self.hand_overs.census.get(&c.worker).map_or(0, |held| held.tokens);
            // A cache of unknown size has room while no conversation runs there.
            let needed = u64::from(request.prompt_tokens);
            (c.inputs.capacity_tokens / 8 * 7)
                .max(needed)
                .checked_sub(held + needed)
        };
        let others = decision
            .candidates()
            .iter()
            .filter(|c| c.worker != decision.prefill_worker());
        let idle = others.filter(|c| c.ineligible_reason.is_none() && c.inputs.waiting == 0);
        let (_, successor) = idle.filter_map(|c| Some((free_tokens(c)?, c.worker))).max()?;
        let workers = decision.candidates().iter().map(|c| c.worker);
        let excluded: Vec<WorkerId> = workers.filter(|worker| *worker != successor).collect();
        let copy = RequestFacts {
            excluded: &excluded,
            expected_output: 1,
            max_output: 1,
            streamed: false,
            may_split: false,
            ..request.clone()
        };
        let mut decision = self.consider(now, &copy, reuse, Ahead::NONE).ok()?;
        decision.is_copy = true;
        self.hand_overs.census.entry(successor).or_default().tokens += u64::from(decision.terms.new_tokens);
        self.reserve(now, &decision, &copy)
    }

    /// Counts the running conversations of each worker, unless that was done a moment ago.
    fn take_census(&mut self, now: Micros) {
        let hand_overs = &mut self.hand_overs;
        if now < hand_overs.next_census {
            return;
        }
        hand_overs.next_census = now.plus(CENSUS_INTERVAL);
        hand_overs.leases.retain(|_, lease| now <= lease.expires);
        let longest = hand_overs.leases.values().map(|lease| lease.deadline.since(now)).max();
        hand_overs.census.clear();
        for prompt in self.caches.conversations.prompts() {
            let time_left = hand_overs.time_left(now, prompt.worker).or(longest);
            if is_running(now, prompt, time_left.unwrap_or_default()) {
                let held = hand_overs.census.entry(prompt.worker).or_default();
                held.conversations += 1;
                held.tokens += u64::from(prompt.own_tokens);
            }
        }
    }
}
