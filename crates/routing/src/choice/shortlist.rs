//! The workers that a decision in a large pool rates (ADR 40).
//!
//! Several times a second, a *screening* rates all workers for an uncached prompt of about the request's size. A decision subtracts what each worker's cache
//! would save, and rates only the best few exactly. So the cost model alone says which workers are promising.

use std::collections::BinaryHeap;

use cairn_index::{Role, WorkerId};

use super::cost::sum;
use crate::fleet::Fleet;
use crate::fleet::suitability::PoolHealth;
use crate::ids::Slot;
use crate::{Candidate, Decision, Micros};

/// A pool with more workers is *large*. Rating this many costs about as much as a shortlist and its screenings.
pub(crate) const SMALL_POOL: usize = 64;

/// The prompts of screenings, in tokens. A short prompt suits a worker with small contexts, and a long one a worker with few responses to stall.
pub(crate) const SIZES: [u32; 4] = [1 << 10, 1 << 12, 1 << 14, 1 << 16];

/// A screening holds for this time, and for one decision of the pool per [`WORKERS_PER_DECISION`] workers.
const LIFETIME: Micros = Micros::from_ms(100);
const WORKERS_PER_DECISION: usize = 4;

/// The places on a shortlist. The longest hits count whatever their load, because a small prefill may do no harm where an uncached prompt would.
const LONGEST_HITS: usize = 4;
/// Prefill or aggregated workers: the cheapest with their hits, and the cheapest for an uncached prompt, which can take copies.
const CHEAPEST: usize = 24;
const IDLEST: usize = 8;
/// Decode workers: the cheapest for the response, and for the whole request.
const DECODERS: usize = 8;
const WHOLE_ON_DECODERS: usize = 4;

/// The cost of a worker that can't do a job.
const UNFIT: u32 = u32::MAX;

/// A worker's costs for the screening's request, in microseconds.
#[derive(Clone, Copy, Debug)]
struct Standing {
    slot: Slot,
    is_decoder: bool,
    prompt_us: u32,
    response_us: u32,
}

/// The last screening of a pool for each of the [`SIZES`].
#[derive(Debug, Default)]
pub(crate) struct Screenings(pub(crate) [Option<Screening>; SIZES.len()]);

impl Screenings {
    /// `workers` are the pool's.
    pub(crate) fn on_chosen(&mut self, workers: &[WorkerId], decision: &Decision) {
        (self.0.iter_mut().flatten()).for_each(|screening| screening.on_chosen(workers, decision));
    }
}

/// The position in [`SIZES`] that is closest to a prefill of `tokens`.
pub(crate) fn size_of(tokens: u32) -> usize {
    SIZES.partition_point(|size| 2 * size <= tokens).min(SIZES.len() - 1)
}

#[derive(Debug)]
pub(crate) struct Screening {
    /// In the order of [`Fleet::ids`].
    standings: Vec<Standing>,
    pub(crate) health: PoolHealth,
    /// The cost that a cached token saves.
    token_ns: u64,
    ends: Micros,
    decisions_left: usize,
    /// [`Fleet::changes`] at the time of the screening.
    changes: u64,
}

impl Screening {
    /// `rated` has all workers of the pool, for an uncached prompt.
    pub(crate) fn new(now: Micros, fleet: &Fleet, health: PoolHealth, rated: &[Candidate]) -> Self {
        let most_recent = rated.iter().map(|c| c.inputs.recent_work).max().unwrap_or(0);
        let standing = |c: &Candidate| {
            // As in a decision, the least recent work wins among costs that hardly differ.
            let tie = 1.0 + c.inputs.recent_work as f64 / most_recent.max(1) as f64 / 16.0;
            let cost = |can: bool, us: u64| {
                if can {
                    ((us as f64 * tie) as u32).min(UNFIT - 1)
                } else {
                    UNFIT
                }
            };
            let slot = fleet.slot(c.worker)?;
            Some(Standing {
                slot,
                is_decoder: fleet.get(slot)?.facts.role == Role::Decode,
                prompt_us: cost(c.ineligible_reason.is_none() || c.prefill_leg, c.terms.cost().0),
                response_us: cost(c.decode_leg, response_us(c)),
            })
        };
        let token_ns = |c: &Candidate| {
            sum([c.terms.prefill_us, c.terms.load_penalty_us]).saturating_mul(1_000)
                / u64::from(c.terms.new_tokens.max(1))
        };
        let all_ns = rated.iter().map(token_ns).fold(0, u64::saturating_add);
        Self {
            standings: rated.iter().filter_map(standing).collect(),
            health,
            token_ns: (all_ns / rated.len().max(1) as u64).min(u32::MAX.into()),
            ends: now.plus(LIFETIME),
            decisions_left: rated.len() / WORKERS_PER_DECISION,
            changes: fleet.changes(),
        }
    }

