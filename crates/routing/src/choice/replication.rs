//! Replication of hot prefixes: decides when an idle worker gets a copy of a prefix whose workers are busy.
//!
//! Requests that stay with a prefix's workers while others are idle pay *rent* for that prefix: the time that they wait.
//! When the sum reaches the price of computing the prefix once more, idle workers get a credit on their cost.
//!
//! A prefix that conversations *share*, such as a system prompt, serves many later requests. Its rent also counts slower
//! responses and observed crowding, and its credit covers the whole copy (ADR 12).

use crate::cache::conversations::mark_of;
use crate::cache::hot_prefixes::{HotPrefixes, REPLICATION_PRICE_PERCENT};
use crate::choice::cost::sum;
use crate::choice::rating::Rated;
use crate::fleet::Fleet;
use crate::load::ledger::Ledger;
use crate::{Candidate, Decision, Inputs, Micros, RequestFacts, Slot, Terms};

/// A pool needs three workers with recent responses to tell which worker is slow.
const MEASURED_MIN: usize = 3;

/// Responses that take less than this aren't worth a comparison.
const COMPARED_FROM: Micros = Micros::from_ms(400);

/// Costs count a delay of later tokens as a sixteenth. Rent counts such a delay as a quarter.
const DECODE_WEIGHT: u64 = 4;

/// A worker is crowded by the responses beyond this multiple of the mean, plus one.
const CROWDED_FROM: f64 = 1.25;
/// The share of a copy's price that a request pays for each of those responses.
const RENT_PER_RESPONSE: f64 = 1.0 / 16.0;
/// Requests pay for a copy while their new tokens fill this share of a cache. Conversations then spread before the cache
/// overflows.
const FILL_PER_COPY: f64 = 0.25;

/// Trainers and evaluations send one prompt up to this number of times, and then never again.
const SAMPLES_MAX: u32 = 256;

/// Rent is added up to the price of two copies; a longer wait has other causes as well.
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

/// Whether the candidate serves only whole requests.
fn serves_whole(c: &Candidate) -> bool {
    !c.prefill_leg && !c.decode_leg
}

/// Whether many later requests will need the request's cached prefix. Neither the next turn of a conversation nor a few
/// samples of one prompt show that.
fn has_shared_prefix(request: &RequestFacts<'_>, rated: &Rated) -> bool {
    let block = request.block_tokens.max(1);
    let is_next_turn = rated.conversation.is_some_and(|previous| {
        // Agents send turns while an earlier response still runs.
        let extends = request.prompt_tokens > previous.tokens && rated.reusable_blocks >= previous.tokens / block;
        !previous.is_continued && (previous.ended.is_some() || extends || mark_of(request.keys) != Some(previous.mark))
    });
    let is_sample = rated.reusable_blocks >= request.prompt_tokens.saturating_sub(1) / block
        && rated
            .conversation
            .is_some_and(|previous| previous.tokens == request.prompt_tokens)
        && rated.known_prefixes.iter().all(|known| known.reuses < SAMPLES_MAX);
    !is_next_turn && !is_sample
}

/// The test of whether a candidate can take a copy. Prefill and decode workers take only prefixes that conversations share.
/// Decode workers that lack room get none: their SLOs have no slack for a copy, and the risk of misses spreads their load anyway.
fn takes_copies(rated: &Rated) -> impl Fn(&Candidate) -> bool + use<> {
    let is_shared = rated.is_shared;
    let suits_decoders = is_shared && !rated.lacks_decode_room;
    move |c| (c.ineligible_reason.is_none() && (suits_decoders || serves_whole(c))) || (is_shared && c.prefill_leg)
}

/// The part of a candidate's cost that is due to computing the first `prefix` tokens. A missed deadline isn't a part.
fn copy_cost_us(c: &Candidate, prefix: u32) -> u64 {
    let mut inputs = c.inputs;
    inputs.risk.deadline_us = 0;
    let cost = |terms: Terms| sum([terms.prefill_us, terms.load_penalty_us, terms.risk_us]);
    let without_prefix_us = cost(inputs.terms());
    (inputs.speculative_tokens, inputs.risk.paused, inputs.risk.late_paused) = (prefix, 0, 0);
    without_prefix_us.saturating_sub(cost(inputs.terms()))
}

/// The time by which a request with this `prefill` and the candidate's responses would delay each other.
fn decode_delay_us(c: &Candidate, prefill: &Terms) -> u64 {
    sum([c.terms.batch_us, c.inputs.pause_penalty_us(prefill)]).saturating_mul(DECODE_WEIGHT)
}

/// The share of a copy's price that a request pays for crowding the `chosen` worker's batch and cache. The share needs no
/// estimate of speeds or response lengths, which can be wrong for a new kind of traffic.
fn crowding(chosen: &Candidate, idlest: &Candidate, mean_running: f64) -> f64 {
    let excess = (running(chosen) - CROWDED_FROM * mean_running - 1.0).max(0.0);
    let capacity = chosen.inputs.capacity_tokens;
    let fills_faster = capacity > 0 && fills_slower(idlest, chosen);
    let filled = if fills_faster {
        f64::from(chosen.terms.new_tokens) / capacity as f64
    } else {
        0.0
    };
    excess * RENT_PER_RESPONSE + filled / FILL_PER_COPY
}

/// Whether a candidate has clearly fewer requests than a prefix's `holder`, or has had half the prefills. In a balanced pool,
/// copies would only take memory.
fn is_underused(c: &Candidate, holder: &Candidate) -> bool {
    3 * u64::from(c.inputs.in_flight) < 2 * u64::from(holder.inputs.in_flight) || fills_slower(c, holder)
}

