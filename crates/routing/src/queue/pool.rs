//! The queue of one pool. New and waiting requests all leave through [`Queue::admit`].

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_index::WorkerId;

use super::allowance::{UNLIMITED, allowance, spare_time};
use super::deadline::{SpeedProbes, least_ttft};
use super::entry::{Entry, Footprint, Hold, Needs};
use super::fit::{AdmissionRequest, Contention, Fit, MemoryWaits, Obstacle, Part, Precedence, fit};
use super::hint::QueueingHint;
use super::line::{Cursor, FlowKey, Line};
use super::overdue::OverdueShare;
use super::reservations::QueueReservations;
use super::scan::{Scan, Waiting};
use super::view::{View, WorkerView};
use crate::claim::PATIENCE;
use crate::{Claim, DISPATCH_INTERVAL, Decision, Exit, Micros, PoolQueue, QueueId, Refusal, RequestFacts};

/// Prompts that are exempt from the hold for the working set get at most 1/32 of the engines' time.
const SPARED_PARTS: u64 = 32;
/// A request avoids workers with a first probe for at most this time, because the adapter or the cached prefix may be
/// on no other worker.
const OVERTAKING_MAX: Micros = Micros::from_ms(1_000);

/// A request with the current decision.
type Proposal<'a> = (&'a RequestFacts<'a>, &'a Decision);

/// The record of a dispatched request, whose tenant was charged the estimated engine time.
#[derive(Clone, Debug)]
pub(crate) struct Dispatch {
    pub(crate) pool: Arc<str>,
    pub(crate) exit: Exit,
    pub(crate) arrived: Micros,
    pub(crate) size: Footprint,
    /// See [`crate::Turn::is_admitted`].
    pub(crate) is_admitted: bool,
    pub(crate) claim: Claim,
    flow: FlowKey,
}

#[derive(Debug, Default)]
pub(crate) struct Queue {
    pub(super) pool: Arc<str>,
    /// Whether the router has more requests than the limits allow, and rejects none. Nothing is held for the working
    /// set then.
    is_overfull: bool,
    line: Line,
    overdue: OverdueShare,
    /// The scan that is under way, or has found that all requests have to wait.
    scan: Option<Scan>,

    /// Time until which exemptions from the hold have used up their share.
    spared_until: Micros,
    awaited: MemoryWaits,
    probes: SpeedProbes,
    /// The longest wait in the line when the last scan began.
    longest_wait: Micros,
    /// For each waiting request, the workers that are as acceptable as the hinted worker.
    pub(super) equals: BTreeMap<QueueId, Vec<WorkerId>>,
}

impl Queue {
    pub(crate) fn line(&self) -> &Line {
        &self.line
    }

    pub(super) fn flow_of(&mut self, claim: &Claim) -> FlowKey {
        self.line.flow_of(claim, false)
    }

    pub(crate) fn remove(&mut self, id: QueueId) -> Option<Entry> {
        self.equals.remove(&id);
        self.line.remove(id)
    }

    /// Lets a waiting request take any of these sorted workers instead of the hinted one.
    pub(crate) fn accept(&mut self, id: QueueId, equals: Vec<WorkerId>) {
        self.equals.insert(id, equals);
    }

    /// The request to examine next.
    pub(super) fn next(&mut self, view: View<'_>, is_overfull: bool) -> Option<Waiting> {
        self.is_overfull = is_overfull;
        let expired = self.line.advance(view.now).map(|id| Waiting::new(id, None));
        if expired.is_some() || self.line.is_empty() {
            self.awaited.retain(|_, _| expired.is_some());
            self.longest_wait = Micros(0);
            self.scan.take_if(|_| expired.is_none());
            return expired;
        }
        if !self.has_valid_scan(view.now) {
            self.longest_wait = self.line.longest_wait(view.now, false);
        }
        let mut scan = (self.scan.take().filter(|scan| scan.is_valid(view.now))).unwrap_or_else(|| Scan::new(view.now));
        let was_complete = scan.is_complete;
        let turn = scan.next(self, view);
        if scan.is_complete && !was_complete {
            let since = |worker| self.awaited.get(&worker).map_or(view.now, |(_, since)| *since);
            let for_memory = scan.ahead.for_memory();
            self.awaited = for_memory.map(|(id, class)| (id, (class, since(id)))).collect();
        }
        self.scan = Some(scan);
        turn
    }

    /// Whether [`Queue::next`] will read all workers.
    pub(super) fn begins_scan(&self, now: Micros) -> bool {
        !self.line.is_empty() && !self.has_valid_scan(now)
    }

