//! The progress of this router's responses that have a target for each token, and its summary for each worker.
//!
//! A stream shows its tokens twice a second. In between, and without a stream, the worker's meter says how many steps it has made.

use super::{Ledger, ReservationId, Stage};
use crate::ids::Slot;
use crate::load::meter::Reading;
use crate::model::slack::{Goal, Harm, Standing, Survival};
use crate::model::speeds::{STEP_TOKENS, time_us};
use crate::{Load, Micros, Speeds};

/// A summary is made again after this time, and when the worker's requests have changed.
const LIFETIME: Micros = Micros::from_ms(100);
/// It is made of at most so many responses, evenly spread over their ages.
const SAMPLES: usize = 32;

#[derive(Clone, Copy, Debug)]
struct Response {
    id: ReservationId,
    goal: Goal,
    /// The worker's meter when it had so many tokens.
    seen: (Reading, f64),
}

/// The responses of one worker, the oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Responses {
    all: Vec<Response>,
    pub(super) harm: Harm,
    /// When that ends, and the numbers of requests for which it holds.
    valid: (Micros, [u32; 2]),
}

impl Responses {
    pub(super) fn on_tokens(&mut self, id: ReservationId, seen: impl FnOnce() -> (Reading, f64)) {
        if let Some(response) = self.all.iter_mut().rfind(|response| response.id == id) {
            response.seen = seen();
        }
    }
}

impl Ledger {
    /// Gives a new reservation a goal.
    pub(crate) fn follow(&mut self, id: ReservationId, goal: Goal) {
        let (slot, seen) = (self.entries[id].slot, Default::default());
        let responses = &mut self.workers[slot.at()].responses;
        responses.all.push(Response { id, goal, seen });
        responses.valid = Default::default();
        self.followed += 1;
    }

    pub(super) fn unfollow(&mut self, slot: Slot, id: ReservationId) {
        let responses = &mut self.workers[slot.at()].responses;
        if let Some(at) = responses.all.iter().position(|response| response.id == id) {
            responses.all.remove(at);
            (responses.harm, responses.valid) = Default::default();
            self.followed -= 1;
        }
    }

    /// Whether a response of any router has a goal.
    pub(crate) fn has_goals(&self) -> bool {
        self.followed > 0 || self.remote_routers.has_harms()
    }

    /// A stream has had so many tokens.
    pub(crate) fn on_tokens(&mut self, now: Micros, id: ReservationId, tokens: f64, speeds: &Speeds) {
        if let Some(slot) = self.slot_of(id) {
            let reading = self
                .reading(now, slot)
                .after(self.load(now, slot).head_done_work(speeds));
            self.workers[slot.at()].responses.on_tokens(id, || (reading, tokens));
        }
    }

    /// The harm to this router's responses on a worker.
    pub(crate) fn own_harm(&self, slot: Slot) -> Harm {
        self.workers
            .get(slot.at())
            .map(|w| w.responses.harm)
            .unwrap_or_default()
    }

    /// The harm to the responses of all routers.
    pub(crate) fn harm(&self, slot: Slot) -> Harm {
        self.own_harm(slot)
            .combine(&self.remote_routers.harm(slot), u32::saturating_add)
    }

    /// The load of a worker, if its summary is out of date.
    pub(crate) fn load_to_sum_up(&self, now: Micros, slot: Slot) -> Option<Load> {
        let worker = self.workers.get(slot.at()).filter(|w| !w.responses.all.is_empty())?;
        let (until, waiting) = worker.responses.valid;
        (now >= until || waiting != [worker.own.waiting, self.others(slot).waiting]).then(|| self.load(now, slot))
    }

    /// Makes the summary of a worker whose later steps take `step_us`.
    pub(crate) fn sum_up(
        &mut self,
        now: Micros,
        slot: Slot,
        load: &Load,
        (speeds, step_us): (&Speeds, f64),
        lengths: &Survival,
    ) {
        let (done, all) = (load.head_done_work(speeds), &self.workers[slot.at()].responses.all);
        let pause_us = |work: u64| time_us(work, speeds.prefill_ns_per_token) as f64;
        let backlog_us = pause_us((load.own.prefill_work + load.others.prefill_work).saturating_sub(done));
        let (reading, mut behind_us, mut harm) = (self.reading(now, slot).after(done), 0.0, Harm::default());
        for alike in all.rchunks(all.len().div_ceil(SAMPLES)) {
            let Response { id, goal, seen } = alike[alike.len() / 2];
            let found = &self.entries[id];
            let (tokens, spent_us) = if found.stage == Stage::Decode {
                let span = reading.since(&seen.0);
                let work = span.prefill_tokens + span.prefill_pairs / f64::from(speeds.attention_tokens);
                let past_step_us = f64::from(speeds.step_us) + speeds.batch_us(span.sequences, span.context);
                let steps = (span.took.0 as f64 - pause_us(work as u64)) / past_step_us.max(1.0);
                let tokens = seen.1 + steps.max(span.prefill_tokens / STEP_TOKENS as f64);
                (tokens, now.since(found.since).0 as f64 + backlog_us)
            } else {
                let own_us = alike.len() as f64 * pause_us(found.demand.new_work);
                behind_us += own_us;
                (1.0, behind_us - own_us)
            };
            harm.add(
                alike.len() as f64,
                &Standing { goal, tokens, spent_us },
                lengths,
                step_us,
            );
        }
        let responses = &mut self.workers[slot.at()].responses;
        (responses.harm, responses.valid) = (harm, (now.plus(LIFETIME), [load.own.waiting, load.others.waiting]));
    }
}
