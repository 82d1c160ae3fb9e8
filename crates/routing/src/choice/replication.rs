//! Replication of hot prefixes: decides when an idle worker gets a copy of a prefix whose workers are busy.
//!
//! Requests that queue at a prefix's workers while others are idle add their waiting time to that prefix. When the sum
//! reaches the price of computing the prefix once more, idle workers get that price as a credit on their cost.

use crate::cache::hot_prefixes::{HotPrefixes, REPLICATION_PRICE_PERCENT};
use crate::choice::rating::Rated;
use crate::fleet::Fleet;
use crate::load::ledger::Ledger;
use crate::{Candidate, Decision, Inputs, Micros, RequestFacts, Slot};

/// A pool needs three workers with recent responses to tell which worker is slow.
const MEASURED_MIN: usize = 3;

/// Responses that take less than this aren't worth a comparison.
const COMPARED_FROM: Micros = Micros::from_ms(400);

/// Waiting time is added up to the price of two copies; a longer wait has other causes as well.
const MAX_CREDITED_COPIES: u64 = 2;

/// Leading tokens of the prompt that a candidate doesn't have to compute.
fn reused_tokens(c: &Candidate) -> u32 {
    c.inputs.prompt_tokens - c.terms.new_tokens
}

/// A request's queue time on a candidate, without the slower steps that the batch cost already counts.
fn wait_us(c: &Candidate) -> u64 {
    c.terms.queue_us.saturating_sub(c.inputs.step_wait_us())
}

/// Price of a copy of the first `prefix` tokens on a worker that has `cached` tokens, including the evictions.
fn price_us(inputs: &Inputs, prefix: u32, cached: u32) -> u64 {
    let work = inputs.speeds.work(prefix - cached, cached);
    work * u64::from(inputs.speeds.prefill_ns_per_token) / 1_000 * REPLICATION_PRICE_PERCENT / 100
}

/// Whether the candidate serves whole requests. Prefill and decode workers are chosen in pairs, so their queues don't
/// show what a prefix waits for.
fn serves_whole(c: &Candidate) -> bool {
    !c.prefill_leg && !c.decode_leg
}

impl HotPrefixes {
    /// Gives idle candidates a credit for the longest prefix whose waiting time has reached the price of a copy.
    pub(crate) fn credit_replication(&self, request: &RequestFacts<'_>, rated: &mut Rated) {
        let block = request.block_tokens.max(1);
        let eligible = |c: &&Candidate| c.ineligible_reason.is_none() || c.prefill_leg;
        let reusable = rated.candidates.iter().filter(eligible).map(reused_tokens).max();
        rated.reusable_blocks = reusable.unwrap_or(0) / block;
        self.look_up(request.keys, rated.reusable_blocks, &mut rated.known_prefixes);
        if rated.known_prefixes.iter().all(|k| k.waited_us == 0) {
            return;
        }
        for c in &mut rated.candidates {
            if c.ineligible_reason.is_some() || !serves_whole(c) || c.inputs.waiting > 0 {
                continue;
            }
            let cached = reused_tokens(c);
            let affordable = rated.known_prefixes.iter().rev().find(|k| {
                let prefix = k.blocks * block;
                prefix > cached && k.waited_us >= price_us(&c.inputs, prefix, cached)
            });
            if let Some(known) = affordable {
                c.inputs.replication_credit_us = price_us(&c.inputs, known.blocks * block, cached);
                c.terms = c.inputs.terms();
            }
        }
    }

    /// After a decision: counts which prefixes the request reuses, adds the waiting time to each, or subtracts the
    /// price of a new copy.
    pub(crate) fn account_replication(&mut self, decision: &Decision, request: &RequestFacts<'_>) {
        let block = request.block_tokens.max(1);
        let (worker, rated) = (decision.prefill_worker(), &decision.rated);
        if let Ok(at) = rated.candidates.binary_search_by_key(&worker, |c| c.worker) {
            let cached = reused_tokens(&rated.candidates[at]);
            for known in rated.known_prefixes.iter().filter(|k| k.blocks * block <= cached) {
                self.count_reuse(*known, known.blocks * block, worker);
            }
            if serves_whole(&rated.candidates[at]) {
                self.account_waits(rated, at, block);
            }
        }
        if rated.reusable_blocks > 0 {
            self.record(request.keys, rated.reusable_blocks, &rated.known_prefixes);
        }
    }

