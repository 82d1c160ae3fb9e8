//! Checks the order in which a router's requests go to engines.
//!
//! Routers rank by their own estimates. So one request ranks before another here only if any reasonable estimate says so.

use cairn_routing::Micros;

use super::findings::{Findings, Rule};
use super::plan::{Plan, SHORT_PROMPT};
use super::shares::{Usage, windows};
use super::waits::{Waits, is_as_good_as_any};
use crate::world::{Call, World, seconds};

const OVERDUE_AFTER: Micros = seconds(30);
const OVERTAKEN_MAX: Micros = seconds(90);
/// A request that leaves within this time after another one hasn't been passed.
const SAME_MOMENT: Micros = Micros::from_ms(100);
/// Twice the share of overdue requests, because routers only estimate engine time.
pub const OVERDUE_SHARE_MAX: f64 = 0.2;

#[derive(Default)]
pub struct Order {
    passes: Vec<Pass>,
}

/// A request went to an engine while others waited.
struct Pass {
    call: usize,
    may_be_overdue: bool,
    /// One that ranks before it and could have used that engine, and why it ranks so.
    passed: Option<(usize, &'static str)>,
}

impl Order {
    /// Looks at a call that its router has just sent or refused.
    pub fn look(&mut self, plan: &Plan, world: &World, waits: &Waits, call: &Call) {
        let Some((sent, engine)) = call.sent.filter(|_| world.waiting(call.router).next().is_some()) else {
            return;
        };
        let could_go = |other: &Call| {
            other.arrived < sent
                && other.request.tokens <= call.new_tokens.max(SHORT_PROMPT)
                && !waits.is_held(world, other)
                && is_as_good_as_any(world, &world.engines[engine], other)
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
    pub fn check(&self, world: &World, findings: &mut Findings) {
        let mut overdue = Vec::new();
        for pass in &self.passes {
            let call = &world.calls[pass.call];
            let (sent, engine) = call.sent.unwrap();
            let passed = pass
                .passed
                .filter(|(other, _)| world.calls[*other].waited_until().since(sent) > SAME_MOMENT);
            if pass.may_be_overdue {
                overdue.extend(passed.map(|_| call));
                continue;
            }
            findings.check(Rule::Order, sent, passed.is_none(), || {
                let (other, why) = passed.map(|(other, why)| (&world.calls[other], why)).unwrap();
                let further_s = other.waited_until().since(sent).ms() / 1e3;
                format!("{call} goes to engine {engine} before {other}, which {why} and waits {further_s} s more")
            });
        }
        for window in windows().filter(|_| !overdue.is_empty()) {
            let (all, passing) = (
                Usage::of(world.calls.iter(), &window),
                Usage::of(overdue.iter().copied(), &window),
            );
            let most_s = OVERDUE_SHARE_MAX * all.total_s + 2.0 * world.routers.len() as f64 * passing.largest_s;
            findings.check(Rule::OverdueShare, window.start, passing.total_s <= most_s, || {
                format!(
                    "overdue requests go out of order with {:.1} of {:.1} s",
                    passing.total_s, all.total_s
                )
            });
        }
    }
}

/// Why a `waiting` call ranks before one that was `sent`. The order between tenants shows in their shares.
fn ranks_before(plan: &Plan, now: Micros, waiting: &Call, sent: &Call) -> Option<&'static str> {
    let (first, second) = (&waiting.request.claim, &sent.request.claim);
    if first.class != second.class {
        (first.class > second.class).then_some("has a higher class")
    } else if !is_surely_in_time(plan, now, waiting) {
        None
    } else if second.target.is_some_and(|target| now.since(sent.arrived) > target) {
        Some("can still meet its target")
    } else if first.tenant != second.tenant {
        None
    } else if sent.arrived.since(waiting.arrived) > OVERTAKEN_MAX {
        Some("came 90 s earlier")
    } else {
        // The work of other prompts depends on what was cached when they arrived.
        let is_unique = plan.clients[sent.request.client].prompts == super::plan::Prompts::Unique;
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
        .target
        .is_none_or(|target| meets(plan, now, call, target))
}

/// Whether a call that goes to an idle engine now has its first token well within `limit` after its arrival.
pub fn meets(plan: &Plan, now: Micros, call: &Call, limit: Micros) -> bool {
    let estimate_max = Micros(2 * plan.fleet.first_token(call.request.tokens).0).plus(Micros::from_ms(500));
    now.since(call.arrived).plus(estimate_max) < limit
}
