//! Checks how much engine time each tenant got in the course of a run.

use std::collections::BTreeSet;
use std::ops::Range;

use cairn_routing::Micros;

use super::accounts::Accounts;
use super::findings::{Findings, Rule};
use super::order::{may_be_overdue, overdue_max_s};
use super::plan::{DURATION, Plan, SHORT_PROMPT};
use super::waits::Waits;
use crate::scenario::Client;
use crate::world::{Call, World, seconds};

const WINDOW: Micros = seconds(80);
/// One tenant may get this multiple of another's engine time, because routers only estimate it.
const UNFAIRNESS_MAX: f64 = 1.5;
/// Estimates are less exact in a DP group, whose ranks share their steps.
const UNFAIRNESS_MAX_IN_GROUP: f64 = 1.75;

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

/// Checks the shares of tenants.
#[derive(Default)]
pub struct Shares {
    /// The calls that went to a draining engine. A draining engine only continues its conversations, so no other tenant could have used it.
    on_draining: BTreeSet<usize>,
}

impl Shares {
    /// Looks at a call that its router has just sent or refused.
    pub fn look(&mut self, world: &World, call: &Call) {
        let is_draining = |(_, engine): (_, usize)| world.engines[engine].facts.draining;
        self.on_draining
            .extend(call.sent.is_some_and(is_draining).then_some(call.id));
    }

    /// Compares each tenant that always had a request waiting in a router with its rivals there.
    pub fn check(&self, plan: &Plan, world: &World, waits: &Waits, findings: &mut Findings) {
        for router in 0..world.routers.len() {
            let calls: Vec<&Call> = world.calls.iter().filter(|call| call.router == router).collect();
            for window in windows() {
                for at in 0..plan.clients.len() {
                    if always_waits(of_client(&calls, at), waits, &window) {
                        self.compare(plan, &calls, at, &window, findings);
                    }
                }
            }
        }
    }

    /// `calls` are those of one router, and the client `at` has waited there for the whole window.
    fn compare(&self, plan: &Plan, calls: &[&Call], at: usize, window: &Range<Micros>, findings: &mut Findings) {
        let (client, all) = (&plan.clients[at], || calls.iter().copied());
        let own = Usage::of(
            all().filter(|call| call.request.claim.tenant == client.claim.tenant),
            window,
        );
        // No router can know how much of a prompt was computed when its client left, so it may charge for all of it.
        let cut = of_client(calls, at)
            .filter(|call| call.generated == 0 && call.sent.is_some_and(|(at, _)| window.contains(&at)));
        let cut_s: f64 = cut.map(|call| plan.fleet.first_token(call.new_tokens).ms() / 1e3).sum();
        let accounts = Accounts::at(
            window.start,
            all().filter(|call| call.request.claim.class == client.claim.class),
        );
        let rivals = plan.clients.iter().enumerate();
        for (other, rival) in rivals.filter(|(_, rival)| competes(client, rival)) {
            let contested = || of_client(calls, other).filter(|call| !self.on_draining.contains(&call.id));
            let theirs = Usage::of(contested(), window);
            // A request is charged in full only when it ends, so some at the window's edges count on the other side.
            let own_s = (own.total_s + cut_s + 2.0 * own.largest_s) / f64::from(client.claim.weight);
            // The rival first catches up with what the tenant has used before.
            let lead_s = accounts.lead_s(client.claim.tenant, rival.claim.tenant);
            let fair_s = f64::from(rival.claim.weight) * (own_s + lead_s) + 2.0 * theirs.largest_s;
            let overdue: Vec<_> = contested().filter(|call| may_be_overdue(plan, call)).collect();
            let share_s = overdue_max_s(plan, &Usage::of(all(), window), &overdue, window);
            let overdue_s = Usage::of(overdue.into_iter(), window).total_s.min(share_s);
            let unfairness = if plan.fleet.shape.ranks > 1 {
                UNFAIRNESS_MAX_IN_GROUP
            } else {
                UNFAIRNESS_MAX
            };
            let most_s = unfairness * fair_s + overdue_s;
            findings.bound(Rule::FairShare, window.start, theirs.total_s, most_s, || {
                format!(
                    "router {} gives client {other} {:.1} s, and the tenant of client {at} {:.1} s after a lead of {lead_s:.1} s",
                    calls[0].router, theirs.total_s, own.total_s
                )
            });
        }
    }
}

fn of_client<'a>(calls: &'a [&Call], client: usize) -> impl Iterator<Item = &'a Call> {
    calls.iter().copied().filter(move |call| call.request.client == client)
}

/// Whether only engine time decides between two clients, and the first can use any room that its rival gets.
/// `limits::shares_of_unlike_tenants` covers tenants with a TTFT SLO, cache hits or longer prompts.
fn competes(client: &Client, rival: &Client) -> bool {
    let rival_tokens = if rival.is_unique() { rival.tokens() } else { 0 };
    client.claim.tenant != rival.claim.tenant
        && client.claim.class == rival.claim.class
        && client.claim.ttft_slo.is_none()
        && client.is_unique()
        && client.tokens() <= rival_tokens.max(4 * SHORT_PROMPT)
        && (client.adapters == [""] || client.adapters == rival.adapters)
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
