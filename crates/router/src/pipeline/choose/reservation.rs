//! The load that a request puts on workers, and the events of the response.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cairn_index::{Role, WorkerId};
use cairn_routing::{
    AttemptReport, AttemptResult, Attempts, Length, Media, Micros, Plan, Reach, ResponseEvent, Shown, Speeds, Ticket,
    Times, Verdict,
};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use super::fetch::Fetch;
use crate::fleet::origin::Origin;
use crate::fleet::outcomes;
use crate::fleet::routing_core::RoutingCore;
use crate::metrics::Reason;
use crate::pipeline::prepare::routing_request::RoutingRequest;

/// A request that can still be sent to another worker, and the attempts so far.
pub(crate) type Movable<'a> = (&'a RoutingRequest, &'a Attempts);

/// The load that the routing core counts for a request. A dropped reservation is released as cancelled.
pub(crate) struct Reservation {
    core: Arc<RoutingCore>,
    /// `None` once released.
    ticket: Mutex<Option<Ticket>>,
    usage: Mutex<Usage>,
    /// Gets the result of a disaggregated request at the release.
    splits: OnceLock<Family<Reason, Counter>>,
    /// `None` until the request has adopted the decision.
    pub origin: Option<Origin>,
    /// The peer fetch that the router requests from the prompt's worker.
    pub fetch: Option<Box<Fetch>>,
    /// Gets the real times of a complete response, if the decision is kept.
    pub times: Option<Arc<OnceLock<Times>>>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    /// Cached tokens that the prefill engine of a disaggregated request reported.
    prefill_cached: Option<u64>,
    prefilled: Option<Instant>,
    /// Whether the decode engine had no blocks to fetch.
    skips_transfer: bool,
    output_tokens: Option<u32>,
    shown: Shown,
}

impl Reservation {
    pub(super) fn new(core: &Arc<RoutingCore>, ticket: Ticket, keeps_times: bool) -> Self {
        Self {
            core: Arc::clone(core),
            ticket: Mutex::new(Some(ticket)),
            usage: Mutex::default(),
            splits: OnceLock::new(),
            origin: None,
            fetch: None,
            times: keeps_times.then(Arc::default),
        }
    }

    /// The engine gets the body while the client sends it.
    pub(crate) fn upload_started(&self) {
        self.handle(ResponseEvent::UploadStarted);
    }

    /// The engine has the whole body, or has responded.
    pub(crate) fn upload_ended(&self) {
        self.handle(ResponseEvent::UploadEnded);
    }

    /// The first token arrived, or the whole response.
    pub(crate) fn first_token(&self) {
        self.fetch.iter().for_each(|fetch| fetch.on_prefilled());
        self.change(ResponseEvent::FirstToken);
    }

