//! When a background request may wait next to an engine with room: the limits of `docs/targets.md`, "Lent engines".
//!
//! A router's own division is no excuse, because a router that lends nothing would always have one.

use cairn_routing::Micros;

use super::plan::{Plan, is_light};
use crate::scenario::Client;
use crate::world::{Call, Engine, World, seconds};

/// A trickle has a request in progress for at most a quarter of this time.
const RECENT: Micros = seconds(60);
/// Routers measure times of their own, so a response may count as late from this share of its SLO.
const LATE_FROM: f64 = 0.8;
/// A job's prompt may take most of a TTFT SLO. Routers that haven't yet computed such a prompt can overestimate it.
const PREFILLS_PER_SLO: u64 = 8;

/// Whether the requests other than background surely can't stop a job: they are few and punctual, and have time for its prompts.
pub fn is_trickle(plan: &Plan, world: &World) -> bool {
    let (jobs, others): (Vec<&Client>, Vec<&Client>) =
        plan.clients.iter().partition(|client| client.claim.is_background());
    let Some(longest) = jobs.iter().map(|job| job.tokens()).max() else {
        return false;
    };
    let least_slo = Micros(PREFILLS_PER_SLO * plan.fleet.first_token(longest).0);
    let has_time = |client: &Client| client.claim.ttft_slo.is_none_or(|slo| slo >= least_slo);
    if !others.into_iter().all(|client| is_light(client) && has_time(client)) {
        return false;
    }
    let calls = || world.calls.iter().filter(|call| !call.request.claim.is_background());
    let from = world.now.since(RECENT);
    let in_progress_us = |call: &Call| call.ended.unwrap_or(world.now).since(call.arrived.max(from)).0;
    calls().filter(|call| call.ended.is_none()).count() <= 1
        && 4 * calls().map(in_progress_us).sum::<u64>() <= world.now.since(from).0
        && !calls().any(|call| may_be_late(world, call))
}

/// Whether an engine may be closed to a call. A trickle keeps an engine to itself only while the job has another one.
pub fn may_wait_for_loan(world: &World, is_trickle: bool, engine: &Engine, call: &Call) -> bool {
    let status = world.routers[call.router].status(world.now);
    let is_lent = |engine: &Engine| status.lends_to(engine.facts.worker, call.request.tokens);
    let serves_job = |other: &Engine| other.facts.healthy && !other.facts.draining && is_lent(other);
    call.request.claim.is_background() && !is_lent(engine) && (!is_trickle || world.engines.iter().any(serves_job))
}

fn may_be_late(world: &World, call: &Call) -> bool {
    let (claim, end) = (&call.request.claim, call.ended.unwrap_or(world.now));
    let first = call.first_token.unwrap_or(end);
    let tpot_s = end.since(first).as_seconds() / f64::from(call.generated.max(2) - 1);
    let exceeds = |time_s: f64, slo: Option<Micros>| slo.is_some_and(|slo| time_s > LATE_FROM * slo.as_seconds());
    exceeds(first.since(call.arrived).as_seconds(), claim.ttft_slo) || exceeds(tpot_s, claim.tpot_slo)
}
