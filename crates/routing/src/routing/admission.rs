//! Decides when a request goes to an engine. It goes at once while its best worker has room. Otherwise it waits in the
//! router, where a more urgent one can overtake it, and its worker is chosen again when it has its turn.
//!
//! The caller gives each new request to [`Routing::offer`]. After every change, and every [`DISPATCH_INTERVAL`] while
//! requests wait, it calls [`Routing::next_waiting`] and [`Routing::examine`] until the first returns `None`.

use cairn_index::WorkerId;

use super::{Decision, Routing};
use crate::cache::conversations::Prompt;
use crate::ids::Slot;
use crate::queue::line::{Claim, Entry, Line, QueueId, WaitReason};
use crate::queue::working_set::{OVERDUE_DIVISOR, PATIENCE};
use crate::{ChoiceError, Micros, PolicyConfig, QueueLimits, RequestFacts, ReuseByWorker};

/// Longest time between two looks at the queue: room also comes with time, as engines get on with their prefills.
pub const DISPATCH_INTERVAL: Micros = Micros::from_ms(20);

/// A worker has room while its prefills take less than this, or than a few of its steps. The next prompt then arrives before
/// it has run out of work. With half of it, requests of busy but healthy fleets wait, and their p90 rises by 5 %.
const LOOKAHEAD_US: u64 = 300_000;
const LOOKAHEAD_STEPS: u64 = 4;
/// A request's best worker takes it so much earlier for each worker of the pool, up to twice the lookahead. In a large pool, the
/// best worker is rarely the one that has just got room, and to choose again is expensive.
const SLACK_US_PER_WORKER: u64 = 1_000;
/// Time after which a request that waits for one worker is compared with the others again.
const PIN_TIME: Micros = Micros::from_ms(250);
/// Maximum number of requests that wait for other workers and are passed over in one look.
const PASSED_MAX: usize = 256;
/// Only tenants with at least this share of continued conversations wait for the working set.
const REUSE_MIN: f32 = 0.1;

/// What happens with a request now.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all requests go at once, and a box would cost each an allocation"
)]
pub enum Admission {
    /// It goes to these workers. The caller calls [`Routing::reserve`] next.
    Send(Decision),
    /// It waits.
    Wait(QueueId, WaitReason),
    /// It is refused.
    Refuse(Refusal),
}

/// Why a request is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// Its first token would come after its deadline. The queue will have emptied after this time.
    Deadline(Micros),
    /// The queue is full. It will have emptied after this time.
    Full(Micros),
    /// No worker can serve it.
    NoWorker(ChoiceError),
    /// Engines have died with it. It is refused for this much longer.
    Quarantined(Micros),
}

/// A waiting request that has its turn.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Waiting {
    /// Its place in the queue.
    pub id: QueueId,
    /// Work that waits for certain workers and has its turn before it, sorted by worker.
    ahead: Vec<(WorkerId, u64)>,
}

impl Routing {
    /// Turns the queue on or off.
    pub fn set_queue(&mut self, limits: Option<QueueLimits>) {
        self.queue_limits = limits;
    }

