//! The progress of this router's responses that have a TPOT SLO, and a slack summary for each worker.
//!
//! A stream's token count is updated twice a second. In between, and without a stream, the worker's meter gives the
//! number of steps.

mod without_slo;

use smallvec::SmallVec;

use self::without_slo::WithoutSlo;
use super::{Ledger, ReservationId, Stage};
use crate::ids::Slot;
use crate::load::meter::Reading;
use crate::model::slack::{ResponseProgress, Slack, StepForecast, TpotSlo};
use crate::model::speeds::time_us;
use crate::{Load, Micros, Speeds};

/// A summary is made again after this time, and when the worker's requests have changed.
const LIFETIME: Micros = Micros::from_ms(100);
/// Maximum number of sampled responses per class in a summary. The samples are spread evenly by age.
const SAMPLES: usize = 32;
/// Maximum number of samples for all ranks of a group together.
const GROUP_SAMPLES: usize = 128;
/// Maximum number of classes in a summary, the highest first. The limit bounds the size of a frame.
pub(super) const CLASSES_MAX: usize = 16;

#[derive(Clone, Copy, Debug)]
struct TrackedResponse {
    id: ReservationId,
    tpot_slo: TpotSlo,
    /// The worker's meter at the latest count of the response's tokens, and that count.
    seen: (Reading, f64),
}

/// The responses of one worker: the highest class first, and within a class the oldest.
#[derive(Clone, Debug, Default)]
pub(super) struct Responses {
    all: Vec<TrackedResponse>,
    /// The slack summary, stored inline: each decision reads every worker's summary, and most pools have a single
    /// class.
    slack: SmallVec<Slack, 1>,
    /// When the summary expires, and the counts of waiting requests for which the summary holds.
    valid: (Micros, [u32; 3]),
    without_slo: WithoutSlo,
}

impl Responses {
    pub(super) fn on_tokens(&mut self, id: ReservationId, seen: impl FnOnce() -> (Reading, f64)) {
        if let Some(response) = self.all.iter_mut().rfind(|response| response.id == id) {
            response.seen = seen();
        }
    }
}

impl Ledger {
    /// Gives a new reservation a TPOT SLO.
    pub(crate) fn follow(&mut self, id: ReservationId, tpot_slo: TpotSlo) {
        let slot = self.entries[id].slot;
        let seen = Default::default();
        let responses = &mut self.workers[slot.at()].responses;
        let at = responses
            .all
            .partition_point(|other| other.tpot_slo.kind() >= tpot_slo.kind());
        responses.all.insert(at, TrackedResponse { id, tpot_slo, seen });
        responses.valid = Default::default();
        self.followed += 1;
    }

    pub(super) fn unfollow(&mut self, slot: Slot, id: ReservationId) {
        let responses = &mut self.workers[slot.at()].responses;
        responses.without_slo.remove(id);
        if let Some(at) = responses.all.iter().position(|response| response.id == id) {
            responses.all.remove(at);
            responses.slack.retain(|_| !responses.all.is_empty());
            responses.valid = Default::default();
            self.followed -= 1;
        }
    }

    /// Whether a response of any router has a TPOT SLO.
    pub(crate) fn has_tpot_slos(&self) -> bool {
        self.followed > 0 || self.remote_routers.has_slack()
    }

    /// Notes the number of `tokens` that a stream has had.
    pub(crate) fn on_tokens(&mut self, now: Micros, id: ReservationId, tokens: f64, speeds: &Speeds) {
        if let Some(slot) = self.slot_of(id) {
            let reading = self.reading_with_head(now, slot, self.load(now, slot).head_done_work(speeds));
            self.workers[slot.at()].responses.on_tokens(id, || (reading, tokens));
        }
    }

    /// A response's estimated output tokens: the last count plus the worker's steps since; `None` without a TPOT SLO.
    pub(crate) fn tokens(&self, now: Micros, id: ReservationId, speeds: &Speeds) -> Option<f64> {
        let slot = self.slot_of(id)?;
        let all = &self.workers[slot.at()].responses.all;
        let load = self.load(now, slot);
        let response = std::slice::from_ref(all.iter().rfind(|response| response.id == id)?);
        let (_, progress) = self.sample_progress(now, (slot, &load), response, speeds).next()?;
        Some(progress.tokens)
    }

    /// What a frame reports of this router's responses on a worker. Only a job pauses for those without a TPOT SLO.
    pub(crate) fn own_slack(&self, slot: Slot, has_job: bool) -> Vec<Slack> {
        let highest = match self.workers.get(slot.at()) {
            Some(worker) if has_job => worker.responses.without_slo.highest_class(),
            Some(_) | None => None,
        };
        let without_slo = highest.map(Slack::without_slo);
        without_slo.iter().chain(self.summary(slot)).copied().collect()
    }

    /// The slack of this router's responses on a worker.
    fn summary(&self, slot: Slot) -> &[Slack] {
        self.workers.get(slot.at()).map_or(&[], |w| &w.responses.slack)
    }

