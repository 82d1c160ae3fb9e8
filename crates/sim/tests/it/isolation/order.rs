//! Checks the order in which a router's requests go to engines.
//!
//! Routers rank by their own estimates. So one request ranks before another here only if any reasonable estimate says so.

use std::collections::BTreeMap;
use std::ops::Range;

use cairn_routing::Micros;

use super::findings::{Findings, Rule};
use super::loans::{is_trickle, may_wait_for_loan};
use super::plan::{BLOCK, Plan, SHORT_PROMPT};
use super::shares::{Usage, windows};
use super::waits::{AT_ONCE, FULL_FROM, Waits, is_as_good_as_any, may_avoid_group};
use crate::world::{Call, Engine, World, seconds};

pub const OVERDUE_AFTER: Micros = seconds(30);
const OVERTAKEN_MAX: Micros = seconds(90);
/// A request that leaves within this time after another one hasn't been passed.
const SAME_MOMENT: Micros = Micros::from_ms(100);
/// Twice the share of overdue requests, because routers only estimate engine time.
const OVERDUE_SHARE_MAX: f64 = 0.2;
/// A prompt whose prefill takes longer may wait for slack: for this multiple of its prefill, and at most for this time.
const LONG_PREFILL: Micros = Micros::from_ms(300);
const PREFILLS_WAITED_MAX: u64 = 8;
const SLACK_WAIT_MAX: Micros = Micros::from_ms(8_500);
/// A prompt is large from this share of an engine's memory.
const LARGE_SHARE: f64 = 0.125;

#[derive(Default)]
pub struct Order {
    passes: Vec<Pass>,
    /// When each router first sent a request of each class and tenant.
    senders: BTreeMap<usize, BTreeMap<(i32, u64), Micros>>,
}

/// A request went to an engine while others waited.
struct Pass {
    call: usize,
    may_be_overdue: bool,
    /// A waiting call that ranks higher and could have used that engine, and the reason for its rank.
    passed: Option<(usize, &'static str)>,
}

impl Order {
    /// Looks at a call that its router has just sent or refused.
    pub fn look(&mut self, plan: &Plan, world: &World, waits: &Waits, call: &Call) {
        let senders = self.senders.entry(call.router).or_default();
        if let Some((at, _)) = call.sent {
            (senders.entry((call.request.claim.class, call.request.claim.tenant))).or_insert(at);
        }
        let Some((sent, engine)) = call.sent.filter(|_| world.waiting(call.router).next().is_some()) else {
            return;
        };
        // While a pool has one tenant and one class, a request may wait for any worker that costs less.
        // See `docs/queue.md`. It reviews that choice a moment after a second sender has come.
        let may_prefer_another = |other: &Call| {
            let claim = &other.request.claim;
            (senders.iter())
                .all(|(sender, first)| *sender == (claim.class, claim.tenant) || sent.since(*first) <= AT_ONCE)
                && world.engines.iter().filter(|e| e.suits(&other.request)).count() > 1
        };
        // An SLO frees a request of a job's class from the wait for a lent engine. See `docs/targets.md`.
        let awaits_loan = |other: &Call| {
            !call.request.claim.is_background()
                && may_wait_for_loan(world, is_trickle(plan, world), &world.engines[engine], other)
        };
        // A stalled engine is the last resort of some requests, for example of those whose adapter it alone has.
        let status = world.routers[call.router].status(world.now);
        let is_stalled = |engine: &Engine| status.condition(engine.facts.worker).stalled.is_some();
        let avoids_stall = |other: &Call| {
            is_stalled(&world.engines[engine])
                && (world.engines.iter()).any(|engine| engine.suits(&other.request) && !is_stalled(engine))
        };
        let new_tokens = tokens_to_compute(world, engine, call);
        let could_go = |other: &Call| {
            // The slack or the headroom of a higher class may suffice only for the shorter of two short prompts.
            // See `docs/targets.md`.
            let short = if plan.has_slo_above(other.request.claim.class) {
                0
            } else {
                SHORT_PROMPT
            };
            other.arrived < sent
                && !avoids_stall(other)
                && other.request.tokens <= new_tokens.max(short)
                && !may_prefer_another(other)
                && !may_avoid_group(world, &world.engines[engine], other)
                && !may_await_slack(plan, world, engine, other, call)
                && !may_await_memory(plan, world, engine, other, call)
                && !awaits_loan(other)
                && !waits.is_held(world, other)
                && is_as_good_as_any(world, &world.engines[engine], other)
                && !waits.had_more_elsewhere(world, &world.engines[engine], other)
        };
        let mut before = world
            .waiting(call.router)
            .filter_map(|other| Some((other.id, ranks_before(plan, sent, other, call)?)));
        self.passes.push(Pass {
            call: call.id,
            may_be_overdue: may_be_overdue(plan, call),
            passed: before.find(|(other, _)| could_go(&world.calls[*other])),
        });
    }

