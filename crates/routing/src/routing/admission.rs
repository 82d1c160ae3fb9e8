//! Decides whether a request goes to an engine now. It goes while its best worker has room. Otherwise it waits in the router, where
//! a more urgent one can overtake it, and its worker is chosen again when it has its turn.
//!
//! The caller gives each new request to [`Routing::offer`]. After every change, and every [`DISPATCH_INTERVAL`] while
//! requests wait, it calls [`Routing::next_waiting`] and [`Routing::examine`] until the first returns `None`.

use cairn_index::WorkerId;

use super::room::{LOOKAHEAD, Part};
use super::{DISPATCH_INTERVAL, Decision, Routing, Waiting};
use crate::queue::line::{Entry, LaneId, Line, Size};
use crate::queue::peers::Backlog;
use crate::{
    ChoiceError, Claim, Micros, Phase, PolicyConfig, QueueId, QueueLimits, RequestFacts, ReuseByWorker, Turn,
    WaitReason,
};

/// A little prefill time ranks like arriving this multiple of it later. That approaches [`OVERTAKEN_MAX`] for the longest prompts, so
/// no request is overtaken for longer by those of its tenant and class.
const WORK_WEIGHT: f64 = 10.0;
const OVERTAKEN_MAX: Micros = Micros::from_ms(90_000);
/// Overdue requests go first with one part of the engines' time for so many parts of the others.
const PARTS_OF_OTHERS: u64 = 9;
/// Time after which a request that waits for one worker is compared with the others again.
const PIN_TIME: Micros = Micros::from_ms(250);
/// Limits estimates to far more than any request takes, so that no sum can overflow.
const TIME_MAX_US: u64 = 1 << 40;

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

/// What a request has to wait for.
#[derive(Clone, Copy)]
struct Obstacles {
    /// The worker of its decision that has no room.
    full: Option<WorkerId>,
    /// Whether the working set has no room for it.
    is_held: bool,
}

impl Obstacles {
    fn none(self) -> bool {
        self.full.is_none() && !self.is_held
    }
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

    /// Why a request waits now; `None` if it has left.
    #[must_use]
    pub fn wait_reason(&self, pool: &str, id: QueueId) -> Option<WaitReason> {
        let begins = self.lines.get(pool)?.entries.get(&id)?.begins;
        Some(if begins && self.is_limited(pool) {
            WaitReason::WorkingSet
        } else {
            WaitReason::Busy
        })
    }

    /// Whether a pool has a worker that is healthy, awake and not draining.
    #[must_use]
    pub fn has_usable_worker(&self, pool: &str) -> bool {
        let mut states = self.fleet.pool(pool).iter().filter_map(|slot| self.fleet.get(*slot));
        states.any(|state| state.is_usable())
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
        let begins = !claim.is_unrecognised && self.begins(request, &choice);
        if !self.lines.contains_key(request.pool) {
            self.lines.insert(request.pool.to_owned(), Line::default());
        }
        let Some(line) = self.lines.get_mut(request.pool) else {
            return Admission::Send(choice);
        };
        let mut entry = new_entry(now, line, request, &choice, claim, begins);
        if entry.previous.is_some()
            && self
                .fleet
                .gate(request.pool)
                .is_some_and(|gate| gate.plan().is_some_and(|plan| plan.is_crowded))
        {
            // A later turn would lose its cache while others overtake it.
            entry.rank = entry.arrived;
        }
        let others = line.backlog;
        let obstacles = self.obstacles(now, request, &choice, &entry, &[]);
        let is_behind_held = others.beginning > 0 && self.is_limited(request.pool);
        let is_behind = match entry.begins {
            false if is_behind_held => others.continuing > 0,
            false | true => others.all() > 0,
        };
        // None of the others could use a draining worker.
        let goes = obstacles.none() && (!is_behind || self.stays(&choice));
        if let Some(deadline) = claim.deadline {
            let line = &self.lines[request.pool];
            let wait = match (goes, obstacles.is_held || (entry.begins && is_behind_held)) {
                (true, _) => Micros(0),
                (false, true) => line.longest_wait(now, true),
                (false, false) => Micros(line.ahead_us(&entry) / self.workers_of(request.pool)),
            };
            if claim.waited.plus(wait).plus(choice.terms.ttft()) > deadline {
                self.count_unserved(now, request.pool, &entry);
                return Admission::Refuse(Refusal::Deadline(self.time_to_empty(now, request.pool)));
            }
        }
        if goes || claim.max_wait <= claim.waited {
            return self.send(now, request, choice, entry, obstacles);
        }
        match limits.has_place(self.lines.values().map(|line| &line.occupancy), &claim) {
            true => {
                self.queued += 1;
                self.report_wait(now, &entry, Phase::Returned);
                self.wait(request, QueueId(self.queued), entry)
            }
            false if limits.refuses => {
                self.count_unserved(now, request.pool, &entry);
                Admission::Refuse(Refusal::Full(self.time_to_empty(now, request.pool)))
            }
            false => self.send(now, request, choice, entry, obstacles),
        }
    }