    /// The slack of all responses that a prefill on this worker stalls. A class can occur several times.
    pub(crate) fn slack(&self, slot: Slot) -> impl Iterator<Item = &Slack> {
        match self.group(slot) {
            Some(group) => group.slack.iter().chain(self.remote_routers.slack(None)),
            None => self.summary(slot).iter().chain(self.remote_routers.slack(Some(slot))),
        }
    }

    pub(super) fn slack_of_rank(&self, slot: Slot) -> impl Iterator<Item = &Slack> {
        self.summary(slot).iter().chain(self.remote_routers.slack(Some(slot)))
    }

    /// Whether a worker has responses of this router with a TPOT SLO.
    pub(crate) fn has_responses(&self, slot: Slot) -> bool {
        self.workers.get(slot.at()).is_some_and(|w| !w.responses.all.is_empty())
    }

    /// The load of a worker, if its summary is out of date.
    pub(crate) fn load_to_sum_up(&self, now: Micros, slot: Slot) -> Option<Load> {
        let worker = self.workers.get(slot.at()).filter(|w| !w.responses.all.is_empty())?;
        let (until, waiting) = worker.responses.valid;
        let in_group = self.group(slot).map_or(0, |group| group.load.waiting);
        (now >= until || waiting != [worker.own.waiting, self.others(slot).waiting, in_group])
            .then(|| self.load(now, slot))
    }

    /// Recomputes the slack summary of a worker.
    pub(crate) fn sum_up(
        &mut self,
        now: Micros,
        slot: Slot,
        load: &Load,
        speeds: &Speeds,
        forecast: &StepForecast<'_>,
    ) {
        let mut slack = std::mem::take(&mut self.workers[slot.at()].responses.slack);
        let all = &self.workers[slot.at()].responses.all;
        let classes = all.chunk_by(|one, other| one.tpot_slo.kind() == other.tpot_slo.kind());
        slack.clear();
        slack.extend((classes.take(CLASSES_MAX)).map(|class| {
            let mut slack = Slack {
                class: class[0].tpot_slo.class,
                token: class.iter().map(|response| response.tpot_slo.token).min(),
                is_borrowed: class[0].tpot_slo.is_borrowed,
                ..Slack::default()
            };
            for (count, progress) in self.sample_progress(now, (slot, load), class, speeds) {
                slack.add(count, &progress, forecast);
            }
            slack
        }));
        let responses = &mut self.workers[slot.at()].responses;
        (responses.slack, responses.valid) = (
            slack,
            (
                now.plus(LIFETIME),
                [load.own.waiting, load.others.waiting, load.group.waiting],
            ),
        );
    }

    /// Samples the progress of a worker's `responses`. Each sample is weighted by the number of responses represented.
    fn sample_progress(
        &self,
        now: Micros,
        (slot, load): (Slot, &Load),
        responses: &[TrackedResponse],
        speeds: &Speeds,
    ) -> impl Iterator<Item = (f64, ResponseProgress)> {
        let done = load.head_done_work(speeds);
        let stall_us = |work: u64| time_us(work, speeds.prefill_ns_per_token) as f64;
        let experts_us = |tokens: f64| tokens * f64::from(speeds.expert_ns_per_token) * 1e-3;
        // The busiest rank continues after this rank's prefills are done.
        let mut behind_us = stall_us(load.lead_work(speeds));
        let backlog_us =
            stall_us(load.backlog_work(speeds).0) + behind_us + experts_us(load.group.backlog_tokens.into());
        let reading = self.reading_with_head(now, slot, done);
        let samples = (GROUP_SAMPLES / load.group.ranks.max(1) as usize).clamp(2, SAMPLES);
        responses.rchunks(responses.len().div_ceil(samples)).map(move |alike| {
            let TrackedResponse { id, tpot_slo, seen } = alike[alike.len() / 2];
            let found = &self.entries[id];
            let (tokens, spent_us) = if found.stage == Stage::Decode {
                let span = reading.since(&seen.0);
                let work = span.prefill_tokens + span.prefill_pairs / f64::from(speeds.attention_tokens);
                let past_step_us = f64::from(speeds.step_us)
                    + speeds.batch_us(span.sequences, span.context)
                    + speeds.experts_us(span.expert_sequences);
                let steps = (span.took.0 as f64 - stall_us(work as u64) - experts_us(span.expert_tokens))
                    / past_step_us.max(1.0);
                let tokens = seen.1 + steps.max(speeds.steps_of(span.prefill_tokens));
                (tokens, now.since(found.since).0 as f64 + backlog_us)
            } else {
                let own_us = alike.len() as f64 * stall_us(found.demand.new_work.0);
                behind_us += own_us;
                (1.0, behind_us - own_us)
            };
            (
                alike.len() as f64,
                ResponseProgress {
                    tpot_slo,
                    tokens,
                    spent_us,
                },
            )
        })
    }
}
