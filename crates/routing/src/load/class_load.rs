//! The requests of one priority class in one router. Routers send these sums to each other.

use cairn_index::WorkerId;

use crate::{Claim, Micros};

/// Maximum number of [`ClassLoad`]s in a frame: a few for each of hundreds of pools.
pub const MAX_FRAME_CLASSES: usize = 4_096;

/// The requests of one priority class for one pool in one router. Requests with other kinds of SLOs have separate sums.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClassLoad {
    /// The pool.
    pub pool: String,
    /// The priority class.
    pub class: i32,
    /// Whether the requests have a TTFT SLO or a TPOT SLO.
    pub has_slo: bool,
    /// The tightest TTFT SLO of the requests that were dispatched in about the last minute.
    pub ttft_slo: Option<Micros>,
    /// Requests in the router's queue.
    pub waiting: u32,
    /// Sequences on the engines.
    pub running: u32,
    /// KV memory of those sequences, in the middle of their responses.
    pub tokens: u64,
    /// The recent rate at which sequences end.
    pub ended_per_hour: u64,
    /// The prompt tokens of the sequences that end. The output of the others refills the rest of their memory.
    pub freed_tokens_per_s: u64,
    /// Recent prefill work, in tokens at zero context.
    pub work_per_s: u64,
    /// The mean length of the latest prompts. 0 unless the requests are background.
    pub prompt_tokens: u32,
    /// The most KV memory that the running requests will take on each worker. Empty unless the class leaves headroom.
    pub peaks: Vec<(WorkerId, u64)>,
    /// What the router's requests other than background need of the pool. `None` for background, and in a pool without any.
    pub need: Option<Need>,
}

/// The part of a pool that isn't lent to [background](Claim::is_background) requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Need {
    /// The workers that only prefill, and the others.
    pub workers: [u32; 2],
    /// Background prompts of up to this length may use those workers too.
    pub shared_prompt_tokens: u32,
}

impl Need {
    /// The need that covers both.
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            workers: [0, 1].map(|role| self.workers[role].max(other.workers[role])),
            shared_prompt_tokens: self.shared_prompt_tokens.min(other.shared_prompt_tokens),
        }
    }
}

impl ClassLoad {
    pub(crate) fn is_background(&self) -> bool {
        is_background(self.class, self.has_slo)
    }
}

/// Identifies the requests that share a [`ClassLoad`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ClassKey {
    pub(crate) class: i32,
    pub(crate) has_slo: bool,
    has_ttft_slo: bool,
}

impl ClassKey {
    pub(crate) fn of(claim: &Claim) -> Self {
        Self {
            class: claim.class,
            has_slo: claim.ttft_slo.or(claim.tpot_slo).is_some(),
            has_ttft_slo: claim.ttft_slo.is_some(),
        }
    }

    pub(crate) fn is_background(self) -> bool {
        is_background(self.class, self.has_slo)
    }
}

impl Claim {
    /// Whether the request only fills spare capacity: its class is negative, and it has no SLO. No pool is sized for
    /// such requests.
    #[must_use]
    pub fn is_background(&self) -> bool {
        ClassKey::of(self).is_background()
    }
}

fn is_background(class: i32, has_slo: bool) -> bool {
    class < 0 && !has_slo
}

/// The part of a pool's load that is [background](Claim::is_background), in all routers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Background {
    /// Whether any router has such requests, or has lately had some.
    pub(crate) is_present: bool,
    /// The mean length of the prompts, in the router with the longest ones.
    pub(crate) prompt_tokens: u32,
    /// The highest class of such requests.
    class: Option<i32>,
    /// The sequences that wait or run in the classes that lend workers.
    pub(crate) lenders: u64,
    /// The tightest TTFT SLO of those classes.
    pub(crate) lenders_ttft_slo: Option<Micros>,
    /// The share of the other requests' load that is in lower classes.
    pub(crate) outranked_share: f64,
    pub(crate) waiting: u64,
    pub(crate) running: u64,
    /// The shares of the used KV memory, and of the recent prefill work.
    pub(crate) memory_share: f64,
    pub(crate) work_share: f64,
}

impl Background {
    pub(crate) fn of<'a>(loads: impl Iterator<Item = &'a ClassLoad> + Clone) -> Self {
        let background = loads.clone().filter(|load| load.is_background());
        let share = |of: fn(&ClassLoad) -> f64| {
            background.clone().map(of).sum::<f64>() / loads.clone().map(of).sum::<f64>().max(1.0)
        };
        let class = background.clone().map(|load| load.class).max();
        let others = loads.clone().filter(|load| !load.is_background());
        let outranked = others.clone().filter(|load| Some(load.class) < class);
        let lenders = others.clone().filter(|load| Some(load.class) >= class);
        let lenders_ttft_slo = lenders.filter_map(|load| load.ttft_slo).min();
        let [of_others, of_outranked] = [Vec::from_iter(others), Vec::from_iter(outranked)];
        let sum =
            |loads: &[&ClassLoad], of: fn(&ClassLoad) -> u64| loads.iter().map(|load| of(load) as f64).sum::<f64>();
        let outranked_share = |of| sum(&of_outranked, of) / sum(&of_others, of).max(1.0);
        let sequences: fn(&ClassLoad) -> u64 = |load| u64::from(load.waiting) + u64::from(load.running);
        Self {
            is_present: class.is_some(),
            class,
            prompt_tokens: background.clone().map(|load| load.prompt_tokens).max().unwrap_or(0),
            lenders: (sum(&of_others, sequences) - sum(&of_outranked, sequences)) as u64,
            lenders_ttft_slo,
            outranked_share: outranked_share(sequences).min(outranked_share(|load| load.work_per_s)),
            waiting: background.clone().map(|load| u64::from(load.waiting)).sum(),
            running: background.clone().map(|load| u64::from(load.running)).sum(),
            memory_share: share(|load| load.tokens as f64),
            work_share: share(|load| load.work_per_s as f64),
        }
    }

    /// Whether workers are kept for the other requests of a class. An SLO gives a class no precedence over a higher one.
    pub(crate) fn borrows_from(&self, class: i32) -> bool {
        Some(class) >= self.class
    }
}