    pub(super) fn has_valid_scan(&self, now: Micros) -> bool {
        self.scan.as_ref().is_some_and(|scan| scan.is_valid(now))
    }

    /// Call when a worker has been sent a request.
    pub(super) fn on_sent(&mut self, view: View<'_>, worker: WorkerId) {
        if let Some(mut scan) = self.scan.take().filter(|scan| scan.is_valid(view.now)) {
            scan.on_sent(view, &self.contention(view), worker);
            self.scan = Some(scan);
        }
    }

    /// Checks whether a request outside the line, which `worker` would admit, may go now; `None` if a waiting request
    /// comes first.
    fn turn_of(&mut self, view: View<'_>, entry: Entry, needs: Needs, worker: WorkerId) -> Option<Waiting> {
        let scan = self.scan.as_ref().filter(|scan| scan.is_valid(view.now));
        if let Some(scan) = scan
            && !view.is_limited(&self.pool, &entry.claim)
            && scan.has_offered(worker, entry.claim.class)
            && scan.ahead.waiting_for(worker, entry.claim.class).0 == 0
        {
            let ahead = scan.ahead.clone();
            let id = entry.id;
            return Some(Waiting {
                ahead,
                ..Waiting::new(id, Some(Exit::Turn))
            });
        }
        self.line.insert(entry, needs);
        if self.contention(view).is_large() {
            // A scan would read all workers. So a request that isn't the first waits for the next one.
            let is_first = self
                .line
                .find(&mut Cursor::default(), |_, _| true)
                .is_some_and(|first| first.id == entry.id);
            let is_owed = self.overdue(view.now, &self.contention(view)).next().is_some();
            self.line.remove(entry.id);
            return (is_first && !is_owed).then(|| Waiting::new(entry.id, Some(Exit::Turn)));
        }
        let turn = Scan::new(view.now).next(self, view);
        self.line.remove(entry.id);
        // Drop a complete scan: the request would otherwise wait for a request that only the next scan finds.
        self.scan
            .take_if(|scan| scan.is_complete && turn.as_ref().is_some_and(|turn| turn.id != entry.id));
        turn.filter(|turn| turn.id == entry.id)
    }

    pub(super) fn summary(&self, now: Micros) -> PoolQueue {
        let awaited = self
            .awaited
            .iter()
            .map(|(id, (class, at))| (*id, (*class, now.since(*at))));
        PoolQueue {
            pool: self.pool.to_string(),
            beginning: self.line.backlog.beginning as u32,
            continuing: self.line.backlog.continuing as u32,
            longest_wait: self.line.longest_wait(now, true),
            awaited: awaited.collect(),
        }
    }

