//! Estimates the shape of a pool's conversations: the size and growth of turns, and the pauses.
//!
//! The estimates are properties of the clients, not of the queue, so the controller doesn't disturb its own inputs.

use super::pauses::{BINS, Pauses, bin_end_s, bucket, weight};
use crate::Micros;
use crate::cache::conversations::{Prompt, Turn};
use crate::model::speeds::pairs;

/// The estimated shape of a pool's conversations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    /// Means over turns: tokens that no other conversation shares, their pairs with earlier tokens, and the whole prompt.
    pub(crate) own_tokens: f64,
    pub(crate) own_pairs: f64,
    pub(crate) tokens: f64,
    /// Share of the turns that begin a conversation.
    pub(crate) first_turns: f64,
    /// Mean number of earlier turns, weighted by growth.
    pub(crate) age: f64,
    /// For each bin, the share of own tokens that no later turn has repeated by the bin's end. The last bin's share is
    /// never repeated.
    pub(crate) unrepeated: [f64; BINS],
    /// The share by which continued conversations grow with a turn, and the share of that growth after which
    /// conversations end.
    pub(crate) growth: f64,
    pub(crate) growth_ends: f64,
    /// Mean pause of growing conversations, in seconds.
    pub(crate) growth_pause_s: f64,
    /// Own tokens of the paused conversations that will continue.
    pub(crate) returning_tokens: f64,
}

impl Shape {
    /// The pause within which all but a twentieth of the repeated tokens are repeated.
    pub(crate) fn long_pause(&self) -> Micros {
        let never = self.unrepeated[BINS - 1];
        let bin = self
            .unrepeated
            .partition_point(|share| share - never > (1.0 - never) / 20.0);
        Micros((bin_end_s(bin) * 1e6) as u64)
    }
}

/// Sums over turns that decay with time.
#[derive(Clone, Copy, Debug, Default)]
struct TurnSums {
    turns: f64,
    first_turns: f64,
    own_tokens: f64,
    own_pairs: f64,
    tokens: f64,
    /// Own tokens that later turns repeat, and that later turns add.
    repeated: f64,
    added: f64,
    added_by_age: f64,
    prefill_us: f64,
    lost_us: f64,
}

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    sums: TurnSums,
    /// The bucket up to which `sums` have decayed.
    decayed: u64,
    /// Pauses by own tokens, and by added tokens. In the first, single requests and short chats mask the growth of
    /// agent conversations.
    by_tokens: Pauses,
    by_growth: Pauses,
}

impl Traffic {
    /// A turn starts with `prompt`.
    pub(crate) fn on_start(&mut self, turn: &Turn, prompt: &Prompt) {
        let kept = weight(bucket(prompt.started).saturating_sub(self.decayed));
        self.decayed = self.decayed.max(bucket(prompt.started));
        let sums = &mut self.sums;
        let own = prompt.own_tokens;
        let repeated = prompt.added_tokens.map_or(0, |added| own.saturating_sub(added));
        for (sum, more) in [
            (&mut sums.turns, 1),
            (&mut sums.first_turns, prompt.added_tokens.is_none().into()),
            (&mut sums.own_tokens, own.into()),
            (&mut sums.own_pairs, pairs(own, prompt.tokens.saturating_sub(own))),
            (&mut sums.tokens, prompt.tokens.into()),
            (&mut sums.repeated, repeated.into()),
            (&mut sums.added, prompt.added_tokens.unwrap_or(0).into()),
            (
                &mut sums.added_by_age,
                u64::from(prompt.added_tokens.unwrap_or(0)) * u64::from(prompt.earlier_turns),
            ),
            (&mut sums.prefill_us, turn.prefill_us),
            (&mut sums.lost_us, turn.lost_us.min(turn.prefill_us)),
        ] {
            *sum = kept * *sum + more as f64;
        }
    }

    /// The response to `prompt` has ended.
    pub(crate) fn on_end(&mut self, now: Micros, prompt: &Prompt) {
        self.by_tokens.on_end(now, prompt.own_tokens);
        self.by_growth.on_end(now, prompt.added_tokens.unwrap_or(0));
    }

    /// The turn after `previous` has arrived `waited` ago.
    pub(crate) fn on_return(&mut self, now: Micros, waited: Micros, previous: &Prompt) {
        if let Some(ended) = previous.ended
            && previous.returned.is_none()
        {
            self.by_tokens.on_return(now, waited, ended, previous.own_tokens);
            self.by_growth
                .on_return(now, waited, ended, previous.added_tokens.unwrap_or(0));
        }
    }

    /// Own tokens of the conversations whose pause began at `since` or later.
    pub(crate) fn paused_since(&self, since: Micros) -> u64 {
        self.by_tokens.paused_since(since)
    }

    /// The mean own tokens of the recent turns; 0 before the first.
    pub(crate) fn mean_tokens(&self) -> f64 {
        self.sums.own_tokens / self.sums.turns.max(1.0)
    }

    /// Own tokens that later turns have lately repeated.
    pub(crate) fn repeated_tokens(&self) -> f64 {
        self.sums.repeated
    }

    /// The share of prefill time that isn't for lost prefixes.
    pub(crate) fn useful_share(&self) -> f64 {
        1.0 - self.sums.lost_us / self.sums.prefill_us.max(1.0)
    }

    /// `None` until a conversation has continued.
    pub(crate) fn shape(&mut self, now: Micros) -> Option<Shape> {
        let survival = self.by_tokens.survival(now)?;
        let sums = &self.sums;
        let of_growth = self.by_growth.survival(now).unwrap_or(survival);
        Some(Shape {
            own_tokens: (sums.own_tokens / sums.turns).max(1.0),
            own_pairs: sums.own_pairs / sums.turns,
            tokens: sums.tokens / sums.turns,
            first_turns: sums.first_turns / sums.turns,
            age: sums.added_by_age / sums.added.max(1.0),
            unrepeated: survival.shares,
            growth: sums.added / sums.repeated.max(1.0),
            growth_ends: of_growth.least_ending,
            growth_pause_s: of_growth.mean_s,
            returning_tokens: survival.returning,
        })
    }
}
