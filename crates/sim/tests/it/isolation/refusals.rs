//! Checks that each refusal has its reason.

use cairn_routing::{Micros, Refusal};

use super::findings::{Findings, Rule};
use super::loans::{is_trickle, may_wait_for_loan};
use super::order::meets;
use super::plan::Plan;
use super::waits::{Waits, is_eligible, ranks_with};
use crate::scenario::Operator;
use crate::world::{Call, Engine, Outcome, World};

/// All routers know within this time that an engine is idle.
const KNOWN_WITHIN: Micros = Micros::from_ms(500);

/// Looks at the first of the calls that routers have just sent or refused. The others were `decided` after it.
pub fn check(
    plan: &Plan,
    world: &World,
    waits: &Waits,
    operator: &Operator<'_>,
    decided: &[usize],
    findings: &mut Findings,
) {
    let call = &world.calls[decided[0]];
    let (now, claim) = (world.now, &call.request.claim);
    let refusal = match call.outcome() {
        Some(Outcome::Refused(refusal)) if call.sent.is_none() => Some(refusal),
        _ => None,
    };
    let mut eligible = world.engines.iter().filter(|engine| is_eligible(world, engine, call));
    match refusal {
        Some(Refusal::Deadline(_) | Refusal::Shed(_)) => {
            let limit = claim
                .deadline
                .into_iter()
                .chain(claim.ttft_slo.filter(|_| claim.is_sheddable))
                .min();
            // An engine that has just been lent goes to the job's waiting requests first. `waits.rs` checks that they get it.
            let is_awaited = |engine: &Engine| {
                let is_ahead = |other: &Call| other.id < call.id && other.request.claim.class >= claim.class;
                let mut waiting = world.waiting(call.router);
                claim.is_background() && waiting.any(|other| is_ahead(other) && is_eligible(world, engine, other))
            };
            let is_idle = |engine: &Engine| {
                ranks_with(world, engine).all(|rank| rank.idle_for(now) > KNOWN_WITHIN)
                    && !is_awaited(engine)
                    && !may_wait_for_loan(world, is_trickle(plan, world), engine, call)
            };
            // The wait for the working set counts too (`docs/limits.md`).
            let has_reason = limit.is_some_and(|limit| !meets(plan, now, call, limit) || waits.is_limited(now));
            let status = world.routers[call.router].status(now);
            let is_overestimated = |engine: &Engine| {
                let true_ns = 1e9 * engine.model.config().timing.prefill_token_s;
                (status.speeds(engine.facts.worker))
                    .is_some_and(|speeds| f64::from(speeds.prefill_ns_per_token) > 3.0 * true_ns)
            };
            let (slow, others): (Vec<&Engine>, Vec<&Engine>) = eligible
                .filter(|engine| !has_reason && is_idle(engine))
                .partition(|engine| {
                    status.condition(engine.facts.worker).slowdown.is_some() || is_overestimated(engine)
                });
            for (rule, idle) in [(Rule::Deadline, others), (Rule::DeadlineWhileSlow, slow)] {
                findings.check(rule, now, limit.is_some() && idle.is_empty(), || {
                    format!("{call} is refused next to an idle engine")
                });
            }
        }
        Some(Refusal::Full(_)) => {
            let objection = objection_to_full(plan, world, call, &decided[1..]);
            findings.check(Rule::FullQueue, now, objection.is_none(), || {
                format!("{call} is refused although {}", objection.unwrap())
            });
        }
        Some(Refusal::NoWorker(error)) => {
            findings.check(Rule::NoWorker, now, eligible.next().is_none(), || {
                format!("{call} is refused: {error}")
            });
        }
        Some(Refusal::Quarantined(_)) | None => {
            let stops = call.request.body.map_or(0, |body| operator.stops_with(body));
            findings.check(Rule::Quarantine, now, refusal.is_none() || stops >= 2, || {
                format!("{call} is quarantined, but was on {stops} engines when they stopped")
            });
        }
    }
}

/// Why a full queue shouldn't have refused a call. Calls that have left `later` in the same tick were still in the queue then.
fn objection_to_full(plan: &Plan, world: &World, call: &Call, later: &[usize]) -> Option<String> {
    let (limits, claim) = (plan.settings.queue.unwrap(), &call.request.claim);
    if !limits.refuses {
        return Some("the queue is set to refuse nothing".to_owned());
    }
    // A displaced call may have made room for the last arrival of the tick, so its tenant's other arrivals count too.
    let is_displaced = Some(call.arrived) < call.ended;
    let is_sibling = |other: &Call| is_displaced && other.request.claim.tenant == claim.tenant;
    let came_before = |other: &Call| Some(other.arrived) < call.ended || other.id < call.id;
    let earlier = || {
        let left = later.iter().map(|id| &world.calls[*id]);
        let all = world
            .waiting(call.router)
            .chain(left.filter(|other| other.router == call.router));
        all.filter(|other| came_before(other) || is_sibling(other))
    };
    // Requests and bytes, with the refused call.
    let size = |counts: &dyn Fn(&Call) -> bool| {
        let calls = earlier().chain([call]).filter(|other| counts(other));
        calls.fold((0, 0), |sum, other| (sum.0 + 1, sum.1 + other.request.claim.bytes))
    };
    // An owner can also exceed its own part of the limits. Only its own requests can then make room.
    let owned = size(&|other| other.request.claim.owner == claim.owner);
    let is_large_owner = 2 * owned.0 > limits.requests || 2 * owned.1 > limits.bytes;
    let of_tenant =
        |tenant| size(&|other| (other.request.claim.tenant, other.request.claim.class) == (tenant, claim.class));
    let own = of_tenant(claim.tenant);
    let mut rivals = plan
        .clients
        .iter()
        .enumerate()
        .filter(|(_, client)| !is_large_owner || client.claim.owner == claim.owner);
    rivals.find_map(|(at, client)| {
        let (other, theirs) = (
            earlier().find(|other| other.request.client == at && came_before(other))?,
            of_tenant(client.claim.tenant),
        );
        // Late requests rank last, whatever the size of their tenant.
        let is_larger = claim.ttft_slo.is_none()
            && client.claim.weight <= claim.weight
            && theirs.0 > 2 * own.0 + 1
            && theirs.1 > 2 * own.1;
        (client.claim.class < claim.class || is_larger)
            .then(|| format!("{other} of a lower class or a larger tenant keeps its place"))
    })
}