    /// Dispatches a request to the workers of `choice`, or rejects or enqueues the request. `waiting` is `None` for a
    /// new request.
    pub(crate) fn admit(
        &mut self,
        view: View<'_>,
        mut entry: Entry,
        (request, choice): Proposal<'_>,
        waiting: Option<&Waiting>,
    ) -> Result<Option<Dispatch>, Refusal> {
        let now = view.now;
        if entry.claim.is_retry {
            return Ok(Some(self.dispatch(now, &entry, Exit::Turn, true)));
        }
        self.is_overfull &= waiting.is_some() || !self.line.is_empty();
        // A later turn without memory for its prefix blocks the engine's queue, which matters if another tenant or
        // class could have gone first.
        entry.size = Footprint::of(choice, entry.previous.is_some() && self.line.has_rivals());
        entry.has_media = request.media.is_some();
        entry.spare_time = entry.spare_time.min(spare_time(&entry.claim, entry.size));
        let needs = |entry: &Entry| view.needs(request, choice.keeper(), entry);
        let mut room = u64::MAX;
        if entry.hold != Hold::None && view.is_limited(&self.pool, &entry.claim) {
            let mut workers = Vec::new();
            let has_idle_worker = if view.is_large(&self.pool) {
                choice.has_idle_worker()
            } else {
                workers = view.workers(&self.pool, entry.claim.class, &needs(&entry));
                (workers.iter()).any(|worker| worker.unsuitable.is_none() && worker.load.in_flight() == 0)
            };
            room = self.room_to_begin(view, &entry, &workers);
            let is_held = entry.hold == Hold::Possible && u64::from(entry.size.new_tokens) > room;
            if is_held && self.spares(view, &entry, has_idle_worker) {
                entry.hold = Hold::Ended;
            }
        }
        let mut exit = waiting.and_then(|waiting| waiting.exit);
        let mut obstacle = self.obstacle(view, &entry, (request, choice), waiting, room);
        if exit.is_none() && obstacle.is_none() {
            exit = Some(Exit::Turn);
            if !self.line.is_empty() {
                let turn = self.turn_of(view, entry, needs(&entry), choice.prefill_worker());
                obstacle = self.obstacle(view, &entry, (request, choice), turn.as_ref(), room);
                exit = turn.and_then(|turn| turn.exit);
            }
        }
        let waited = now.since(entry.arrived);
        let deadline = entry.claim.deadline;
        let misses_deadline = |further| deadline.is_some_and(|deadline| waited.plus(further) > deadline);
        let ttft = deadline.map_or(Micros(0), |_| least_ttft(view, &entry, choice));
        let is_admitted = u64::from(entry.size.new_tokens) <= room;
        let is_shed = || entry.claim.is_sheddable && now >= entry.late_from && !choice.has_idle_worker();
        if exit.is_some() && obstacle.is_none() && entry.size.is_bulky {
            self.awaited.remove(&choice.prefill_worker());
        }
        let can_start = exit.is_some() && obstacle.is_none();
        let is_late = misses_deadline(ttft) && !(can_start && self.probes.admit(view, &entry, choice, ttft));
        match (exit, obstacle) {
            (Some(Exit::Shutdown), _) => return Ok(Some(self.dispatch(now, &entry, Exit::Shutdown, is_admitted))),
            _ if waiting.is_some_and(|own| own.is_displaced) => return Err(Refusal::Full(self.time_to_empty(view))),
            _ if is_late => return Err(Refusal::Deadline(self.time_to_empty(view))),
            (Some(Exit::Turn), None) if !is_admitted => {
                return Ok(Some(self.dispatch(now, &entry, Exit::HoldEnded, false)));
            }
            (Some(exit), None) => return Ok(Some(self.dispatch(now, &entry, exit, is_admitted))),
            _ if now >= entry.expires() => return Err(Refusal::Deadline(self.time_to_empty(view))),
            _ if waiting.is_some() && is_shed() => return Err(Refusal::Shed(self.time_to_empty(view))),
            _ => {}
        }
        if let Some(waiting) = waiting {
            self.line.age(now, &mut entry);
            let full = obstacle.filter(|(_, obstacle)| waiting.exit.is_some() && *obstacle != Obstacle::WorkingSet);
            entry.hint = match full {
                Some((id, _)) if id == choice.prefill_worker() => QueueingHint::only(now, id, Part::Prompt),
                Some((id, _)) => QueueingHint::only(now, id, Part::Response),
                None => QueueingHint::any(choice.prefill_worker()),
            };
            entry.next_turn = now.plus(DISPATCH_INTERVAL);
        }
        entry.lane = self.line.insert(entry, needs(&entry));
        let soonest = || ttft.min(choice.soonest_first_token().since(entry.size.guessed));
        let first_token = || self.expected_wait(view, &entry).plus(soonest());
        if waiting.is_none() && deadline.is_some() && misses_deadline(first_token()) {
            self.line.remove(entry.id);
            return Err(Refusal::Deadline(self.time_to_empty(view)));
        }
        if self.takes_equals(view, request) {
            // A new request without a particular cache hit takes any worker anyway.
            let equals: Vec<_> = choice.equals().collect();
            if waiting.is_some() || 2 * equals.len() <= choice.candidates().len() {
                self.equals.insert(entry.id, equals);
            }
        }
        Ok(None)
    }

    /// Whether a request accepts any worker whose cache hit is as long as the best worker's. Otherwise, another tenant
    /// or class would get that worker, or a large pool would need a further decision.
    fn takes_equals(&self, view: View<'_>, request: &RequestFacts<'_>) -> bool {
        !request.may_split && (self.line.has_rivals() || self.contention(view).is_large())
    }

    /// Whether a request is exempt from the hold for the working set. Three cases qualify: a light tenant, a TTFT SLO
    /// while fewer requests wait than there are workers, not counting lower classes, and a small request while a worker
    /// is idle.
    fn spares(&mut self, view: View<'_>, entry: &Entry, has_idle_worker: bool) -> bool {
        let contention = self.contention(view);
        let few = contention.workers + view.waiting_below(&self.pool, entry.claim.class);
        let is_rare = entry.claim.ttft_slo.is_some() && contention.own_queue + contention.other_queues < few;
        let share_us =
            SPARED_PARTS * (1 + contention.other_routers) * entry.size.prefill_us / contention.workers.max(1);
        let fills_gap = !entry.size.is_bulky && has_idle_worker;
        let is_spared = (is_rare || fills_gap || self.line.is_light(entry, contention.other_queues))
            && self.spared_until < view.now.plus(PATIENCE);
        if is_spared {
            self.spared_until = self.spared_until.max(view.now).plus(Micros(share_us));
        }
        is_spared
    }