    /// Adds the waiting time of a request on the candidate `at` to the request's prefixes, and subtracts the price of a
    /// new copy.
    fn account_waits(&mut self, rated: &Rated, at: usize, block: u32) {
        let chosen = &rated.candidates[at];
        let cached = reused_tokens(chosen);
        // Among the workers with the shortest queue, take the worker with the fewest cached tokens: the missing part
        // causes the wait.
        let eligible = rated
            .candidates
            .iter()
            .filter(|c| c.ineligible_reason.is_none() && serves_whole(c));
        let idlest = eligible.min_by_key(|c| (wait_us(c), reused_tokens(c)));
        if let Some(idlest) = idlest.filter(|c| wait_us(c) < wait_us(chosen)) {
            let cached_at_idlest = reused_tokens(idlest);
            for known in &rated.known_prefixes {
                let prefix = known.blocks * block;
                // A request that joins a copy in progress to escape a large batch is no reason for one more copy.
                let joins_copy = rated.output_tokens > 1 && chosen.inputs.cached_tokens() < prefix / 2;
                if prefix > cached_at_idlest && prefix <= cached && !joins_copy {
                    let wait = wait_us(chosen) - wait_us(idlest);
                    let max = MAX_CREDITED_COPIES * price_us(&idlest.inputs, prefix, cached_at_idlest);
                    self.add_wait(*known, wait, max);
                }
            }
        }
        if chosen.inputs.replication_credit_us > 0 {
            for known in rated.known_prefixes.iter().filter(|k| k.blocks * block > cached) {
                let price = price_us(&chosen.inputs, known.blocks * block, cached);
                if known.waited_us >= price {
                    self.charge(*known, price);
                }
            }
        }
    }
}

/// Sends a request to an idle worker if a few others serve the whole pool, and responses take much longer than a copy of
/// the prefix. Nothing else would show that the holder of a hot prefix is slow.
pub(crate) fn credit_comparison(now: Micros, fleet: &Fleet, ledger: &Ledger, pool: &str, candidates: &mut [Candidate]) {
    let is_compared = |model: &crate::fleet::PoolModel| model.measured >= MEASURED_MIN;
    if fleet.model(pool).is_none_or(is_compared) {
        return;
    }
    let usable = |c: &Candidate| c.ineligible_reason.is_none() && serves_whole(c);
    let best = candidates.iter().filter(|c| usable(c)).min_by_key(|c| c.terms.cost());
    let Some(best) = best.filter(|best| best.inputs.in_flight > 0).copied() else {
        return;
    };
    let pace = |c: &Candidate| fleet.by_id(c.worker).map(|state| &state.pace);
    let response_time = pace(&best).map_or(Micros(0), |pace| pace.response_time);
    let is_untried =
        |c: &Candidate| usable(c) && c.inputs.in_flight == 0 && pace(c).is_some_and(|pace| pace.is_probe_due(now));
    let untried = candidates.iter_mut().filter(|c| is_untried(c));
    if let Some(idle) = untried.min_by_key(|c| c.terms.cost())
        && response_time >= COMPARED_FROM
        && idle.terms.cost().since(best.terms.cost()) < Micros(response_time.0 / 2)
        && measured_or_tried(now, fleet, ledger, pool) < MEASURED_MIN
    {
        idle.inputs.replication_credit_us += idle.terms.cost().0;
        idle.terms = idle.inputs.terms();
    }
}

/// Workers that aren't slow, and that have been observed lately or will be once a request in flight is answered.
fn measured_or_tried(now: Micros, fleet: &Fleet, ledger: &Ledger, pool: &str) -> usize {
    let counts = |slot: &&Slot| {
        let pace = fleet.get(**slot).map(|state| &state.pace);
        pace.is_some_and(|pace| pace.slowdown == 1.0 && (pace.is_fresh(now) || ledger.own_requests(**slot) > 0))
    };
    fleet.pool(pool).iter().filter(counts).count()
}
