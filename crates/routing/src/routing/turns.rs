//! Follows the turns of conversations, also from a draining worker to a successor.

use cairn_index::WorkerId;

use super::candidates::Occasion;
use super::{Routing, Ticket};
use crate::cache::conversations::{Phase, Prompt, Turn, mark_of, marked_tokens};
use crate::choice::risk::RequestSlos;
use crate::queue::pool::Dispatch;
use crate::{
    AttemptResult, Decision, DrainProgress, HandOver, KeySource, Micros, Plan, RequestFacts, ReuseByWorker, ViewState,
    WorkerFacts,
};

/// Whether a prompt of this length has lost a part of its prefix. Up to the end of the previous prompt, a few blocks are always
/// computed again.
fn is_loss(missing_tokens: u32, prompt_tokens: u32) -> bool {
    missing_tokens > prompt_tokens / 16
}

impl Routing {
    /// Records that a request is sent. Returns the turn, if the prompt is long enough to be recognised.
    pub(super) fn start_turn(
        &mut self,
        now: Micros,
        choice: &Decision,
        request: &RequestFacts<'_>,
        dispatch: Option<&Dispatch>,
    ) -> Option<Turn> {
        let tokens = request.prompt_tokens;
        let terms = &choice.terms;
        let previous = choice.rated.conversation.filter(|previous| !previous.is_continued);
        // Beyond the mark, the previous prompt may have differed.
        let kept_end = |previous: &Prompt| {
            let marked = marked_tokens(previous.tokens, request.block_tokens);
            let block = self
                .worker(previous.worker)
                .map_or(0, |facts| facts.engine_block_tokens);
            marked - marked % block.max(1)
        };
        // A prompt that branches off where an engine has no state is computed again, although nothing was evicted.
        let reused = choice.most_reused(request);
        let lost = previous
            .filter(|previous| reused.max(request.kept_tokens) < kept_end(previous))
            .map_or(0, |previous| previous.tokens.min(tokens).saturating_sub(reused));
        let lost = if is_loss(lost, tokens) { lost } else { 0 };
        if choice.is_copy {
            return None;
        }
        // SGLang's decode workers, which serve no whole requests, have no prefix cache by default.
        let keeps_prompts = |decode: &WorkerId| self.worker(*decode).is_some_and(WorkerFacts::computes_prompts);
        let turn = Turn {
            mark: mark_of(request.keys)?,
            previous: previous.map(|previous| previous.mark),
            worker: choice.prefill_worker(),
            copied_to: choice.plan.workers().1.filter(keeps_prompts),
            tokens,
            own_tokens: previous.map_or(terms.new_tokens, |previous| {
                previous
                    .own_tokens
                    .saturating_add(tokens)
                    .saturating_sub(previous.tokens)
            }),
            prefill_us: terms.prefill_us,
            lost_us: terms.prefill_us.saturating_mul(lost.into()) / u64::from(terms.new_tokens.max(1)),
            lost_tokens: self.knows_cache(choice, request).then_some(lost),
            waited: dispatch.map_or(Micros(0), |dispatch| now.since(dispatch.arrived)),
            is_admitted: dispatch.is_none_or(|dispatch| dispatch.is_admitted),
            is_background: dispatch.is_some_and(|dispatch| dispatch.claim.is_background()),
            is_uncomputed: false,
            phase: Phase::Started,
        };
        self.report_turn(now, turn);
        Some(turn)
    }

    /// The tokens that the engine has evicted after the dispatch of a `turn`, according to the usage. A smaller hit than predicted can
    /// have other causes, so it counts only if the worker's other turns rule them out, or if the caches were too small in any case.
    pub(super) fn lost_in_engine(&mut self, turn: &Turn, ticket: &Ticket, ending: AttemptResult) -> Option<u32> {
        let AttemptResult::Done { cached_tokens } = ending else {
            return None;
        };
        let expected = ticket.expected_hit?;
        let missing = expected.tokens.saturating_sub(cached_tokens?);
        let is_miss = is_loss(missing, turn.tokens);
        let state = self.fleet.by_id_mut(turn.worker)?;
        if ticket.sent < state.cached_since {
            return None;
        }
        let is_evicted = state.reported_misses.observe(expected, is_miss);
        if !is_miss {
            return None;
        }
        let prompt = self.caches.conversations.find(&[turn.mark])?;
        let gate = self.fleet.gate_of(turn.worker, turn.is_background)?;
        (is_evicted || gate.expects_loss(&prompt)).then_some(missing)
    }

    /// Applies an event of this router, and queues the event for the next frame.
    pub(super) fn report_turn(&mut self, now: Micros, turn: Turn) {
        self.apply_turn(now, &turn);
        self.caches.conversations.announce(turn);
    }

    /// Whether the view or the forecast for media says what is cached of a request.
    fn knows_cache(&self, choice: &Decision, request: &RequestFacts<'_>) -> bool {
        let has_events = self
            .worker(choice.prefill_worker())
            .is_some_and(|facts| !facts.is_approximate());
        let has_forecast = |previous: Prompt| {
            let state = self.fleet.by_id(previous.worker);
            request.media.is_some() && state.is_some_and(|state| state.recency.is_some())
        };
        let is_known = match request.key_source {
            KeySource::Exact => true,
            KeySource::PartialTokens => choice.rated.conversation.is_some_and(has_forecast),
            KeySource::Text => false,
        };
        has_events && is_known && self.caches.view == ViewState::Current
    }