    /// The chosen worker that doesn't admit the request now, and why.
    fn obstacle(
        &self,
        view: View<'_>,
        entry: &Entry,
        (request, choice): Proposal<'_>,
        turn: Option<&Waiting>,
        room: u64,
    ) -> Option<(WorkerId, Obstacle)> {
        let (exit, ahead) = turn.map_or((None, QueueReservations::NONE), |turn| (turn.exit, &*turn.ahead));
        let mut prompt = self.admission(view.now, entry, exit.unwrap_or(Exit::Turn), room);
        prompt.is_held &= entry.hold == Hold::Possible;
        let computing = choice.prefill_worker();
        let answering = choice.answering_worker();
        let contention = self.contention_with_one_more(view);
        let worker = |id| view.worker(id, entry.claim.class, request.adapter);
        let at = |id, part| match fit(&AdmissionRequest { part, ..prompt }, &worker(id)?, &contention, ahead) {
            Fit::Later(obstacle) => Some((id, obstacle)),
            Fit::Now | Fit::Never(_) => None,
        };
        at(computing, prompt.part).or_else(|| (answering != computing).then(|| at(answering, Part::Response))?)
    }

    /// The sorted workers that a request accepts if the best worker doesn't admit the request now. Only a shorter cache
    /// hit is a reason to leave a free worker to later requests.
    pub(crate) fn substitutes(
        &self,
        view: View<'_>,
        entry: &Entry,
        (request, choice): Proposal<'_>,
        waiting: &Waiting,
    ) -> Vec<WorkerId> {
        let Some(exit) = waiting.exit else {
            return Vec::new();
        };
        if !self.takes_equals(view, request) {
            return Vec::new();
        }
        let admission = self.admission(view.now, entry, exit, u64::MAX);
        let contention = self.contention_with_one_more(view);
        let fits = |id: &WorkerId| {
            let worker = view.worker(*id, entry.claim.class, request.adapter);
            // The best worker may have changed to a worker with a shorter cache hit.
            let work = choice.candidate(*id).map_or(admission.size.work, |c| c.terms.new_work);
            let admission = AdmissionRequest {
                size: Footprint { work, ..admission.size },
                ..admission
            };
            worker.is_some_and(|worker| fit(&admission, &worker, &contention, &waiting.ahead) == Fit::Now)
        };
        if fits(&choice.prefill_worker()) {
            return Vec::new();
        }
        let was_free = |id: &WorkerId| {
            self.scan
                .as_ref()
                .is_none_or(|scan| scan.has_free(admission.precedence, *id))
        };
        choice.equals().filter(was_free).filter(fits).collect()
    }

    /// Whether each worker would admit a new request, behind all waiting requests of the same or a higher class. A real
    /// request with a short prefill may rank earlier.
    pub(crate) fn explain(
        &self,
        view: View<'_>,
        entry: &Entry,
        (request, choice): Proposal<'_>,
    ) -> BTreeMap<WorkerId, Fit> {
        let needs = view.needs(request, choice.keeper(), entry);
        let workers = view.workers(&self.pool, entry.claim.class, &needs);
        let admission = self.admission(view.now, entry, Exit::Turn, self.room_to_begin(view, entry, &workers));
        let mut scan = Scan::new(view.now);
        let contention = self.contention(view);
        scan.next(self, view);
        let fit_of = |worker: &WorkerView| {
            let part = if worker.parts.0 { admission.part } else { Part::Response };
            (
                worker.id,
                fit(
                    &AdmissionRequest { part, ..admission },
                    worker,
                    &contention,
                    &scan.ahead,
                ),
            )
        };
        workers.iter().map(fit_of).collect()
    }

    /// Lower bound on the wait of a newly enqueued request. Only lanes that compete for all of the request's workers
    /// count.
    fn expected_wait(&self, view: View<'_>, entry: &Entry) -> Micros {
        let is_limited = view.is_limited(&self.pool, &entry.claim);
        if is_limited && entry.hold != Hold::None {
            return self.line.wait_in_flow(view.now, entry);
        }
        let contention = self.contention(view);
        if contention.is_large() {
            return Micros(self.line.ahead_us(entry, entry.lane) / contention.workers);
        }
        let workers_of = |lane| -> Vec<WorkerId> {
            let workers = view.workers(&self.pool, entry.claim.class, self.line.needs(lane));
            let suitable = workers.into_iter().filter(|worker| worker.unsuitable.is_none());
            suitable.map(|worker| worker.id).collect()
        };
        let own = workers_of(entry.lane);
        let wait_us = |first: &Entry| {
            let theirs = workers_of(first.lane);
            let is_held = is_limited && first.hold != Hold::None;
            let competes = !is_held && own.iter().all(|id| theirs.binary_search(id).is_ok());
            competes.then(|| self.line.ahead_us(entry, first.lane) / theirs.len().max(1) as u64)
        };
        Micros(self.line.oldest().filter_map(wait_us).sum())
    }

