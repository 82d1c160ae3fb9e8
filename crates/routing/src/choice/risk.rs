//! The latency targets that a choice is expected to break, and their cost (ADR 26).

use serde::{Deserialize, Serialize};

use crate::model::slack::{Goal, ONE_MISS};
use crate::{Claim, Micros, RequestFacts};

/// A missed target costs as much as this wait for a first token.
const MISS_US: u64 = 60_000_000;

/// The targets of a request at the moment of a decision.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Aim {
    /// Time that is left for its first token; 0 if it has no such target, or has missed it.
    pub(crate) left: Micros,
    pub(crate) goal: Option<Goal>,
}

impl Aim {
    pub(crate) fn of(request: &RequestFacts<'_>, claim: &Claim, waited: Micros) -> Self {
        let limit = request.max_output;
        Self {
            left: claim.target.unwrap_or_default().since(waited),
            goal: claim
                .token_target
                .filter(|_| limit != 1)
                .map(|token| Goal { token, limit }),
        }
    }
}

/// The expected number of missed targets if a worker gets a request, in units of 1/[`ONE_MISS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Risk {
    /// Other responses, because its prefill pauses them.
    pub paused: u32,
    /// Other responses, because it makes their steps slower.
    pub slowed: u32,
    /// Its own response.
    pub own: u32,
    /// Time that is left for its first token; 0 if it has no such target, or has missed it.
    pub left_us: u32,
}

impl Risk {
    pub(crate) fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// The risk of a split request with this prefill worker.
    pub(crate) fn with_decode(self, decode: Self) -> Self {
        Self {
            paused: self.paused,
            ..decode
        }
    }

    /// The chance of a late first token. An estimate can be wrong by a quarter.
    fn late(&self, first_token: Micros) -> u32 {
        let left_us = u64::from(self.left_us);
        let beyond_us = first_token.0.saturating_sub(left_us / 4 * 3).min(left_us / 2);
        (beyond_us * u64::from(ONE_MISS)).checked_div(left_us / 2).unwrap_or(0) as u32
    }

    /// The expected misses of other responses, and the chance of an own one, if the first token takes this time.
    #[must_use]
    pub fn misses(&self, first_token: Micros) -> [f64; 2] {
        let all = [
            self.paused.saturating_add(self.slowed),
            self.own.max(self.late(first_token)),
        ];
        all.map(|misses| f64::from(misses) / f64::from(ONE_MISS))
    }

    pub(crate) fn cost_us(&self, first_token: Micros) -> u64 {
        let misses = [self.paused, self.slowed, self.own, self.late(first_token)].map(u64::from);
        misses.iter().sum::<u64>() * (MISS_US / u64::from(ONE_MISS))
    }
}
