//! Follows the turns of conversations, and the engine time that they use.

use super::{Routing, Ticket};
use crate::conversations::{Turn, mark_of};
use crate::cost::Terms;
use crate::{Choice, Micros, RequestFacts, cost};

impl Routing {
    /// Records that a request is sent after it has `waited`. Returns its turn, if its prompt is long enough to be recognised.
    pub(super) fn start_turn(
        &mut self,
        now: Micros,
        choice: &Choice,
        request: &RequestFacts<'_>,
        waited: Micros,
    ) -> Option<Turn> {
        let (tokens, terms) = (request.prompt_tokens, &choice.terms);
        let previous = self.conversation.filter(|previous| !previous.is_continued);
        let lost = previous.map_or(0, |previous| {
            previous
                .tokens
                .min(tokens)
                .saturating_sub(self.most_reused(request, choice))
        });
        // Up to the end of the previous prompt, a few blocks are always computed again.
        let lost = if lost > tokens / 16 { lost } else { 0 };
        let turn = Turn {
            mark: mark_of(request.keys)?,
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
            waited,
            uses_tier: terms.fetch_us > 0,
            has_ended: false,
        };
        self.apply_turn(now, &turn);
        self.conversations.announce(turn);
        Some(turn)
    }

    /// The most tokens of the last decision's prompt that a worker has cached. A conversation hasn't lost its cache if it moves,
    /// or if the predictions for its worker are in doubt.
    pub(super) fn most_reused(&self, request: &RequestFacts<'_>, choice: &Choice) -> u32 {
        let eligible = self
            .candidates
            .iter()
            .filter(|candidate| candidate.ineligible_reason.is_none());
        let reused = |terms: &Terms| request.prompt_tokens.saturating_sub(terms.new_tokens);
        eligible
            .map(|candidate| reused(&candidate.terms).max(candidate.inputs.cached_tokens()))
            .fold(reused(&choice.terms), u32::max)
    }

    /// Records the end of a request. `cached` and `output` are the engine's numbers of tokens.
    pub(super) fn end_turn(&mut self, now: Micros, ticket: &Ticket, cached: Option<u32>, output: Option<u32>) {
        if let Some(turn) = ticket.turn.map(|turn| Turn {
            has_ended: true,
            ..turn
        }) {
            self.apply_turn(now, &turn);
            self.conversations.announce(turn);
        }
        let worker = ticket.awaited.worker;
        let running = f64::from(self.load(now, worker).in_flight().max(1));
        let (Some(charged), Some(state)) = (ticket.charged, self.fleet.by_id(worker)) else {
            return;
        };
        let pool = &state.facts.pool;
        // The requests that run together share the time of each step.
        let decode_us = self
            .fleet
            .speeds(pool)
            .map_or(0.0, |speeds| speeds.decode_us(output.unwrap_or(0)))
            / running;
        let computed = cached.map(|cached| cost::work(ticket.prompt_tokens.saturating_sub(cached), cached));
        let prefill_us = computed.map_or(charged.time_us, |work| state.learned_speeds.current().prefill_us(work));
        if let Some(line) = self.lines.get_mut(pool) {
            line.charge(
                charged.flow,
                charged.weight,
                charged.time_us,
                prefill_us.saturating_add(decode_us as u64),
            );
        }
    }

    /// Applies a turn of any router.
    pub(super) fn apply_turn(&mut self, now: Micros, turn: &Turn) {
        let Some(set) = self.fleet.working_set_of(turn.worker) else {
            return;
        };
        if !turn.has_ended {
            set.on_start(now, turn, self.conversations.start(now, turn));
            if let Some(state) = self.fleet.by_id_mut(turn.worker) {
                state.recent_tokens.add(now, turn.own_tokens.into());
            }
        } else if let Some(prompt) = self.conversations.end(now, turn.mark) {
            set.on_end(now, &prompt);
        }
    }
}