    /// Charges the tenant of a request that goes to an engine.
    fn dispatch(&mut self, now: Micros, entry: &Entry, exit: Exit, is_admitted: bool) -> Dispatch {
        let claim = entry.claim;
        let flow = entry.flow;
        let size = entry.size;
        self.line.on_turn(flow, claim.weight, size.engine_us);
        if exit == Exit::Overdue {
            self.overdue.on_taken(now, size.engine_us);
        }

        Dispatch {
            pool: self.pool.clone(),
            exit,
            arrived: entry.arrived,
            size,
            is_admitted,
            claim,
            flow,
        }
    }

    /// Replaces the estimate of a finished request with the engine time used.
    pub(crate) fn settle(&mut self, now: Micros, dispatch: &Dispatch, engine_us: u64) {
        self.line
            .charge(dispatch.flow, dispatch.claim.weight, dispatch.size.engine_us, engine_us);
        if dispatch.exit == Exit::Overdue {
            self.overdue.on_overdue_ended(now, dispatch.size.engine_us, engine_us);
        } else {
            self.overdue.on_ended(engine_us);
        }
    }

    pub(super) fn precedence(now: Micros, entry: &Entry, exit: Exit) -> Precedence {
        Precedence {
            class: entry.claim.class,
            is_starved: exit == Exit::Overdue && now.since(entry.arrived) >= PATIENCE,
            is_job: entry.claim.is_background(),
            borrows: entry.size.borrowing_tokens > 0,
        }
    }

    /// `room` is the free capacity of the working set, in tokens.
    pub(super) fn admission(&self, now: Micros, entry: &Entry, exit: Exit, room: u64) -> AdmissionRequest {
        let is_overdue = exit == Exit::Overdue;

        AdmissionRequest {
            part: Part::Prompt,
            is_next: is_overdue || entry.claim.ttft_slo.is_none() || (!entry.flow.is_late() && now >= entry.rank),
            size: entry.size,
            precedence: Self::precedence(now, entry, exit),
            is_held: u64::from(entry.size.new_tokens) > room && !self.is_overfull,
            overtakes: now.since(entry.arrived) < Micros(self.longest_wait.0 / 2).min(OVERTAKING_MAX),
            allowance: if is_overdue { UNLIMITED } else { allowance(now, entry) },
        }
    }

    pub(super) fn room_to_begin(&self, view: View<'_>, entry: &Entry, workers: &[WorkerView]) -> u64 {
        if entry.hold == Hold::None {
            return u64::MAX;
        }
        let longest = self.line.longest_wait(view.now, true);
        view.room_to_begin(
            &self.pool,
            &entry.claim,
            workers,
            longest.max(view.now.since(entry.arrived)),
        )
    }

    pub(super) fn contention(&self, view: View<'_>) -> Contention<'_> {
        view.contention(&self.pool, self.line.backlog.all(), &self.awaited)
    }

    /// The contention including a request that was taken out of the line for a decision, so that admission gives the
    /// same result as in a scan.
    fn contention_with_one_more(&self, view: View<'_>) -> Contention<'_> {
        let mut contention = self.contention(view);
        contention.own_queue += 1;
        contention
    }

    /// The requests that may be dispatched out of order now. A missed SLO is no reason to pass a higher class.
    pub(super) fn overdue(&self, now: Micros, contention: &Contention<'_>) -> impl Iterator<Item = QueueId> {
        let has_share = self.overdue.is_available(now, contention);
        let highest = self.line.highest_class();
        let is_overdue = move |first: &&Entry| {
            now.since(first.arrived) >= PATIENCE || (first.flow.is_late() && Some(first.claim.class) == highest)
        };
        let oldest = self.line.oldest().take_while(move |_| has_share);
        oldest.filter(is_overdue).map(|first| first.id)
    }

    pub(crate) fn time_to_empty(&self, view: View<'_>) -> Micros {
        Micros(self.line.prefill_us() / self.contention(view).workers.max(1))
            .max(self.line.longest_wait(view.now, false))
    }
}