    pub(crate) fn holds(&self, now: Micros, fleet: &Fleet) -> bool {
        now < self.ends && self.decisions_left > 0 && self.changes == fleet.changes()
    }

    /// Moves the chosen workers back, so that the next requests find others.
    fn on_chosen(&mut self, workers: &[WorkerId], decision: &Decision) {
        self.decisions_left = self.decisions_left.saturating_sub(1);
        let doubled = |us: u32| {
            if us == UNFIT {
                UNFIT
            } else {
                us.saturating_mul(2).min(UNFIT - 1)
            }
        };
        let position = |worker| workers.binary_search(&worker).unwrap_or(usize::MAX);
        if let Some(standing) = self.standings.get_mut(position(decision.prefill_worker())) {
            standing.prompt_us = doubled(standing.prompt_us);
        }
        if let Some(standing) = self.standings.get_mut(position(decision.answering_worker())) {
            standing.response_us = doubled(standing.response_us);
        }
    }

    /// Adds the most promising workers to `list`, some perhaps twice. `cached` has each worker's cached tokens. `extra_us` is a cost
    /// that only this request has on a worker, or `None` if the worker can't serve the request.
    pub(crate) fn shortlist(&self, cached: &[u32], extra_us: &dyn Fn(Slot) -> Option<u64>, list: &mut Vec<Slot>) {
        let mut bests = [LONGEST_HITS, CHEAPEST, IDLEST, DECODERS, WHOLE_ON_DECODERS].map(Best::new);
        let [longest, cheapest, idlest, decoders, whole] = &mut bests;
        for (standing, &tokens) in self.standings.iter().zip(cached) {
            let slot = standing.slot;
            if standing.response_us != UNFIT {
                decoders.offer(standing.response_us.into(), slot, extra_us);
            }
            if standing.prompt_us == UNFIT {
                continue;
            }
            let uncached_us = i64::from(standing.prompt_us);
            let cached_us = uncached_us - (u64::from(tokens) * self.token_ns / 1_000).cast_signed();
            if tokens > 0 {
                longest.offer(uncached_us - (i64::from(tokens / 2) << 32), slot, extra_us);
            }
            if standing.is_decoder {
                whole.offer(cached_us, slot, extra_us);
            } else {
                cheapest.offer(cached_us, slot, extra_us);
                idlest.offer(uncached_us, slot, extra_us);
            }
        }
        list.extend(bests.iter().flat_map(|best| &best.found).map(|(_, slot)| *slot));
    }
}

/// What a decode worker adds to the cost of a disaggregated request.
fn response_us(c: &Candidate) -> u64 {
    let risk_us = crate::Risk::default().with_decode(c.inputs.risk).cost_us(Micros(0));
    let wait_us = sum([
        c.inputs.transfer_us(),
        c.inputs.decode_us(),
        c.inputs.prefills_ahead_us(),
    ]);
    sum([wait_us, c.terms.batch_us, c.terms.memory_us, risk_us])
}

/// The workers with the lowest keys so far.
struct Best {
    places: usize,
    found: BinaryHeap<(i64, Slot)>,
    /// The key that a further worker has to beat.
    limit: i64,
}

impl Best {
    fn new(places: usize) -> Self {
        Self {
            places,
            found: BinaryHeap::with_capacity(places + 1),
            limit: i64::MAX,
        }
    }

    #[inline(always)]
    fn offer(&mut self, key: i64, slot: Slot, extra_us: &dyn Fn(Slot) -> Option<u64>) {
        if key < self.limit {
            self.add(key, slot, extra_us);
        }
    }

    #[inline(never)]
    fn add(&mut self, key: i64, slot: Slot, extra_us: &dyn Fn(Slot) -> Option<u64>) {
        let Some(extra_us) = extra_us(slot) else { return };
        self.found.push((key.saturating_add_unsigned(extra_us), slot));
        if self.found.len() > self.places {
            self.found.pop();
            self.limit = self.found.peek().map_or(i64::MAX, |(key, _)| *key);
        }
    }
}
