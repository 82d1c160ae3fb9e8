//! Reports KV transfers to each pool's [`Paths`].

use cairn_index::{Role, WorkerId};

use super::Fleet;
use crate::load::ledger::Ledger;
use crate::load::meter::Reading;
use crate::model::paths::{Pair, Paths, Transfer};
use crate::model::speeds::time_us;
use crate::{Micros, Speeds};

/// A decode worker's state at the start of a transfer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransferStart {
    pub(crate) reading: Reading,
    pub(crate) had_room: bool,
}

/// The time in which a worker would compute the last `tokens` of a prompt.
fn prefill_us(speeds: &Speeds, tokens: u32, prompt_tokens: u32) -> u64 {
    speeds.prefill_us(speeds.work(tokens, prompt_tokens.saturating_sub(tokens)))
}

impl Fleet {
    pub(crate) fn paths(&self, pool: &str) -> Option<&Paths> {
        self.pools.get(pool).map(|pool| &pool.paths)
    }

    /// The paths of a worker's pool.
    pub(crate) fn paths_of(&self, worker: WorkerId) -> Option<&Paths> {
        self.paths(&self.by_id(worker)?.facts.pool)
    }

    /// The paths of a pair's pool; `None` if either worker has left.
    pub(crate) fn paths_mut(&mut self, (prefill, decode): Pair) -> Option<&mut Paths> {
        let state = self.slots[self.slot(prefill).and(self.slot(decode))?.at()].as_ref()?;
        self.pools.get_mut(&state.facts.pool).map(|pool| &mut pool.paths)
    }

    pub(crate) fn forget_paths(&mut self, worker: WorkerId) {
        self.pools.values_mut().for_each(|pool| pool.paths.forget(worker));
    }

    /// Brings a pool's paths up to date, and gives the decode workers the usual time of a transfer.
    pub(crate) fn update_paths(&mut self, now: Micros, pool: &str) {
        let Some(pool) = self.pools.get_mut(pool) else { return };
        if pool.paths.update(now) {
            for slot in &pool.slots {
                if let Some(state) = (self.slots[slot.at()].as_mut()).filter(|state| state.facts.role == Role::Decode) {
                    state.speeds = pool.paths.usual.apply(state.speeds);
                }
            }
        }
    }

    /// Learns from the first token after a transfer of `tokens` of a prompt.
    pub(crate) fn observe_transfer(
        &mut self,
        now: Micros,
        pair: Pair,
        start: TransferStart,
        (tokens, prompt_tokens): (u32, u32),
        ledger: &Ledger,
    ) {
        let Some((slot, state)) = self.slot(pair.1).zip(self.by_id(pair.1)) else {
            return;
        };
        let speeds = &state.speeds;
        let load = ledger.load(now, slot);
        let span = ledger.reading(now, slot).since(&start.reading);
        // Any prefill of the decode worker may have been in the step that made the first token.
        let ended = span.prefill_tokens + span.prefill_pairs / f64::from(speeds.attention_tokens.max(1));
        let open = load.prefill_work().0.max(load.group.backlog_work.into());
        // Prefills that no router has sent, as after hidden failures, make a decode worker's own prefills seem slow.
        let computing = self.by_id(pair.0).map_or(speeds, |state| &state.speeds);
        let again_us = prefill_us(speeds, tokens, prompt_tokens).min(prefill_us(computing, tokens, prompt_tokens));
        let batch_us = speeds.batch_us(span.sequences, span.context) + speeds.experts_us(span.expert_sequences);
        let transfer = Transfer {
            tokens,
            took_us: span.took.0,
            waited_us: match start.had_room && !span.was_held_up {
                true => time_us((ended as u64).saturating_add(open), speeds.prefill_ns_per_token),
                false => span.took.0,
            },
            step_us: u64::from(speeds.step_us).saturating_add(batch_us as u64),
            prefill_us: (state.facts.decode_serves_whole).then_some(again_us),
        };
        match (self.has_fixed_speeds, self.paths_mut(pair)) {
            (false, Some(paths)) => paths.on_transfer(now, pair, transfer),
            (true, Some(paths)) => paths.on_success(now, pair, 0),
            (_, None) => {}
        }
    }

    /// Learns from a transfer that has failed.
    pub(crate) fn observe_failed_transfer(&mut self, now: Micros, pair: Pair, prompt_tokens: u32) {
        let lost_us = (self.by_id(pair.0)).map_or(0, |state| prefill_us(&state.speeds, prompt_tokens, prompt_tokens));
        if let Some(paths) = self.paths_mut(pair) {
            paths.on_failure(now, pair, prompt_tokens, lost_us);
        }
    }
}
