//! Connects the choice of a worker with the queue. A waiting request gets a new decision just before dispatch.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::candidates::Occasion;
use super::{Decision, Routing};
use crate::choice::risk::RequestSlos;
use crate::load::concurrency::Sending;
use crate::queue::entry::{Entry, Hold};
use crate::queue::pool::Dispatch;
use crate::queue::view::View;
use crate::{
    ChoiceError, Claim, Fit, Micros, Phase, PolicyConfig, QueueId, Refusal, RequestFacts, ReuseByWorker, Slot, Turn,
    WaitReason, Waiting,
};

/// The result of admission for a request.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub(super) enum Admission {
    /// Dispatch to the decision's workers, which aren't reserved yet. The [`Dispatch`] is `None` if the pool has no
    /// queue.
    Send(Decision, Option<Dispatch>),
    Wait(QueueId, WaitReason),
    Refuse(Refusal),
}

impl Routing {
    /// Why a request waits now; `None` if the request has left the queue.
    pub(super) fn wait_reason(&self, pool: &str, id: QueueId) -> Option<WaitReason> {
        let entry = self.queues.line(pool)?.get(id)?;
        match entry.hold != Hold::None && self.fleet.limit(pool, entry.claim.is_background()).is_some() {
            true => Some(WaitReason::WorkingSet),
            false => Some(WaitReason::Busy),
        }
    }

    /// Decides about a new request or a retry.
    pub(super) fn offer(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        claim: Claim,
    ) -> Admission {
        if claim.is_background() && self.is_queued(request) {
            request
                .pools()
                .for_each(|pool| self.on_background(now, pool, &claim, request.prompt_tokens));
        }
        let occasion = Occasion::new(RequestSlos::of(request, &claim, claim.waited));
        let choice = match self.propose(now, request, reuse, occasion) {
            Ok(choice) => choice,
            Err(refusal) => return Admission::Refuse(refusal),
        };
        let mut dispatch = None;
        if self.is_queued(request) {
            let pool = request.pool;
            self.update_classes(now, pool);
            let view = View::new(now, &self.fleet, &self.ledger);
            let entry = self.queues.entry(now, pool, &choice, claim);
            dispatch = match self.queues.of(pool).admit(view, entry, (request, &choice), None) {
                Ok(None) if self.queues.keeps(&entry) => {
                    self.report_wait(now, &entry, Phase::Returned);
                    return self.waits(pool, entry.id);
                }
                Ok(dispatch @ Some(_)) => dispatch,
                refused => {
                    self.queues.of(pool).remove(entry.id);
                    let full = Refusal::Full(self.queues.of(pool).time_to_empty(view));
                    self.sizer(now).count_unserved(pool, &entry);
                    return Admission::Refuse(refused.err().unwrap_or(full));
                }
            };
        }
        Admission::Send(self.commit(choice, request), dispatch)
    }

    /// The waiting request to examine next; `None` if all have to wait further.
    pub(super) fn next_waiting(&mut self, now: Micros) -> Option<Waiting> {
        self.catch_up(now);
        self.ledger.expire(now);
        let due = (self.queues.lines()).filter(|(pool, _)| self.fleet.are_classes_due(now, pool));
        for pool in Vec::from_iter(due.map(|(pool, _)| pool.to_owned())) {
            self.update_classes(now, &pool);
        }
        for (pool, _) in self.queues.lines() {
            self.fleet
                .update_gate(now, pool, || self.queues.backlog(now, pool, &self.ledger));
        }
        for pool in self.queues.beginning_scans(now) {
            self.fleet.sum_up_responses(now, pool, &mut self.ledger);
        }
        let view = View::new(now, &self.fleet, &self.ledger);
        self.queues.next(view, |pool| self.aborts.holds(pool))
    }