    /// Records that the first token was generated `age` ago, and is held back by a parser of the engine.
    pub(crate) fn first_token_held(&self, age: Duration) {
        let age = Micros(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        self.change(ResponseEvent::FirstTokenHeld(age));
    }

    /// The first token is due. Used for responses that don't show when the prefill ends.
    pub(crate) fn assume_first_token(&self) {
        self.change(ResponseEvent::FirstTokenDue);
    }

    /// The prefill engine of a disaggregated request is done, and reported this number of cached tokens.
    pub(crate) fn prefill_done(&self, cached: Option<u64>) {
        let mut usage = self.usage.lock();
        (usage.prefill_cached, usage.prefilled) = (cached, Some(Instant::now()));
        drop(usage);
        self.fetch.iter().for_each(|fetch| fetch.on_prefilled());
        self.change(ResponseEvent::PrefillDone);
    }

    /// The decode engine has reported the prefill engine's number of cached tokens.
    pub(crate) fn hit_relayed(&self, tokens: u64) {
        self.change(ResponseEvent::HitRelayed(u32::try_from(tokens).unwrap_or(u32::MAX)));
    }

    /// When the prefill engine was done.
    pub(crate) fn prefilled(&self) -> Option<Instant> {
        self.usage.lock().prefilled
    }

    /// The transfer from the prefill engine to the decode engine failed.
    pub(crate) fn transfer_failed(&self) {
        self.handle(ResponseEvent::TransferFailed);
    }

    /// Counts a disaggregated request at its end, because only the usage may show that its transfer has failed.
    pub(crate) fn count_split_in(&self, splits: &Family<Reason, Counter>) {
        self.splits.get_or_init(|| splits.clone());
    }

    /// The decode engine has to compute the prompt, although the path may work.
    pub(crate) fn skip_transfer(&self) {
        self.usage.lock().skips_transfer = true;
    }

    /// The engine that sent the response has computed this number of prompt tokens itself.
    pub(crate) fn prompt_computed(&self, tokens: u64) {
        let skips_transfer = self.usage.lock().skips_transfer;
        if !skips_transfer && matches!(self.plan(), Some(Plan::Split { .. })) {
            self.handle(ResponseEvent::DecodeComputed(u32::try_from(tokens).unwrap_or(u32::MAX)));
        }
    }

    /// The engine has counted this number of tokens in a prompt with these `media`.
    pub(crate) fn prompt_counted(&self, media: &Media, tokens: u64) {
        self.handle(ResponseEvent::PromptCounted(media, tokens));
    }

    /// The engine has aborted the request.
    pub(crate) fn aborted(&self) {
        self.handle(ResponseEvent::Aborted);
    }

    /// Records the output of an ended response. `tokens` is the count from the usage. Returns the output length; `None`
    /// if the reservation is released.
    pub(crate) fn set_output(&self, shown: Shown, tokens: Option<u32>) -> Option<Length> {
        let length = self.ticket.lock().as_ref().map(|ticket| ticket.length(shown, tokens));
        let mut usage = self.usage.lock();
        (usage.shown, usage.output_tokens) = (shown, tokens);
        length
    }

    /// The worker that the request shouldn't wait for any longer. `shown` is the output received so far.
    pub(crate) fn watch(
        &self,
        shown: Shown,
        reach: &dyn Fn(WorkerId) -> Reach,
        movable: Option<Movable<'_>>,
    ) -> Option<WorkerId> {
        let movable = movable.map(|(request, attempts)| (request.facts(&request.unsuitable), attempts));
        let movable = movable.as_ref().map(|(facts, attempts)| (facts, *attempts));
        match self.handle(ResponseEvent::Watch { shown, reach, movable })? {
            Verdict::Wait => None,
            Verdict::Move(worker) | Verdict::GiveUp(worker) => Some(worker),
        }
    }

    /// Whether a worker that is awake could do the part of `worker` in a further attempt.
    pub(crate) fn has_substitute(&self, worker: WorkerId, (request, attempts): Movable<'_>) -> bool {
        let routing = self.core.lock();
        let status = routing.status();
        let Some(own) = status.worker(worker) else {
            return false;
        };
        let needs_adapter = own.adapters.contains(&request.adapter);
        status.workers().any(|other| {
            let is_usable = other.healthy && !other.asleep && !other.draining;
            let is_excluded = attempts.excluded.contains(&other.worker) || request.unsuitable.contains(&other.worker);
            let has_role = other.role == own.role || other.role == Role::Both;
            let has_model = other.pool == own.pool && (!needs_adapter || other.adapters.contains(&request.adapter));
            is_usable && !is_excluded && has_role && has_model
        })
    }

    /// Whether the awaited worker shows no progress at the moment.
    pub(crate) fn is_silent(&self) -> bool {
        let is_silent = |ticket| self.core.lock().status().is_silent(ticket);
        self.ticket.lock().as_ref().is_some_and(is_silent)
    }

    /// `None` if the reservation is released.
    fn handle(&self, event: ResponseEvent<'_>) -> Option<Verdict> {
        let mut ticket = self.ticket.lock();
        let ticket = ticket.as_mut()?;
        Some(self.core.lock().handle_response(self.core.now(), ticket, event))
    }

    /// Applies an event that the other routers have to hear of.
    fn change(&self, event: ResponseEvent<'_>) {
        if self.handle(event).is_some() {
            self.core.want_frame();
        }
    }

    /// Prompt tokens that the worker that computed the prompt had cached. `reported` is the number in the response: that of
    /// a disaggregated request counts all tokens that were transferred to the decode engine.
    pub(crate) fn cached(&self, reported: Option<u64>) -> Option<u64> {
        match self.plan() {
            Some(Plan::Split { .. }) => self.usage.lock().prefill_cached,
            Some(Plan::Whole { .. }) | None => reported,
        }
    }

    /// The reserved workers; `None` once released.
    pub(crate) fn plan(&self) -> Option<Plan> {
        self.ticket.lock().as_ref().map(Ticket::plan)
    }

    /// Prompt tokens that the chosen worker had cached according to the view.
    pub(crate) fn predicted(&self) -> u32 {
        self.ticket.lock().as_ref().map_or(0, Ticket::predicted)
    }

    /// Releases the reservation, once. `blamed` is the worker that caused the ending. Returns the learned speeds of the
    /// worker that computed the prompt.
    pub(crate) fn finish(&self, ending: AttemptResult, blamed: Option<WorkerId>) -> Option<Speeds> {
        let ticket = self.ticket.lock().take()?;
        if let Some(splits) = self.splits.get() {
            let reason = if ticket.has_failed_transfer() {
                "transfer_failed"
            } else {
                "done"
            };
            splits.get_or_create(&Reason { reason }).inc();
        }

        let plan = ticket.plan();
        let (Plan::Whole { worker } | Plan::Split { prefill: worker, .. }) = plan;
        let ending = match (ending, &self.origin) {
            (AttemptResult::Cancelled, Some(origin)) if origin.has_gateway => AttemptResult::Interrupted,
            _ => ending,
        };
        let usage = *self.usage.lock();
        let is_done = matches!(ending, AttemptResult::Done { .. });
        let ended = AttemptReport {
            ending,
            blamed,
            output_tokens: usage.output_tokens,
            shown: usage.shown,
        };
        let core = &self.core;
        let request = ticket.fingerprint();
        let mut routing = core.lock();
        let now = core.now();
        let times = routing.handle_end(now, ticket, ended);
        if let Some(kept) = self.times.as_ref()
            && is_done
        {
            kept.get_or_init(|| times);
        }
        let status = (*routing).status(now);
        if let Some(origin) = self.origin.as_ref()
            && !is_done
        {
            if ending.failure().is_some() {
                origin
                    .engines()
                    .for_each(|engine| engine.set_last_failed(origin.endpoint, origin.is_streamed));
            }
            if status.suspects_request(request) {
                core.suspects.lock().insert(request, Arc::new(origin.clone()));
            }
        }
        let speeds = status.speeds(worker);
        let paces = match self.origin.as_ref().and_then(|origin| origin.predicted) {
            Some(predicted) if is_done => outcomes::paces(status, plan, predicted, times),
            Some(_) | None => [None; 2],
        };
        drop(routing);
        if let Some(origin) = &self.origin {
            origin.count(plan, ending, blamed, paces);
        }
        core.want_frame();
        speeds
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.finish(AttemptResult::Cancelled, None);
    }
}