    /// Number of requests that wait, in all pools.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.lines.values().map(|line| line.entries.len()).sum()
    }

    /// Whether a pool has a worker that is healthy, awake and not draining.
    #[must_use]
    pub fn has_usable_worker(&self, pool: &str) -> bool {
        self.usable(pool).next().is_some()
    }

    fn usable(&self, pool: &str) -> impl Iterator<Item = Slot> {
        self.fleet.pool(pool).iter().copied().filter(|slot| {
            let facts = self.fleet.get(*slot).map(|state| &state.facts);
            facts.is_some_and(|facts| facts.healthy && !facts.draining && !facts.asleep)
        })
    }

    /// Decides about a new request.
    pub fn offer(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        claim: Claim,
    ) -> Admission {
        if let Some(rest) = self.quarantined(now, request.fingerprint) {
            return Admission::Refuse(Refusal::Quarantined(rest));
        }
        // The other policies stand for other routers, and send at once as those do.
        let is_queued = matches!(self.policy_for(request), PolicyConfig::Kv(_));
        let Some(limits) = self.queue_limits.filter(|_| is_queued) else {
            let choice = self.decide(now, request, reuse);
            return choice.map_or_else(|error| Admission::Refuse(Refusal::NoWorker(error)), Admission::Send);
        };
        let choice = match self.consider(now, request, reuse, &[]) {
            Ok(choice) => choice,
            Err(error) => return Admission::Refuse(Refusal::NoWorker(error)),
        };
        if !self.lines.contains_key(request.pool) {
            self.lines.insert(request.pool.to_owned(), Line::default());
        }
        let Some(line) = self.lines.get_mut(request.pool) else {
            return Admission::Send(choice);
        };
        let (has_held, has_ready) = (line.held > 0, line.entries.len() > line.held);
        let mut entry = Entry {
            flow: line.flow_of(&claim),
            claim,
            arrived: now,
            new_tokens: 0,
            work: 0,
            prefill_us: 0,
            ranked_us: 0,
            held: None,
            was_held: false,
            pin: None,
        };
        self.assess(now, request, &choice, &mut entry, has_held);
        let goes = entry.held.is_none() && entry.pin.is_none() && !has_ready;
        if let Some(deadline) = claim.deadline {
            let wait = if goes {
                Micros(0)
            } else {
                self.expected_wait(now, request.pool, &entry)
            };
            if wait.plus(choice.terms.ttft()) > deadline {
                return Admission::Refuse(Refusal::Deadline(self.time_to_empty(now, request.pool)));
            }
        }
        if goes || claim.max_wait == Micros(0) {
            return self.send(request, choice, entry);
        }
        match limits.has_place(self.lines.values().map(|line| &line.occupancy), &claim) {
            true => {
                self.queued += 1;
                self.wait(request.pool, QueueId(self.queued), entry)
            }
            false if limits.refuses => Admission::Refuse(Refusal::Full(self.time_to_empty(now, request.pool))),
            false => self.send(request, choice, entry),
        }
    }

    /// The waiting request to examine next; `None` if all have to wait further.
    pub fn next_waiting(&mut self, now: Micros) -> Option<Waiting> {
        self.catch_up(now);
        for (pool, line) in self.lines.iter().filter(|(_, line)| !line.entries.is_empty()) {
            self.fleet.update_working_set(now, pool, line.held > 0);
        }
        let mut lines = self.lines.iter().filter(|(_, line)| !line.entries.is_empty());
        lines.find_map(|(pool, line)| {
            let mut ahead = Vec::new();
            let id = line.due(now).or_else(|| self.next_in(now, pool, line, &mut ahead))?;
            ahead.sort_unstable();
            Some(Waiting { id, ahead })
        })
    }

    /// The first request of a line that may have a worker now. Collects the work that waits before it, by worker.
    fn next_in(&self, now: Micros, pool: &str, line: &Line, ahead: &mut Vec<(WorkerId, u64)>) -> Option<QueueId> {
        let mut usable = self.usable(pool).peekable();
        if usable.peek().is_some() && !usable.any(|slot| self.has_room(now, slot, Some(0))) {
            return None;
        }
        let slack_us = self.slack_us(pool);
        let blocker = |entry: &Entry| {
            let is_blocked =
                |(worker, until): &(WorkerId, Micros)| now < *until && !self.takes(now, *worker, line, entry, slack_us);
            entry.pin.filter(is_blocked).map(|(worker, _)| worker)
        };
        let (oldest, first) = line.entries.first_key_value()?;
        if self.is_overdue(now, pool, first) && blocker(first).is_none() {
            return Some(*oldest);
        }
        let (mut passed, mut may_release) = (0, true);
        for (_, flow) in line.in_turn() {
            if let Some(id) = flow.held.first().filter(|_| std::mem::take(&mut may_release))
                && self.fleet.working_set(pool)?.admits(line.entries[id].held.unwrap_or(0))
            {
                return Some(*id);
            }
            for (_, id) in flow.ready.iter().take(PASSED_MAX.saturating_sub(passed).max(1)) {
                let entry = &line.entries[id];
                let Some(worker) = blocker(entry) else { return Some(*id) };
                ahead.push((worker, entry.work));
                passed += 1;
            }
        }
        None
    }

    /// Decides about the request that [`Routing::next_waiting`] has just named.
    pub fn examine(
        &mut self,
        now: Micros,
        waiting: &Waiting,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Admission {
        let id = waiting.id;
        let oldest = self
            .lines
            .get(request.pool)
            .and_then(|line| line.entries.first_key_value());
        let is_overdue =
            oldest.is_some_and(|(oldest, entry)| *oldest == id && self.is_overdue(now, request.pool, entry));
        let line = self.lines.get_mut(request.pool);
        let found = line.and_then(|line| {
            let is_due = line.due(now) == Some(id);
            line.remove(id).map(|entry| (entry, is_due))
        });
        let considered = self.consider(now, request, reuse, &waiting.ahead);
        let (choice, (mut entry, is_due)) = match (considered, found) {
            (Ok(choice), Some(found)) => (choice, found),
            (Ok(_), None) => return Admission::Refuse(Refusal::NoWorker(ChoiceError::EmptyPool)),
            (Err(error), _) => return Admission::Refuse(Refusal::NoWorker(error)),
        };
        if let Some(rest) = self.quarantined(now, request.fingerprint) {
            return Admission::Refuse(Refusal::Quarantined(rest));
        }
        self.assess(now, request, &choice, &mut entry, false);
        let (waited, can_go) = (
            now.since(entry.arrived),
            entry.pin.is_none() && (entry.held.is_none() || is_overdue),
        );
        let is_forced = waited >= entry.claim.max_wait;
        if let Some(deadline) = entry.claim.deadline
            && (waited.plus(choice.terms.ttft()) > deadline || (is_due && !can_go && !is_forced))
        {
            return Admission::Refuse(Refusal::Deadline(self.time_to_empty(now, request.pool)));
        }
        if !can_go && !is_forced {
            return self.wait(request.pool, id, entry);
        }
        let workers = u64::from(self.fleet.supply(request.pool).workers.max(1));
        if let Some(line) = self.lines.get_mut(request.pool).filter(|_| is_overdue) {
            line.overdue_from = now.plus(Micros(entry.prefill_us.saturating_mul(OVERDUE_DIVISOR) / workers));
        }
        self.send(request, choice, entry)
    }

    /// Takes a request out of the queue, because its client has left. Returns whether it was there.
    pub fn withdraw(&mut self, id: QueueId) -> bool {
        self.lines.values_mut().any(|line| line.remove(id).is_some())
    }

    /// Lets all waiting requests go, and all later ones.
    pub fn flush_queue(&mut self) {
        self.queue_limits = None;
        for line in self.lines.values_mut() {
            for id in line.entries.keys().copied().collect::<Vec<_>>() {
                if let Some(mut entry) = line.remove(id) {
                    (entry.claim.max_wait, entry.claim.deadline) = (Micros(0), None);
                    line.insert(id, entry);
                }
            }
        }
    }

    /// Notes in `entry` what the request needs, and what it has to wait for. `has_held`: others wait for the working set already.
    fn assess(&self, now: Micros, request: &RequestFacts<'_>, choice: &Decision, entry: &mut Entry, has_held: bool) {
        let terms = &choice.terms;
        (entry.new_tokens, entry.work, entry.prefill_us) = (
            terms.new_tokens,
            terms.new_work,
            terms.prefill_us.saturating_add(terms.fetch_us).min(1 << 40),
        );
        let previous = choice.rated.conversation.filter(|previous| !previous.is_continued);
        // A conversation that has lost its cache within moments keeps its rank. Behind a backlog of first turns, nothing would
        // show that conversations evict each other.
        let is_recent = |previous: &Prompt| {
            previous
                .ended
                .is_some_and(|ended| entry.arrived.since(ended) < PATIENCE)
        };
        let ranked = previous.filter(is_recent).map_or(terms.new_tokens, |previous| {
            terms
                .new_tokens
                .min(request.prompt_tokens.saturating_sub(previous.tokens))
        });
        entry.ranked_us = entry.prefill_us.saturating_mul(ranked.max(1).into()) / u64::from(terms.new_tokens.max(1));
        let Some(line) = self.lines.get(request.pool) else {
            return;
        };
        // A transfer needs no prefill on its decode worker, but a slot and memory.
        let takes_transfer = |worker: &WorkerId| {
            let slot = self.fleet.slot(*worker).filter(|_| *worker != choice.prefill_worker());
            slot.is_none_or(|slot| self.has_room(now, slot, None))
        };
        let slack_us = self.slack_us(request.pool);
        let full = Some(choice.prefill_worker()).filter(|worker| !self.takes(now, *worker, line, entry, slack_us));
        let full = full.or(Some(choice.answering_worker()).filter(|worker| !takes_transfer(worker)));
        entry.pin = full.map(|worker| (worker, now.plus(PIN_TIME)));
        entry.held = None;
        let Some(set) = self.fleet.working_set(request.pool).filter(|set| set.is_limited()) else {
            return;
        };
        let flow = line.flows.get(&entry.flow);
        let has_reuse = !request.keys.is_empty() && flow.is_some_and(|flow| flow.reuse >= REUSE_MIN);
        let (tokens, reused) = (u64::from(terms.new_tokens), choice.most_reused(request));
        let is_warm =
            previous.is_some_and(|previous| previous.tokens.saturating_sub(reused) <= previous.own_tokens / 4);
        // A conversation that has only lost its cache is still counted.
        let added = previous.map_or(tokens, |previous| tokens.saturating_sub(previous.own_tokens.into()));
        let waits = match previous {
            Some(_) if !entry.was_held => !set.admits_again(added),
            Some(_) | None => has_held || !set.admits(tokens),
        };
        if has_reuse && !is_warm && !set.is_small(tokens) && waits {
            (entry.held, entry.was_held) = (Some(tokens), true);
        }
    }

    fn wait(&mut self, pool: &str, id: QueueId, entry: Entry) -> Admission {
        if let Some(line) = self.lines.get_mut(pool) {
            line.insert(id, entry);
        }
        Admission::Wait(
            id,
            if entry.held.is_some() {
                WaitReason::WorkingSet
            } else {
                WaitReason::Busy
            },
        )
    }

    fn send(&mut self, request: &RequestFacts<'_>, mut choice: Decision, entry: Entry) -> Admission {
        self.commit(&choice, request);
        if let Some(line) = self.lines.get_mut(request.pool) {
            line.on_turn(
                entry.flow,
                choice.rated.conversation.is_some_and(|previous| !previous.is_continued),
            );
            line.charge(entry.flow, entry.claim.weight, 0, entry.prefill_us);
        }
        if let Some(state) = self.fleet.by_id_mut(choice.prefill_worker()) {
            state.last_flow = Some(entry.flow);
        }
        choice.entry = Some(entry);
        Admission::Send(choice)
    }

    fn slack_us(&self, pool: &str) -> u64 {
        (self.fleet.pool(pool).len() as u64 * SLACK_US_PER_WORKER).min(LOOKAHEAD_US)
    }

    /// Whether a worker has room for the prompt of `entry`. A long prompt stays in the router while it would delay short ones
    /// there. It doesn't if its tenant's turn comes first or it is overdue, so that endless short requests can't starve it.
    fn takes(&self, now: Micros, worker: WorkerId, line: &Line, entry: &Entry, slack_us: u64) -> bool {
        let Some(slot) = self.fleet.slot(worker) else {
            return true;
        };
        let Some(state) = self.fleet.get(slot) else {
            return true;
        };
        let is_in_the_way = || {
            let (load, capacity) = (self.ledger.load(now, slot), state.facts.capacity_tokens);
            let backlog_us = state.speeds.prefill_us(load.own.prefill_work);
            // The engine would compute it in one step with a request that waits there, and answer neither before its end.
            let shares_step = load.own.waiting > 1 && backlog_us > LOOKAHEAD_US;
            // It would wait there for memory, and no request could pass it.
            let used = capacity * u64::from(load.kv_usage) / 1024 + load.own.prefill_tokens;
            shares_step || (load.own.requests > 0 && capacity > 0 && used + u64::from(entry.new_tokens) > capacity)
        };
        let delays = entry.prefill_us > LOOKAHEAD_US
            && state.last_flow.is_some_and(|last| !line.precedes(entry.flow, last))
            && is_in_the_way()
            && !self.is_overdue(now, &state.facts.pool, entry);
        !delays && self.has_room(now, slot, Some(slack_us))
    }

    /// Whether a worker needs another request to stay busy. Each router may always have one waiting there, so that none is
    /// crowded out by other routers or by clients that bypass them. `slack_us` adds to the lookahead; it is `None` if the
    /// worker wouldn't compute the prompt.
    fn has_room(&self, now: Micros, slot: Slot, slack_us: Option<u64>) -> bool {
        let (Some(state), load) = (self.fleet.get(slot), self.ledger.load(now, slot)) else {
            return true;
        };
        if load.own.waiting + load.own.transferring == 0 {
            return true;
        }
        let (facts, speeds) = (&state.facts, &state.speeds);
        let work = load.own.prefill_work + load.others.prefill_work;
        let backlog_us = speeds
            .prefill_us(work)
            .saturating_sub(super::candidates::head_done_us(speeds, &load));
        let lookahead_us = LOOKAHEAD_US.max(LOOKAHEAD_STEPS * u64::from(speeds.prefill_start_us));
        let has_slot = state.slots == 0 || load.in_flight() <= state.slots.saturating_add(state.slots / 16);
        let reported = facts.capacity_tokens * u64::from(load.kv_usage) / 1024;
        let used = reported.max(load.own.decode_tokens + load.others.decode_tokens) + load.own.prefill_tokens;
        let has_memory = facts.capacity_tokens == 0 || used < facts.capacity_tokens;
        let is_computing = |slack_us| backlog_us >= lookahead_us + slack_us + u64::from(speeds.prefill_start_us);
        has_slot && has_memory && !(slack_us.is_some_and(is_computing) && load.own.waiting > 0)
    }

    /// How long a new request will wait in the queue.
    fn expected_wait(&self, now: Micros, pool: &str, entry: &Entry) -> Micros {
        let line = &self.lines[pool];
        let workers = u64::from(self.fleet.supply(pool).workers.max(1));
        match entry.held {
            Some(_) => self.longest_wait(now, line),
            None => Micros(line.ahead_us(entry) / workers),
        }
    }

    fn time_to_empty(&self, now: Micros, pool: &str) -> Micros {
        let Some(line) = self.lines.get(pool) else {
            return Micros(0);
        };
        let work_us: u64 = line.flows.values().map(|flow| flow.ready_us).sum();
        let workers = u64::from(self.fleet.supply(pool).workers.max(1));
        Micros(work_us / workers).max(self.longest_wait(now, line))
    }

    pub(super) fn longest_wait(&self, now: Micros, line: &Line) -> Micros {
        line.entries
            .values()
            .next()
            .map_or(Micros(0), |oldest| now.since(oldest.arrived))
    }

    fn is_overdue(&self, now: Micros, pool: &str, oldest: &Entry) -> bool {
        let (waited, workers) = (now.since(oldest.arrived), self.fleet.pool(pool).len() as u32);
        waited >= PATIENCE
            && self.lines.get(pool).is_some_and(|line| now >= line.overdue_from)
            && self
                .fleet
                .working_set(pool)
                .is_none_or(|set| set.neglects(now, waited, workers))
    }
}
