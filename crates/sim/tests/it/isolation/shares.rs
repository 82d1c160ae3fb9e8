//! Checks what each client got in the course of a run.

use std::ops::Range;

use cairn_routing::{Micros, Refusal};

use super::findings::{Findings, Rule};
use super::order::{OVERDUE_SHARE_MAX, may_be_overdue};
use super::plan::{Client, DURATION, Plan, Prompts, SHORT_PROMPT};
use super::waits::Waits;
use crate::world::{Call, Outcome, World, seconds};

const WINDOW: Micros = seconds(80);
/// One tenant may get this multiple of another's engine time, because routers only estimate it.
const UNFAIRNESS_MAX: f64 = 1.5;
/// A wait is noticeably longer than another if it exceeds this multiple by [`NOTICEABLE_S`].
const NOTICEABLE_FACTOR: f64 = 1.5;
const NOTICEABLE_S: f64 = 2.0;

/// Overlapping parts of a run.
pub fn windows() -> impl Iterator<Item = Range<Micros>> {
    let starts = (0..=DURATION.since(WINDOW).0)
        .step_by(WINDOW.0 as usize / 4)
        .map(Micros);
    starts.map(|start| start..start.plus(WINDOW))
}

/// The engine time of the calls that were sent within a window.
#[derive(Default)]
pub struct Usage {
    pub total_s: f64,
    pub largest_s: f64,
}

impl Usage {
    pub fn of<'a>(calls: impl Iterator<Item = &'a Call>, window: &Range<Micros>) -> Self {
        let sent = calls.filter(|call| !call.is_copy && window.contains(&call.waited_until()));
        sent.fold(Self::default(), |usage, call| Self {
            total_s: usage.total_s + call.engine_s,
            largest_s: usage.largest_s.max(call.engine_s),
        })
    }
}

/// Compares each tenant that always had a request waiting in a router with its rivals there.
pub fn check_tenants(plan: &Plan, world: &World, waits: &Waits, findings: &mut Findings) {
    for (router, window) in (0..world.routers.len()).flat_map(|router| windows().map(move |window| (router, window))) {
        let calls = || world.calls.iter().filter(|call| call.router == router);
        let of_client = |client| calls().filter(move |call| call.request.client == client);
        for (at, client) in plan.clients.iter().enumerate() {
            if !always_waits(of_client(at), waits, &window) {
                continue;
            }
            let own = Usage::of(
                calls().filter(|call| call.request.claim.tenant == client.claim.tenant),
                &window,
            );
            // No router can know how much of a prompt was computed when its client left, so it may charge for all of it.
            let cut = of_client(at)
                .filter(|call| call.generated == 0 && call.sent.is_some_and(|(at, _)| window.contains(&at)));
            let cut_s: f64 = cut.map(|call| plan.fleet.first_token(call.new_tokens).ms() / 1e3).sum();
            for (other, rival) in plan
                .clients
                .iter()
                .enumerate()
                .filter(|(_, rival)| competes(client, rival))
            {
                let theirs = Usage::of(of_client(other), &window);
                let weights = f64::from(rival.claim.weight) / f64::from(client.claim.weight);
                // A request is charged in full only when it ends, so some at the window's edges count on the other side.
                let fair_s = weights * (own.total_s + cut_s + 2.0 * own.largest_s) + 2.0 * theirs.largest_s;
                let overdue = Usage::of(of_client(other).filter(|call| may_be_overdue(plan, call)), &window);
                let overdue_s = overdue
                    .total_s
                    .min(OVERDUE_SHARE_MAX * Usage::of(calls(), &window).total_s);
                let most_s = UNFAIRNESS_MAX * fair_s + overdue_s;
                findings.check(Rule::FairShare, window.start, theirs.total_s <= most_s, || {
                    format!(
                        "router {router} gives client {other} {:.1} s, and the tenant of client {at} {:.1} s",
                        theirs.total_s, own.total_s
                    )
                });
            }
        }
    }
}

/// Whether only engine time decides between two clients, and the first can use any room that its rival gets.
fn competes(client: &Client, rival: &Client) -> bool {
    let rival_tokens = if rival.prompts == Prompts::Unique {
        rival.tokens
    } else {
        0
    };
    client.claim.tenant != rival.claim.tenant
        && client.claim.class == rival.claim.class
        && client.claim.target.is_none()
        && client.prompts == Prompts::Unique
        && client.tokens <= rival_tokens.max(4 * SHORT_PROMPT)
        && (client.adapter.is_empty() || client.adapter == rival.adapter)
}

fn always_waits<'a>(calls: impl Iterator<Item = &'a Call>, waits: &Waits, window: &Range<Micros>) -> bool {
    let mut covered = window.start;
    for call in calls {
        if waits.free_from(call) <= covered {
            covered = covered.max(call.waited_until());
        }
    }
    covered >= window.end
}

/// Compares the times to the first byte of each light client with those in the `baseline`, where it sent the same requests.
pub fn check_light_clients(plan: &Plan, world: &World, baseline: &World, findings: &mut Findings) {
    for client in (0..plan.clients.len()).filter(|at| plan.clients[*at].is_light) {
        let pairs = times_s(world, client).zip(times_s(baseline, client));
        let (mut own, mut other): (Vec<f64>, Vec<f64>) = pairs.filter_map(|(own, other)| own.zip(other)).unzip();
        own.sort_by(f64::total_cmp);
        other.sort_by(f64::total_cmp);
        for percent in [50, 90].into_iter().filter(|_| own.len() >= 20) {
            let at = own.len() * percent / 100;
            findings.check(
                Rule::LightClient,
                DURATION,
                own[at] <= NOTICEABLE_FACTOR * other[at] + NOTICEABLE_S,
                || {
                    format!(
                        "p{percent} of client {client} is {:.2} s, and {:.2} s under least-requests",
                        own[at], other[at]
                    )
                },
            );
        }
    }
}

/// `None` for calls that failed with their engines.
fn times_s(world: &World, client: usize) -> impl Iterator<Item = Option<f64>> {
    let calls = world
        .calls
        .iter()
        .filter(move |call| call.request.client == client && !call.is_copy);
    calls.map(|call| match call.outcome() {
        Some(Outcome::Failed | Outcome::Aborted | Outcome::Refused(Refusal::NoWorker(_) | Refusal::Quarantined(_))) => {
            None
        }
        Some(Outcome::Refused(Refusal::Full(_))) => Some(f64::INFINITY),
        // The client prefers a refusal to any later answer.
        Some(Outcome::Refused(Refusal::Deadline(_) | Refusal::Shed(_))) => {
            call.request.claim.deadline.map(|time| time.ms() / 1e3)
        }
        Some(Outcome::Served { .. } | Outcome::Left) | None => {
            Some(call.first_byte.unwrap_or(world.now).since(call.arrived).ms() / 1e3)
        }
    })
}