    /// Judges the passes after the run, when the engine time of each request is known.
    pub fn check(&self, plan: &Plan, world: &World, findings: &mut Findings) {
        let mut overdue = Vec::new();
        for pass in &self.passes {
            let call = &world.calls[pass.call];
            let (sent, engine) = call.sent.unwrap();
            let is_passed = |other: &Call| other.waited_until().since(sent) > SAME_MOMENT;
            let passed = pass.passed.filter(|(other, _)| is_passed(&world.calls[*other]));
            if pass.may_be_overdue {
                overdue.extend(passed.map(|_| call));
                continue;
            }
            findings.check(Rule::Order, sent, passed.is_none(), || {
                let (other, why) = passed.map(|(other, why)| (&world.calls[other], why)).unwrap();
                let further_s = other.waited_until().since(sent).ms() / 1e3;
                format!("{call} goes to engine {engine} before {other}, which {why} and waits {further_s:.2} s more")
            });
        }
        for window in windows().filter(|_| !overdue.is_empty()) {
            let (all, passing) = (
                Usage::of(world.calls.iter(), &window),
                Usage::of(overdue.iter().copied(), &window),
            );
            let most_s = overdue_max_s(plan, &all, &overdue, &window) + world.routers.len() as f64 * passing.largest_s;
            findings.bound(Rule::OverdueShare, window.start, passing.total_s, most_s, || {
                format!(
                    "overdue requests go out of order with {:.1} of {:.1} s",
                    passing.total_s, all.total_s
                )
            });
        }
    }
}

/// The part of a prompt that the engine has neither cached nor is about to compute for another call. Routers know of both.
fn tokens_to_compute(world: &World, engine: usize, call: &Call) -> u32 {
    let shared_blocks = |id: &usize| {
        let pairs = call.request.keys.iter().zip(world.calls[*id].request.keys.iter());
        pairs.take_while(|(own, other)| own == other).count() as u32
    };
    let others = world.engines[engine].calls.iter().filter(|id| **id != call.id);
    let shared = others.map(shared_blocks).max().unwrap_or(0) * BLOCK;
    call.new_tokens.min(call.request.tokens.saturating_sub(shared))
}

/// A long prompt may wait for a few times its own prefill: for the slack of its class's responses (`docs/targets.md`), and without a TTFT
/// SLO while a DP group's prefills would stall its response (`docs/groups.md`). A `passing` prompt of the same class may have less time
/// to wait for slack. Routers may overestimate the prefill by half.
fn may_await_slack(plan: &Plan, world: &World, engine: usize, call: &Call, passing: &Call) -> bool {
    let claim = &call.request.claim;
    let prefill = Micros(plan.fleet.first_token(call.request.tokens).0 * 3 / 2);
    let would_be_stalled = claim.ttft_slo.is_none() && world.ranks_of(engine).len() > 1;
    let of_passing = &passing.request.claim;
    let is_pressed = of_passing.class == claim.class && of_passing.ttft_slo.or(of_passing.deadline).is_some();
    claim.tpot_slo.is_some()
        && prefill > LONG_PREFILL
        && (would_be_stalled || is_pressed)
        && world.now.since(call.arrived) < Micros(PREFILLS_WAITED_MAX * prefill.0).min(SLACK_WAIT_MAX)
}

/// While a large prompt waits for an engine's memory, only requests that need little of it may pass (`docs/formulas.md`). Their responses
/// count too.
fn may_await_memory(plan: &Plan, world: &World, engine: usize, call: &Call, passing: &Call) -> bool {
    let memory_tokens = |call: &Call| call.request.tokens + call.request.output;
    let reserves = |other: &Call| {
        let share = f64::from(other.request.tokens) / f64::from(plan.fleet.memory_tokens);
        other.id != call.id
            && other.request.claim.class >= call.request.claim.class
            && share > LARGE_SHARE
            && world.engines[engine].model.gauges().kv_usage + share > FULL_FROM
    };
    memory_tokens(call) > memory_tokens(passing) && world.waiting(call.router).any(reserves)
}

/// The engine time that the `overdue` requests may take within a window. The limit is a share of the engines' time, whether `all` requests
/// together use that or not.
pub fn overdue_max_s(plan: &Plan, all: &Usage, overdue: &[&Call], window: &Range<Micros>) -> f64 {
    let engines_s = plan.workers_until(window.end) as f64 * window.end.since(window.start).ms() / 1e3;
    // No router knows the length of a response before it ends. Responses that are still running are charged to a later window.
    let sent = overdue.iter().map(|call| call.waited_until());
    let last = sent.filter(|at| window.contains(at)).max();
    let running = overdue.iter().copied().filter(|call| call.ended > last);
    OVERDUE_SHARE_MAX * all.total_s.max(engines_s) + Usage::of(running, window).total_s
}

/// Why a `waiting` call ranks before one that was `sent`. The order between tenants shows in their shares.
fn ranks_before(plan: &Plan, now: Micros, waiting: &Call, sent: &Call) -> Option<&'static str> {
    let (first, second) = (&waiting.request.claim, &sent.request.claim);
    if first.class != second.class {
        (first.class > second.class).then_some("has a higher class")
    } else if !is_surely_in_time(plan, now, waiting) {
        None
    } else if second.ttft_slo.is_some_and(|target| now.since(sent.arrived) > target) {
        Some("can still meet its target")
    } else if first.tenant != second.tenant {
        None
    } else if sent.arrived.since(waiting.arrived) > OVERTAKEN_MAX {
        Some("came 90 s earlier")
    } else {
        // The work of other prompts depends on what was cached when they arrived.
        let is_unique = plan.clients[sent.request.client].is_unique();
        let has_less_work = is_unique && 4 * waiting.request.tokens < sent.request.tokens;
        (has_less_work && waiting.arrived < sent.arrived).then_some("came earlier with less work")
    }
}

/// Whether a call may have been overdue when it left the queue.
pub fn may_be_overdue(plan: &Plan, call: &Call) -> bool {
    let left = call.waited_until();
    left.since(call.arrived) >= OVERDUE_AFTER || !is_surely_in_time(plan, left, call)
}

fn is_surely_in_time(plan: &Plan, now: Micros, call: &Call) -> bool {
    call.request
        .claim
        .ttft_slo
        .is_none_or(|target| meets(plan, now, call, target))
}

/// Whether a call that goes to an idle engine now has its first token well within `limit` after its arrival.
pub fn meets(plan: &Plan, now: Micros, call: &Call, limit: Micros) -> bool {
    let estimate_max = Micros(2 * plan.fleet.first_token(call.request.tokens).0).plus(Micros::from_ms(500));
    now.since(call.arrived).plus(estimate_max) < limit
}
