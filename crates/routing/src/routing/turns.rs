//! Follows the turns of conversations, and the engine time that they use.

use super::{Decision, Routing, Ticket};
use crate::cache::conversations::{Turn, mark_of};
use crate::{Micros, RequestFacts};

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
        let lost = previous.map_or(0, |previous| {
            previous.tokens.min(tokens).saturating_sub(choice.most_reused(request))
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
        let (speeds, output) = (&state.speeds, output.unwrap_or(0));
        // The requests that run together share the fixed time of each step.
        let context = ticket.prompt_tokens.saturating_add(output / 2);
        let decode_us =
            f64::from(output) * (f64::from(speeds.step_us) / running + speeds.batch_us(1.0, context.into()));
        let computed = cached.map(|cached| speeds.work(ticket.prompt_tokens.saturating_sub(cached), cached));
        let prefill_us = computed.map_or(charged.time_us, |work| speeds.prefill_us(work));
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
