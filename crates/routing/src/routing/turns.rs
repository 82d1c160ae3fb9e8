//! Follows the turns of conversations, and the engine time that they use.

use super::{Decision, Routing, Ticket, ViewState};
use crate::cache::conversations::{Phase, Turn, mark_of, marked_tokens};
use crate::{KeySource, Micros, RequestFacts};

impl Routing {
    /// Records that a request is sent after it has `waited`. Returns its turn, if its prompt is long enough to be recognised.
    pub(super) fn start_turn(
        &mut self,
        now: Micros,
        choice: &Decision,
        request: &RequestFacts<'_>,
        waited: Micros,
    ) -> Option<Turn> {
        let (tokens, terms) = (request.prompt_tokens, &choice.terms);
        let previous = choice.rated.conversation.filter(|previous| !previous.is_continued);
        // Beyond its mark, the previous prompt may have been another one.
        let reused = choice.most_reused(request);
        let lost = previous
            .filter(|previous| reused < marked_tokens(previous.tokens, request.block_tokens))
            .map_or(0, |previous| previous.tokens.min(tokens).saturating_sub(reused));
        // Up to the end of the previous prompt, a few blocks are always computed again.
        let lost = if lost > tokens / 16 { lost } else { 0 };
        let turn = Turn {
            mark: mark_of(request.keys).filter(|_| !choice.is_copy)?,
            previous: previous.map(|previous| previous.mark),
            worker: choice.prefill_worker(),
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
            waited,
            is_admitted: choice.is_admitted,
            uses_tier: terms.fetch_us > 0,
            phase: Phase::Started,
        };
        self.report_turn(now, turn);
        Some(turn)
    }

    /// Applies an event of this router, and keeps it for the others.
    pub(super) fn report_turn(&mut self, now: Micros, turn: Turn) {
        self.apply_turn(now, &turn);
        self.conversations.announce(turn);
    }

    /// Whether the view says what is cached of a request.
    fn knows_cache(&self, choice: &Decision, request: &RequestFacts<'_>) -> bool {
        let has_events = self
            .worker(choice.prefill_worker())
            .is_some_and(|facts| !facts.is_approximate());
        has_events && request.key_source == KeySource::Exact && self.view == ViewState::Current
    }

    /// Records the end of a request. `cached` and `output` are the engine's numbers of tokens.
    pub(super) fn end_turn(&mut self, now: Micros, ticket: &Ticket, cached: Option<u32>, output: Option<u32>) {
        if let Some(turn) = ticket.turn {
            self.report_turn(now, Turn::later(turn.mark, turn.worker, Phase::Ended));
        }
        let worker = ticket.awaited.worker;
        let running = self.load(now, worker).in_flight();
        let (Some(charged), Some(state)) = (ticket.charged, self.fleet.by_id(worker)) else {
            return;
        };
        let pool = &state.facts.pool;
        let speeds = &state.speeds;
        let decode_us = speeds.response_us(ticket.prompt_tokens, output.unwrap_or(0), running);
        let computed = cached.map(|cached| speeds.work(ticket.prompt_tokens.saturating_sub(cached), cached));
        let prefill_us = computed.map_or(charged.size.prefill_us, |work| speeds.prefill_us(work));
        if let Some(line) = self.lines.get_mut(pool) {
            line.charge(
                charged.flow,
                charged.weight,
                charged.size.engine_us,
                prefill_us.saturating_add(decode_us),
            );
        }
    }

    /// Applies a turn of any router.
    pub(super) fn apply_turn(&mut self, now: Micros, turn: &Turn) {
        if self.fleet.slot(turn.worker).is_none() {
            return;
        }
        if turn.phase != Phase::Started {
            let changed = self.conversations.change(now, turn.mark, turn.phase);
            if let Some((prompts, gate)) = changed.zip(self.fleet.gate_of(turn.worker)) {
                gate.on_change(&prompts);
            }
            return;
        }
        let (prompt, replaced) = self.conversations.start(now, turn);
        let was_kept = replaced.iter().flatten().all(|previous| {
            let state = self.fleet.by_id(previous.worker);
            state.is_some_and(|state| state.is_usable() && previous.started >= state.cached_since)
        });
        if let Some(gate) = self.fleet.gate_of(turn.worker) {
            gate.on_start(turn, &prompt, replaced, was_kept);
        }
        if let Some(state) = self.fleet.by_id_mut(turn.worker) {
            state.recent_tokens.add(now, turn.own_tokens.into());
        }
    }

    pub(super) fn update_gate(&mut self, now: Micros, pool: &str) {
        let own = || self.lines.get(pool).map(|line| line.backlog).unwrap_or_default();
        self.fleet
            .update_gate(now, pool, || own().plus(self.peers.backlog(now, pool)));
    }
}