    /// Decides about the request that [`Routing::next_waiting`] has just named.
    pub fn examine(
        &mut self,
        now: Micros,
        waiting: &Waiting,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Admission {
        let line = self.lines.get_mut(request.pool);
        let Some(entry) = line.and_then(|line| line.remove(waiting.id)) else {
            return Admission::Refuse(Refusal::NoWorker(ChoiceError::EmptyPool));
        };
        let admission = self.reconsider(now, waiting, entry, request, reuse);
        if let Admission::Refuse(_) = admission {
            self.report_wait(now, &entry, Phase::Ended);
            self.count_unserved(now, request.pool, &entry);
        }
        admission
    }

    fn reconsider(
        &mut self,
        now: Micros,
        waiting: &Waiting,
        mut entry: Entry,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Admission {
        let choice = match self.consider(now, request, reuse, &waiting.ahead) {
            Ok(choice) => choice,
            Err(error) => return Admission::Refuse(Refusal::NoWorker(error)),
        };
        if let Some(rest) = self.quarantined(now, request.fingerprint) {
            return Admission::Refuse(Refusal::Quarantined(rest));
        }
        entry.size = size_of(request, &choice);
        if entry.previous.is_some() && self.begins(request, &choice) {
            // It has lost its place meanwhile.
            self.report_wait(now, &entry, Phase::Ended);
            (entry.previous, entry.begins) = (None, true);
        }
        let obstacles = self.obstacles(now, request, &choice, &entry, &waiting.ahead);
        let waited = now.since(entry.arrived);
        let goes = obstacles.none() || waited >= entry.claim.max_wait;
        let is_late = now >= entry.late_from;
        let misses_deadline = |deadline| waited.plus(choice.terms.ttft()) > deadline;
        let is_shed = entry.claim.is_sheddable && is_late && !choice.has_idle_worker();
        if entry.claim.deadline.is_some_and(misses_deadline) || (!goes && (is_shed || now >= entry.leaves_by())) {
            return Admission::Refuse(Refusal::Deadline(self.time_to_empty(now, request.pool)));
        }
        let Some(line) = self.lines.get_mut(request.pool) else {
            return Admission::Send(choice);
        };
        if goes {
            if waiting.is_overdue {
                line.overdue_debt_us = (PARTS_OF_OTHERS + 1) * entry.size.engine_us;
            }
            return self.send(now, request, choice, entry, obstacles);
        }
        if is_late {
            line.make_late(&mut entry);
        }
        entry.pin = obstacles.full.map(|worker| (worker, now.plus(PIN_TIME)));
        entry.next_turn = now.plus(DISPATCH_INTERVAL);
        self.wait(request, waiting.id, entry)
    }

    /// Takes a request out of the queue, because its client has left. Returns whether it was there.
    pub fn withdraw(&mut self, now: Micros, id: QueueId) -> bool {
        let mut lines = self.lines.iter_mut();
        let Some((entry, pool)) = lines.find_map(|(pool, line)| Some((line.remove(id)?, pool.clone()))) else {
            return false;
        };
        self.report_wait(now, &entry, Phase::Ended);
        self.count_unserved(now, &pool, &entry);
        true
    }

    /// A later turn begins to wait, or leaves without a response. Its conversation is in use meanwhile.
    fn report_wait(&mut self, now: Micros, entry: &Entry, phase: Phase) {
        if let Some((mark, worker)) = entry.previous {
            self.report_turn(now, Turn::later(mark, worker, phase));
        }
    }

    /// Lets all waiting requests go, and all later ones.
    pub fn flush_queue(&mut self) {
        self.queue_limits = None;
        for line in self.lines.values_mut() {
            for id in line.entries.keys().copied().collect::<Vec<_>>() {
                line.change(id, |_, entry| {
                    (entry.claim.max_wait, entry.claim.deadline) = (Micros(0), None)
                });
            }
        }
    }

    /// `ahead` is the work that waits for certain workers and has its turn first.
    fn obstacles(
        &self,
        now: Micros,
        request: &RequestFacts<'_>,
        choice: &Decision,
        entry: &Entry,
        ahead: &[(WorkerId, u64)],
    ) -> Obstacles {
        let (size, waited) = (entry.size, now.since(entry.arrived));
        let (computing, answering) = (choice.prefill_worker(), choice.answering_worker());
        let is_full = |&(worker, part): &(WorkerId, Part)| {
            ahead.binary_search_by_key(&worker, |(worker, _)| *worker).is_ok()
                || self
                    .fleet
                    .slot(worker)
                    .is_some_and(|slot| !self.has_room(now, slot, part))
        };
        let response = (answering != computing).then_some((answering, Part::Response));
        let line = self.lines.get(request.pool);
        let prompt = line.map_or(Part::Prompt(size), |line| Part::prompt_of(now, entry, line));
        let full = [(computing, prompt)].into_iter().chain(response).find(is_full);
        let begins = entry.begins;
        let slots = || self.suitable(now, request.pool, &self.needs_of(request, begins));
        Obstacles {
            full: full.map(|(worker, _)| worker),
            is_held: begins
                && self.is_limited(request.pool)
                && u64::from(size.new_tokens) > self.room_to_begin(now, request.pool, &slots(), waited),
        }
    }

    fn wait(&mut self, request: &RequestFacts<'_>, id: QueueId, entry: Entry) -> Admission {
        let needs = self.needs_of(request, entry.begins);
        if let Some(line) = self.lines.get_mut(request.pool) {
            line.insert(id, entry, needs);
        }
        Admission::Wait(id, self.wait_reason(request.pool, id).unwrap_or(WaitReason::Busy))
    }

    fn send(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        mut choice: Decision,
        entry: Entry,
        obstacles: Obstacles,
    ) -> Admission {
        self.commit(&choice, request);
        if let Some(line) = self.lines.get_mut(request.pool) {
            line.on_turn(entry.flow, entry.claim.weight, entry.size.engine_us);
            line.overdue_debt_us = line.overdue_debt_us.saturating_sub(entry.size.engine_us);
            let tenant = entry.claim.tenant;
            if line.last_tenant.replace(tenant).is_some_and(|last| last != tenant) {
                line.shared_until = now.plus(super::dispatch::PATIENCE);
            }
            if let Some(target) = entry.claim.target.filter(|_| now < entry.late_from) {
                line.in_time_until = now.plus(target);
            }
        }
        choice.entry = Some(entry);
        choice.is_admitted = !obstacles.is_held;
        Admission::Send(choice)
    }

    /// Whether a request needs room in the working set. A conversation that has begun goes on, unless others have taken its place
    /// because they couldn't wait any longer. If it took a place in turn, all would lose their cache.
    fn begins(&self, request: &RequestFacts<'_>, choice: &Decision) -> bool {
        let Some(gate) = self.fleet.gate(request.pool).filter(|_| !request.keys.is_empty()) else {
            return false;
        };
        // A first turn that another request has continued is a shared prefix.
        let previous = choice.rated.conversation;
        match previous.filter(|previous| previous.earlier_turns > 0 || !previous.is_continued) {
            Some(previous) => {
                gate.is_overrun()
                    && previous.tokens.saturating_sub(choice.most_reused(request)) > previous.own_tokens / 4
            }
            None => gate.concerns(choice.terms.new_tokens),
        }
    }

    pub(super) fn is_limited(&self, pool: &str) -> bool {
        self.fleet.gate(pool).is_some_and(|gate| gate.is_limited())
    }

    fn workers_of(&self, pool: &str) -> u64 {
        self.fleet.supply(pool).workers.max(1).into()
    }

    /// The requests that wait for a pool in all routers.
    pub(super) fn backlog(&self, now: Micros, pool: &str) -> Backlog {
        let own = self.lines.get(pool).map_or_else(Backlog::default, |line| line.backlog);
        own.plus(self.peers.backlog(now, pool))
    }

    fn time_to_empty(&self, now: Micros, pool: &str) -> Micros {
        self.lines.get(pool).map_or(Micros(0), |line| {
            Micros(line.prefill_us() / self.workers_of(pool)).max(line.longest_wait(now, false))
        })
    }
}

fn size_of(request: &RequestFacts<'_>, choice: &Decision) -> Size {
    let terms = &choice.terms;
    let prefill_us = terms.prefill_us.saturating_add(terms.fetch_us).min(TIME_MAX_US);
    let decode_us = choice.candidate(choice.answering_worker()).map_or(0, |candidate| {
        let inputs = &candidate.inputs;
        let running = inputs.in_flight.saturating_add(1);
        inputs
            .speeds
            .response_us(request.prompt_tokens, inputs.expected_output, running)
    });
    Size {
        new_tokens: terms.new_tokens,
        work: terms.new_work,
        prefill_us,
        engine_us: prefill_us + decode_us.min(TIME_MAX_US),
    }
}

fn new_entry(
    now: Micros,
    line: &mut Line,
    request: &RequestFacts<'_>,
    choice: &Decision,
    claim: Claim,
    begins: bool,
) -> Entry {
    let (size, arrived) = (size_of(request, choice), now.since(claim.waited));
    let (weighted, most) = (WORK_WEIGHT * size.prefill_us as f64, OVERTAKEN_MAX.0 as f64);
    let delay = Micros((most * weighted / (most + weighted)) as u64);
    let spare = claim
        .target
        .map(|target| target.since(Micros(size.prefill_us).plus(LOOKAHEAD)));
    let previous = choice.rated.conversation;
    let previous = previous.filter(|previous| !begins && !previous.is_continued && previous.ended.is_some());
    Entry {
        claim,
        arrived,
        rank: arrived.plus(delay),
        late_from: arrived.plus(spare.unwrap_or(Micros(u64::MAX))),
        size,
        begins,
        pin: None,
        previous: previous.map(|previous| (previous.mark, previous.worker)),
        next_turn: now,
        flow: line.flow_of(&claim, false),
        lane: LaneId::default(),
    }
}