/// Whether a copy on a candidate is worth its whole cost now. A copy that puts responses at risk has to wait for their slack,
/// and no request should wait while the `holder` is idle.
fn relieves(c: &Candidate, holder: &Candidate) -> bool {
    is_underused(c, holder) && (holder.inputs.in_flight > 0 || c.inputs.risk.paused == 0)
}

fn fills_slower(c: &Candidate, holder: &Candidate) -> bool {
    c.inputs.recent_work < holder.inputs.recent_work / 2
}

fn running(c: &Candidate) -> f64 {
    c.inputs.in_flight.saturating_sub(c.inputs.waiting).into()
}

impl HotPrefixes {
    /// Gives idle candidates a credit for the longest prefix whose rent has reached the price of a copy.
    pub(crate) fn credit_replication(&self, request: &RequestFacts<'_>, rated: &mut Rated) {
        let block = request.block_tokens.max(1);
        let eligible = |c: &&Candidate| c.ineligible_reason.is_none() || c.prefill_leg;
        let reusable = rated.candidates.iter().filter(eligible).map(reused_tokens).max();
        rated.reusable_blocks = reusable.unwrap_or(0) / block;
        self.look_up(
            request.keys,
            request.depth_of(rated.reusable_blocks),
            &mut rated.known_prefixes,
        );
        if let Some(media) = request.media {
            for known in &mut rated.known_prefixes {
                known.blocks = media.blocks_at(known.blocks);
            }
        }
        rated.is_shared = has_shared_prefix(request, rated);
        if rated.known_prefixes.iter().all(|k| k.waited_us == 0) {
            return;
        }
        let is_shared = rated.is_shared;
        let takes_copies = takes_copies(rated);
        let peers = rated.candidates.iter().filter(|c| is_shared && takes_copies(c));
        let holder = peers.min_by_key(|c| c.terms.cost()).copied();
        for c in &mut rated.candidates {
            if !takes_copies(c) || c.inputs.waiting > 0 {
                continue;
            }
            let cached = reused_tokens(c);
            let affordable = rated.known_prefixes.iter().rev().find(|k| {
                let prefix = k.blocks * block;
                prefix > cached && k.waited_us >= price_us(&c.inputs, prefix, cached)
            });
            if let Some(known) = affordable {
                let prefix = known.blocks * block;
                let is_relief = holder.as_ref().is_some_and(|holder| relieves(c, holder));
                let whole_us = if is_relief { copy_cost_us(c, prefix) } else { 0 };
                c.inputs.replication_credit_us = price_us(&c.inputs, prefix, cached).max(whole_us);
                c.terms = c.inputs.terms();
            }
        }
    }

    /// After a decision: counts which prefixes the request reuses, adds the rent to each, or subtracts the
    /// price of a new copy.
    pub(crate) fn account_replication(&mut self, decision: &Decision, request: &RequestFacts<'_>) {
        let block = request.block_tokens.max(1);
        let worker = decision.prefill_worker();
        let rated = &decision.rated;
        if let Ok(at) = rated.candidates.binary_search_by_key(&worker, |c| c.worker) {
            let cached = reused_tokens(&rated.candidates[at]);
            for known in rated.known_prefixes.iter().filter(|k| k.blocks * block <= cached) {
                self.count_reuse(*known, known.blocks * block, worker);
            }
            if !rated.known_prefixes.is_empty() && takes_copies(rated)(&rated.candidates[at]) {
                self.account_rent(rated, at, block);
            }
        }
        if rated.reusable_blocks > 0 {
            self.record(
                request.keys,
                request.depth_of(rated.reusable_blocks),
                &rated.known_prefixes,
            );
        }
    }

    /// Adds the rent of a request on the candidate `at` to the request's prefixes, and subtracts the price of a
    /// new copy.
    fn account_rent(&mut self, rated: &Rated, at: usize, block: u32) {
        let chosen = &rated.candidates[at];
        let cached = reused_tokens(chosen);
        let is_shared = rated.is_shared;
        let takes_copies = takes_copies(rated);
        let delay_us = |c: &Candidate| match is_shared {
            true => wait_us(c).saturating_add(decode_delay_us(c, &chosen.terms)),
            false => wait_us(c),
        };
        let peers = || rated.candidates.iter().filter(|c| takes_copies(c));
        // Among the workers with the least delay, take the worker with the fewest cached tokens: the missing part
        // causes the delay.
        let idlest = peers().min_by_key(|c| (delay_us(c), reused_tokens(c)));
        if let Some(idlest) = idlest.filter(|c| reused_tokens(c) < cached) {
            let cached_at_idlest = reused_tokens(idlest);
            let mean_running = peers().map(running).sum::<f64>() / peers().count() as f64;
            let (lost_us, share) = match is_shared && is_underused(idlest, chosen) {
                true => (
                    delay_us(chosen) - delay_us(idlest),
                    crowding(chosen, idlest, mean_running),
                ),
                false => (wait_us(chosen).saturating_sub(wait_us(idlest)), 0.0),
            };
            for known in &rated.known_prefixes {
                let prefix = known.blocks * block;
                // A request that joins a copy in progress to escape a large batch is no reason for one more copy.
                let joins_copy = rated.output_tokens > 1 && chosen.inputs.cached_tokens() < prefix / 2;
                if prefix > cached_at_idlest && prefix <= cached && !joins_copy {
                    let price = price_us(&idlest.inputs, prefix, cached_at_idlest);
                    let rent = lost_us.saturating_add((share * price as f64) as u64);
                    self.add_wait(*known, rent, MAX_CREDITED_COPIES * price);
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
