//! Whose turn it is, and how long a turn should be.

use cairn_numbers::mix;
use serde::{Deserialize, Serialize};

/// A trial keeps histograms for each slice, so their number has a limit.
pub(crate) const PAIRS_MAX: u64 = 1_000;
const SLICE_MS_MIN: u64 = 100;
/// A standby run drops time in whole pairs, so its pairs are short.
pub(crate) const STANDBY_PAIR_MS: u64 = 10_000;

/// An automatic slice leaves at least this many pairs. With fewer, Student's quantile widens the interval quickly.
const PAIRS_WANTED_MIN: u64 = 8;
/// More pairs than these hardly narrow the interval, but add switches and their carry-over.
const PAIRS_WANTED: u64 = 16;
/// Unless the traffic needs longer slices, they end before the load has drifted much.
const DRIFT_MS: f64 = 600_000.0;
/// Routers need a moment to switch.
const AUTOMATIC_MS_MIN: f64 = 10_000.0;
/// The warm-up, a quarter of the slice, then outlasts nearly all of the other side's requests.
const RESPONSES_PER_SLICE: f64 = 8.0;
/// After a switch, a conversation may move and lose its cache. That should happen in the warm-up. The gaps between turns have a long
/// tail, so the warm-up lasts ten typical ones.
const TURNS_PER_SLICE: f64 = 40.0;
/// Few engines keep a cache through a longer warm-up than that of such a slice.
const TURNS_MS_MAX: f64 = 1_200_000.0;
const REQUESTS_PER_SLICE: f64 = 40.0;

/// One of the two that take turns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// Cairn's own routing, without the spare engines.
    Cairn,
    /// The other router or policy, on all engines.
    Rival,
}

/// Why there is no such schedule.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidSchedule {
    /// The slices are too short.
    #[error("a slice of {0} ms is too short; give at least {SLICE_MS_MIN} ms")]
    ShortSlice(u64),
    /// The duration has no whole pair.
    #[error("the trial is shorter than one pair of slices; make it longer, or the slices shorter")]
    NoPair,
    /// The duration has too many pairs.
    #[error("the trial would have {0} pairs of slices, and the limit is {PAIRS_MAX}; make the slices longer")]
    ManyPairs(u64),
}

/// Pairs of slices, each in a random order. The order depends only on the seed, in every release.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Unchecked")]
pub struct Schedule {
    seed: u64,
    slice_ms: u64,
    duration_ms: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_standby: bool,
}

#[derive(Deserialize)]
struct Unchecked {
    seed: u64,
    slice_ms: u64,
    duration_ms: u64,
    #[serde(default)]
    is_standby: bool,
}

impl TryFrom<Unchecked> for Schedule {
    type Error = InvalidSchedule;

    fn try_from(fields: Unchecked) -> Result<Self, Self::Error> {
        Ok(Self {
            is_standby: fields.is_standby,
            ..Self::new(fields.seed, fields.slice_ms, fields.duration_ms)?
        })
    }
}

impl Schedule {
    /// As many whole pairs as fit into `duration_ms`.
    pub fn new(seed: u64, slice_ms: u64, duration_ms: u64) -> Result<Self, InvalidSchedule> {
        if slice_ms < SLICE_MS_MIN {
            return Err(InvalidSchedule::ShortSlice(slice_ms));
        }
        match duration_ms / slice_ms / 2 {
            0 => Err(InvalidSchedule::NoPair),
            pairs @ 1..=PAIRS_MAX => Ok(Self {
                seed,
                slice_ms,
                duration_ms: pairs * 2 * slice_ms,
                is_standby: false,
            }),
            pairs => Err(InvalidSchedule::ManyPairs(pairs)),
        }
    }

    /// A schedule in which Cairn has all slices.
    pub(crate) fn standby(duration_ms: u64) -> Result<Self, InvalidSchedule> {
        let pairs = (duration_ms / STANDBY_PAIR_MS).clamp(1, PAIRS_MAX);
        Ok(Self {
            is_standby: true,
            ..Self::new(0, duration_ms / pairs / 2, duration_ms)?
        })
    }

    /// Whether this is a standby run, in which Cairn has all slices.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.is_standby
    }

    /// The number of the slice at this time, from 0, and its side. `None` after the end.
    #[must_use]
    pub fn slice_at(&self, ms: u64) -> Option<(usize, Side)> {
        let slice = (ms < self.duration_ms).then(|| ms / self.slice_ms)?;
        let cairn_is_second = mix(mix(self.seed).wrapping_add(slice / 2)) >> 63;
        let is_cairn = self.is_standby || slice % 2 == cairn_is_second;
        Some((slice as usize, if is_cairn { Side::Cairn } else { Side::Rival }))
    }

    /// The seed of the order.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// The length of a slice.
    #[must_use]
    pub fn slice_ms(&self) -> u64 {
        self.slice_ms
    }

    /// The length of all pairs.
    #[must_use]
    pub fn duration_ms(&self) -> u64 {
        self.duration_ms
    }

    /// The number of pairs.
    #[must_use]
    pub fn pairs(&self) -> usize {
        (self.duration_ms / self.pair_ms()) as usize
    }

    /// The start of each slice, which doesn't count.
    #[must_use]
    pub fn warm_up_ms(&self) -> u64 {
        self.slice_ms / 4
    }

    /// The length of a slice without its warm-up.
    pub(crate) fn counted_ms(&self) -> u64 {
        self.slice_ms - self.warm_up_ms()
    }

    pub(crate) fn pair_ms(&self) -> u64 {
        2 * self.slice_ms
    }
}

/// What the length of a slice depends on. A value of 0 is unknown.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// The request rate.
    pub requests_per_s: f64,
    /// The end-to-end p90.
    pub end_to_end_p90_ms: f64,
    /// The typical time from one turn of a conversation to the next.
    pub turn_gap_ms: Option<f64>,
}

/// A slice that is long enough for the traffic, as far as the duration allows. Whole pairs of it fill the duration.
#[must_use]
pub fn slice_length_ms(traffic: &Traffic, duration_ms: u64) -> u64 {
    let needs = [
        RESPONSES_PER_SLICE * traffic.end_to_end_p90_ms,
        (TURNS_PER_SLICE * traffic.turn_gap_ms.unwrap_or(0.0)).clamp(0.0, TURNS_MS_MAX),
        REQUESTS_PER_SLICE * 1e3 / traffic.requests_per_s,
        DRIFT_MS.min((duration_ms / (2 * PAIRS_WANTED)) as f64),
    ];
    let known = needs.into_iter().filter(|ms| ms.is_finite());
    let wanted = known.fold(AUTOMATIC_MS_MIN, f64::max) as u64;
    let pairs = (duration_ms / wanted / 2).clamp(PAIRS_WANTED_MIN, PAIRS_MAX / 2);
    match duration_ms / (2 * pairs) {
        short @ ..10_000 => short.max(SLICE_MS_MIN),
        long => long / 1_000 * 1_000,
    }
}
