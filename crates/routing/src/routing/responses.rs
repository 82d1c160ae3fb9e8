//! The events of a dispatched request, up to the end of the attempt.

use cairn_index::WorkerId;

use super::{Routing, Shown, Ticket};
use crate::{AttemptResult, Attempts, Load, Media, Micros, Plan, Reach, RequestFacts, Times, Verdict, WATCH_INTERVAL};

/// The usage says nothing about a shorter transfer: engines count whole blocks, and always compute a prompt's last token.
const JUDGED_TRANSFER_TOKENS_MIN: u32 = 256;

/// An event of an open request. A repeated event counts once.
pub enum ResponseEvent<'a> {
    /// The worker gets the body while the client sends it. The worker's silence is no stall until [`ResponseEvent::UploadEnded`].
    UploadStarted,
    /// The worker has the whole body, or has responded.
    UploadEnded,
    /// The prefill worker of a disaggregated request has responded.
    PrefillDone,
    /// The KV transfer of a disaggregated request has failed. An error of the decode worker before the first token
    /// needs no such event.
    TransferFailed,
    /// The usage of a disaggregated request has the number of prompt tokens that the decode worker computed itself.
    DecodeComputed(u32),
    /// The decode engine has reported the cached tokens of the prefill engine, which reports none itself.
    HitRelayed(u32),
    /// The usage of a request with these media has this number of prompt tokens.
    PromptCounted(&'a Media, u64),
    /// The first token of a stream has come.
    FirstToken,
    /// A stream has no text because a parser in the engine holds the first token back. The value is the time since the
    /// output began.
    FirstTokenHeld(Micros),
    /// The first token must exist, but wasn't observed. A request that one worker serves without a stream needs no such
    /// event.
    FirstTokenDue,
    /// The engine has aborted the request.
    Aborted,
    /// The caller's periodic check, every [`crate::WATCH_INTERVAL`].
    Watch {
        /// The output that the engine has sent so far.
        shown: Shown,
        /// The health check result of each worker.
        reach: &'a dyn Fn(WorkerId) -> Reach,
        /// The request's facts and attempts, if a move to another worker is still possible.
        movable: Option<(&'a RequestFacts<'a>, &'a Attempts)>,
    },
}

/// The end of an attempt.
#[derive(Clone, Copy, Debug)]
pub struct AttemptReport {
    /// The classified outcome.
    pub ending: AttemptResult,
    /// The worker that the ending comes from. With `None`, that is the worker that sends the response, or either worker of a split
    /// whose prefill wasn't seen to end.
    pub blamed: Option<WorkerId>,
    /// The output tokens of all choices, from the engine's usage report.
    pub output_tokens: Option<u32>,
    /// The output that the engine has sent.
    pub shown: Shown,
}

impl From<AttemptResult> for AttemptReport {
    fn from(ending: AttemptResult) -> Self {
        Self {
            ending,
            blamed: None,
            output_tokens: None,
            shown: Shown::default(),
        }
    }
}

impl Ticket {
    /// Whether the events so far show that the request's KV transfer has failed.
    #[must_use]
    pub fn has_failed_transfer(&self) -> bool {
        self.has_failed_transfer
    }
}

impl Routing {
    /// Applies an event of an open request. Only [`ResponseEvent::Watch`] can have another verdict than [`Verdict::Wait`].
    pub fn handle_response(&mut self, now: Micros, ticket: &mut Ticket, event: ResponseEvent<'_>) -> Verdict {
        match event {
            ResponseEvent::UploadStarted => self.upload_started(now, ticket),
            ResponseEvent::UploadEnded => self.upload_ended(now, ticket),
            ResponseEvent::PrefillDone => self.prefill_done(now, ticket),
            ResponseEvent::FirstToken => self.first_token(now, ticket),
            ResponseEvent::FirstTokenHeld(_) if ticket.first_token.is_some() => {}
            ResponseEvent::FirstTokenHeld(age) => {
                ticket.progress.on_held();
                self.first_token(now.since(age).max(ticket.awaited.since), ticket);
            }
            ResponseEvent::FirstTokenDue => self.assume_first_token(now, ticket),
            ResponseEvent::TransferFailed => self.transfer_failed(now, ticket),
            ResponseEvent::DecodeComputed(tokens) => self.judge_transfer(now, ticket, tokens),
            ResponseEvent::PromptCounted(media, counted) => {
                if let Some(tokens) = self.media_sizes.learn(media, counted) {
                    ticket.prompt_tokens = tokens;
                    ticket.resized_tokens = tokens;
                }
            }
            ResponseEvent::HitRelayed(tokens) => {
                if let Some(test) = ticket.store_test.take() {
                    self.observe_store(test, tokens);
                }
            }
            ResponseEvent::Aborted => {
                self.aborts.on_aborted(now, ticket, &self.fleet);
                self.timers.scan_at_once();
            }
            ResponseEvent::Watch { shown, reach, movable } => {
                return self.watch_response(now, ticket, shown, reach, movable);
            }
        }
        self.timers.on_room();
        Verdict::Wait
    }

    /// Releases a request. Returns the real times of the response.
    pub fn handle_end(&mut self, now: Micros, mut ticket: Ticket, ended: AttemptReport) -> Times {
        (ticket.usage, ticket.progress.shown) = (ended.output_tokens, ended.shown);
        let times = ticket.times(now);
        let is_served = matches!(ended.ending, AttemptResult::Done { .. });
        if let Some(dispatch) = ticket.dispatch.as_ref()
            && is_served
            && !ticket.is_background()
            && !self.was_paused(&ticket)
        {
            let worker = ticket.awaited.worker;
            let waited = ticket.sent.since(dispatch.arrived);
            self.sizer(now).count_times(worker, waited, &times);
            // No further worker would have shortened the prefill of a new prompt.
            let is_new = ticket.turn.is_none_or(|turn| turn.previous.is_none());
            let is_too_long = is_new && (dispatch.claim.ttft_slo).is_some_and(|slo| dispatch.size.prefill_us > slo.0);
            let lends = self.fleet.background(&dispatch.pool).borrows_from(dispatch.claim.class);
            if let Some(arrivals) = self.arrivals.get_mut(&*dispatch.pool).filter(|_| lends && !is_too_long) {
                arrivals.lenders.on_response(now, &dispatch.claim, waited, &times);
            }
        }
        self.aborts.on_ended(&ticket, is_served, &self.fleet);
        self.finish(now, ticket, ended.ending, ended.blamed);
        self.timers.on_room();
        times
    }

    /// Reports the token count of a stream with a TPOT SLO to the ledger.
    fn count_tokens(&mut self, now: Micros, ticket: &mut Ticket, shown: Shown) {
        let id = ticket.decode.unwrap_or(ticket.prefill);
        if ticket.is_streamed
            && (shown.events > 0 || ticket.first_token.is_some())
            && self.ledger.has_tpot_slos()
            && let Some(slot) = self.ledger.slot_of(id)
            && let Some(state) = self.fleet.get(slot)
            && let Some(stepped) = self.ledger.tokens(now, id, &state.speeds)
        {
            // A prefill that takes longer than estimated silences all streams.
            let has_prefills = |load: Load| load.waiting() > 0 || load.group.waiting > 0;
            let is_working = state.progress.silence(now) < WATCH_INTERVAL || !has_prefills(self.ledger.load(now, slot));
            let tokens = ticket.progress.count(shown, stepped, is_working);
            self.ledger.on_tokens(now, id, tokens, &state.speeds);
        }
    }

    fn watch_response(
        &mut self,
        now: Micros,
        ticket: &mut Ticket,
        shown: Shown,
        reach: &dyn Fn(WorkerId) -> Reach,
        movable: Option<(&RequestFacts<'_>, &Attempts)>,
    ) -> Verdict {
        self.assume_transfer(now, ticket);
        self.count_tokens(now, ticket, shown);
        let has_output = std::mem::replace(&mut ticket.progress.shown, shown).parts != shown.parts;
        let verdict = self.watch(now, ticket, has_output, reach);
        let Verdict::Move(from) = verdict else { return verdict };
        let has_better_worker = movable.is_some_and(|(request, attempts)| {
            self.may_move(now, &request.without(&attempts.excluded_of(request)), from, attempts)
        });
        if has_better_worker { verdict } else { Verdict::Wait }
    }

    /// A transfer has failed if the decode worker has `computed` at least half of the tokens to transfer.
    fn judge_transfer(&mut self, now: Micros, ticket: &mut Ticket, computed: u32) {
        let (Plan::Split { prefill, decode }, JUDGED_TRANSFER_TOKENS_MIN..) = (ticket.plan, ticket.transfer_tokens)
        else {
            return;
        };
        let has_failed = computed >= ticket.transfer_tokens / 2;
        if has_failed {
            self.transfer_failed(now, ticket);
        }
        if let Some(paths) = self.fleet.paths_mut((prefill, decode)) {
            paths.on_usage(
                ticket.prefill_done.unwrap_or(ticket.sent),
                (prefill, decode),
                has_failed,
            );
        }
    }
}