    /// Applies a turn of any router.
    pub(super) fn apply_turn(&mut self, now: Micros, turn: &Turn) {
        if self.fleet.slot(turn.worker).is_none() {
            return;
        }
        if turn.phase != Phase::Started {
            if let Some(lost) = turn.lost_tokens
                && let Some(prompt) = self.caches.conversations.note_loss(turn.mark, lost)
                && let Some(gate) = self.fleet.gate_of(turn.worker, prompt.is_background)
            {
                gate.on_loss(&prompt);
            }
            let changed = self.caches.conversations.apply_later(now, turn);
            if let Some([before, after]) = &changed
                && before.ended.is_none()
            {
                self.note_use(now, turn, after);
            } else if turn.phase == Phase::Ended
                && let Some(continued) = self
                    .caches
                    .conversations
                    .get(turn.mark)
                    .filter(|prompt| prompt.is_continued)
            {
                self.note_use(now, turn, &continued);
            }
            if let Some(prompts) = changed
                && let Some(gate) = self.fleet.gate_of(turn.worker, prompts[0].is_background)
            {
                gate.on_change(&prompts);
            }
            return;
        }
        let (prompt, replaced) = self.caches.conversations.start(now, turn);
        let was_kept = replaced.iter().flatten().all(|previous| {
            let state = self.fleet.by_id(previous.worker);
            state.is_some_and(|state| state.is_usable() && previous.started >= state.cached_since)
        });
        let is_alike = |previous: &Prompt| previous.is_background == turn.is_background;
        for other in replaced.iter().flatten().filter(|previous| !is_alike(previous)) {
            if let Some(gate) = self.fleet.gate_of(turn.worker, other.is_background) {
                gate.forget(other);
            }
        }
        if let Some(gate) = self.fleet.gate_of(turn.worker, turn.is_background) {
            gate.on_start(
                turn,
                &prompt,
                replaced.map(|previous| previous.filter(is_alike)),
                was_kept,
            );
        }
        if let Some(state) = self.fleet.by_id_mut(turn.worker) {
            state.recent_tokens.add(now, turn.own_tokens.into());
        }
        self.note_use(now, turn, &prompt);
    }

    /// Adds the start or the end of a turn to the forecasts of its workers and their store. A worker's forecast begins when a usage has
    /// shown the size of media.
    fn note_use(&mut self, now: Micros, turn: &Turn, prompt: &Prompt) {
        let has_ended = turn.phase != Phase::Started;
        if has_ended
            && !turn.is_uncomputed
            && let Some(state) = self.fleet.by_id(turn.worker)
        {
            self.caches.stores.on_written(now, prompt, &state.facts);
        }

        for worker in std::iter::once(turn.worker).chain(turn.copied_to) {
            let state = self.fleet.by_id_mut(worker);
            let Some(state) = state.filter(|state| prompt.started >= state.cached_since) else {
                continue;
            };
            if has_ended && turn.tokens > 0 {
                state.recency.get_or_insert_default();
            }
            match &mut state.recency {
                // The next turn has taken the prompt's place on this worker.
                Some(recency) if prompt.is_continued && !recency.runs(prompt) => {}
                Some(recency) if has_ended => recency.on_end(now, prompt, !turn.is_uncomputed, &state.facts),
                Some(recency) => recency.on_start(prompt, &state.facts),
                None => {}
            }
        }
    }

    /// The progress of a worker's drain. While this is called at least every few seconds, turns that can't move stay on
    /// the worker, for `time_left` at most.
    pub fn drain_progress(&mut self, now: Micros, worker: WorkerId, time_left: Micros) -> DrainProgress {
        let facts = self.fleet.by_id(worker).map(|w| &w.facts);
        let asked = HandOver { worker, time_left };
        self.hand_overs.on_asked(now, asked, facts.is_none_or(|f| f.draining));
        self.hand_overs.take_census(now, &self.caches.conversations);
        self.hand_overs
            .progress(now, worker, facts, self.load(now, worker).in_flight())
    }

    /// Reserves a worker for a copy of a request with one output token, if the request stays on a draining worker. The
    /// conversation then moves there with the next turn.
    pub(super) fn reserve_copy(
        &mut self,
        now: Micros,
        decision: &Decision,
        request: &RequestFacts<'_>,
        reuse: &(impl ReuseByWorker + ?Sized),
    ) -> Option<Ticket> {
        if decision.keeper().is_none() || !matches!(decision.plan, Plan::Whole { .. }) {
            return None;
        }
        self.hand_overs.take_census(now, &self.caches.conversations);
        let successor = self.hand_overs.take_successor(decision)?;
        let slots = self.fleet.slots_of(request.pool, request.other_pools);
        let workers = self.fleet.states(&slots).map(|state| state.facts.worker);
        let excluded: Vec<WorkerId> = workers.filter(|worker| *worker != successor).collect();
        let copy = RequestFacts {
            excluded: &excluded,
            expected_output: 1,
            max_output: 1,
            streamed: false,
            may_split: false,
            ..request.clone()
        };
        let mut decision = self
            .consider(now, &copy, reuse, Occasion::new(RequestSlos::default()))
            .ok()?;
        decision.is_copy = true;
        self.reserve(now, &decision, &copy, None)
    }

    pub(super) fn update_gate(&mut self, now: Micros, pool: &str) {
        let backlog = || self.queues.backlog(now, pool, &self.ledger);
        self.fleet.update_gate(now, pool, backlog);
    }
}