    /// Decides about the request that [`Routing::next_waiting`] has just named.
    pub(super) fn examine(
        &mut self,
        now: Micros,
        waiting: &Waiting,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Admission {
        let Some(mut entry) = self.queues.of(request.pool).remove(waiting.id) else {
            return Admission::Refuse(Refusal::NoWorker(ChoiceError::EmptyPool));
        };
        let occasion = Occasion {
            ahead: &waiting.ahead,
            offered: waiting.offered.as_slice(),
            ..Occasion::new(RequestSlos::of(request, &entry.claim, now.since(entry.arrived)))
        };
        let proposed = self.propose(now, request, reuse, occasion);
        let admission = proposed.and_then(|mut choice| {
            let queue = self.queues.of(request.pool);
            let view = View::new(now, &self.fleet, &self.ledger);
            let substitutes = queue.substitutes(view, &entry, (request, &choice), waiting);
            let mut equals = None;
            if !substitutes.is_empty() {
                equals = Some(choice.equals().collect());
                choice = (self.choose_among(request, choice, &substitutes)).map_err(Refusal::NoWorker)?;
            }
            if entry.previous.is_some() && choice.begins {
                // The conversation has lost its place in the working set meanwhile.
                self.report_wait(now, &entry, Phase::Ended);
                (entry.previous, entry.hold) = (None, Hold::Possible);
            }
            let queue = self.queues.of(request.pool);
            let view = View::new(now, &self.fleet, &self.ledger);
            Ok(match queue.admit(view, entry, (request, &choice), Some(waiting))? {
                dispatch @ Some(_) => Admission::Send(self.commit(choice, request), dispatch),
                None => {
                    // The substitute doesn't admit the request after all, so the workers that it excluded still count.
                    if let Some(equals) = equals {
                        queue.accept(entry.id, equals);
                    }
                    self.waits(request.pool, entry.id)
                }
            })
        });
        let admission = admission.inspect_err(|_| self.on_unserved(now, request.pool, &entry));
        admission.unwrap_or_else(Admission::Refuse)
    }

    /// Removes a request whose client has disconnected from the queue. Returns whether the request was waiting.
    pub fn withdraw(&mut self, now: Micros, id: QueueId) -> bool {
        let removed = self.queues.remove(id);
        removed
            .map(|(pool, entry)| self.on_unserved(now, &pool, &entry))
            .is_some()
    }

    /// A dry run: the decision for a new request and, if the pool has a queue, each worker's admission result. The
    /// decision rates all workers, and isn't counted.
    pub fn explain(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        claim: Claim,
    ) -> Result<(Decision, BTreeMap<WorkerId, Fit>), ChoiceError> {
        let occasion = Occasion {
            rates_all: true,
            ..Occasion::new(RequestSlos::of(request, &claim, claim.waited))
        };
        let choice = self.consider(now, request, reuse, occasion)?;
        let fits = self.is_queued(request).then(|| {
            let entry = self.queues.entry(now, request.pool, &choice, claim);
            let view = View::new(now, &self.fleet, &self.ledger);
            self.queues.of(request.pool).explain(view, &entry, (request, &choice))
        });
        Ok((choice, fits.unwrap_or_default()))
    }

    /// Reports a prompt with this prefill `work` to the worker's estimate of its prefill concurrency.
    pub(super) fn note_sending(
        &mut self,
        now: Micros,
        slot: Slot,
        choice: &Decision,
        dispatch: Option<&Dispatch>,
        work: u64,
    ) {
        let Some(state) = self.fleet.get(slot) else { return };
        let has_queue = |pool: &str| self.queues.line(pool).is_some_and(|line| !line.is_empty());
        let dispatch = dispatch.filter(|dispatch| has_queue(&dispatch.pool));
        let waited = dispatch.map_or(Micros(0), |dispatch| now.since(dispatch.arrived));
        // In P/D pools, ordinary engines often seem deep, and wider probes would cost many SLOs.
        let is_aggregated = state.facts.role == cairn_index::Role::Both;
        let starved = if is_aggregated { waited } else { Micros(0) };
        let sending = Sending {
            load: &self.ledger.load(now, slot),
            speeds: &state.speeds,
            work,
            waited,
            starved,
            may_begin_probe: dispatch.is_some()
                && !state.highest_class.is_above(now, choice.rated.slos.class)
                && self
                    .ledger
                    .may_begin_probe(slot, self.fleet.pool(&state.facts.pool), starved),
        };
        self.ledger.note_sending(now, slot, &sending);
    }

    /// Only `kv` queues requests. The other policies imitate other routers, which dispatch at once.
    pub(super) fn is_queued(&self, request: &RequestFacts<'_>) -> bool {
        self.queues.limits.is_some() && matches!(self.policies.of(request), PolicyConfig::Kv(_))
    }

    fn propose(
        &mut self,
        now: Micros,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
        occasion: Occasion<'_>,
    ) -> Result<Decision, Refusal> {
        match self.quarantined(now, request.fingerprint) {
            Some(rest) => Err(Refusal::Quarantined(rest)),
            None => self.consider(now, request, reuse, occasion).map_err(Refusal::NoWorker),
        }
    }

    fn waits(&self, pool: &str, id: QueueId) -> Admission {
        Admission::Wait(id, self.wait_reason(pool, id).unwrap_or(WaitReason::Busy))
    }

    fn on_unserved(&mut self, now: Micros, pool: &str, entry: &Entry) {
        self.report_wait(now, entry, Phase::Ended);
        self.sizer(now).count_unserved(pool, entry);
    }

    /// A later turn begins to wait, or leaves without a response. The conversation is in use meanwhile.
    fn report_wait(&mut self, now: Micros, entry: &Entry, phase: Phase) {
        if let Some((mark, worker)) = entry.previous {
            self.report_turn(now, Turn::later(mark, worker, phase));
        }
    }
}
