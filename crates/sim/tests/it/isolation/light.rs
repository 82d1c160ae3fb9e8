//! Checks that a light client is not noticeably worse off than in a baseline with the same requests.
//!
//! Heavy users wait for responses, and drains wait for requests. So the load and the fleet depend on the policy, and
//! only the requests are compared that met the same conditions in both runs.

use std::collections::BTreeSet;

use cairn_routing::{Micros, Refusal};

use super::findings::{Findings, Rule};
use super::plan::{DURATION, Plan, is_light};
use crate::world::{Call, Outcome, World, seconds};

/// A wait is noticeably longer than another if the wait exceeds this multiple by [`NOTICEABLE_S`].
/// Of 6,169 light requests in 30 seeds, 10 waited noticeably longer than behind a plain balancer, the longest for 45 s.
const NOTICEABLE_FACTOR: f64 = 1.5;
const NOTICEABLE_S: f64 = 2.0;
/// A request is stuck in an engine if there is no token after this time.
const STUCK_AFTER: Micros = seconds(2);
const SAMPLES_MIN: usize = 20;

/// The conditions that the requests of light clients met in one run.
#[derive(Default)]
pub struct Conditions {
    /// For each second, which engines took new requests.
    in_service: Vec<Vec<bool>>,
    /// The calls whose engine had nothing waiting, while requests that the engine could serve were stuck in another
    /// engine. A policy that keeps the engines busy can't offer that, because responses can't be interrupted.
    lucky: BTreeSet<usize>,
    seen: usize,
}

impl Conditions {
    pub fn look(&mut self, plan: &Plan, world: &World) {
        let in_service = world.engines.iter().map(|e| e.facts.healthy && !e.facts.draining);
        if seconds(self.in_service.len() as u64) < world.now {
            self.in_service.push(in_service.collect());
        }
        let new = &world.calls[std::mem::replace(&mut self.seen, world.calls.len())..];
        let light = new.iter().filter(|call| is_light(&plan.clients[call.request.client]));
        self.lucky
            .extend(light.filter(|call| is_lucky(world, call)).map(|call| call.id));
    }

    /// Whether the same engines were in service as in the `other` run, from the arrival of a call until the call left
    /// the queue.
    fn has_same_fleet(&self, other: &Self, call: &Call) -> bool {
        let second = |time: Micros| (time.min(DURATION).0 / seconds(1).0) as usize;
        (second(call.arrived)..=second(call.waited_until()))
            .all(|at| self.in_service.get(at) == other.in_service.get(at))
    }
}

fn is_lucky(world: &World, call: &Call) -> bool {
    let Some((_, at)) = call.sent else { return false };
    let is_stuck = |other: &&Call| other.generated == 0 && world.now.since(other.waited_until()) > STUCK_AFTER;
    let stuck_in = |engine: usize| (world.engines[engine].calls.iter().map(|id| &world.calls[*id])).filter(is_stuck);
    let mut stuck = (0..world.engines.len()).flat_map(stuck_in);
    stuck_in(at).next().is_none() && stuck.any(|other| world.engines[at].suits(&other.request))
}

/// Compares the times to the first byte of each light client.
pub fn check(plan: &Plan, run: (&World, &Conditions), baseline: (&World, &Conditions), findings: &mut Findings) {
    for client in (0..plan.clients.len()).filter(|at| is_light(&plan.clients[*at])) {
        let pairs = calls_of(run.0, client).zip(calls_of(baseline.0, client));
        let comparable = pairs.filter(|(own, _)| run.1.has_same_fleet(baseline.1, own));
        let (lucky, judged): (Vec<_>, Vec<_>) = comparable.partition(|(_, other)| baseline.1.lucky.contains(&other.id));
        let times = |(own, other): (&Call, &Call)| time_s(run.0, own).zip(time_s(baseline.0, other));
        for (own_s, other_s) in lucky.into_iter().filter_map(times) {
            if own_s > NOTICEABLE_FACTOR * other_s + NOTICEABLE_S {
                println!("client {client} waits {own_s:.1} s, and {other_s:.1} s with the balancer's luck");
            }
        }
        let (mut own, mut other): (Vec<f64>, Vec<f64>) = judged.into_iter().filter_map(times).unzip();
        own.sort_by(f64::total_cmp);
        other.sort_by(f64::total_cmp);
        for percent in [50, 90].into_iter().filter(|_| own.len() >= SAMPLES_MIN) {
            let (lower, upper) = ranks(own.len(), percent);
            let (own_s, other_s) = (own[lower], other[upper]);
            let most_s = NOTICEABLE_FACTOR * other_s + NOTICEABLE_S;
            findings.bound(Rule::LightClient, DURATION, own_s, most_s, || {
                format!("p{percent} of client {client} is {own_s:.2} s or more, and at most {other_s:.2} s under least-requests")
            });
        }
    }
}

/// The ranks one standard error below and above a percentile. Times are either short or very long, so a single sample can
/// decide on which side the percentile itself falls.
fn ranks(samples: usize, percent: usize) -> (usize, usize) {
    let error = ((samples * percent * (100 - percent)) as f64).sqrt() / 100.0;
    let (rank, error) = (samples * percent / 100, error.round() as usize);
    (rank - error, (rank + error).min(samples - 1))
}

fn calls_of(world: &World, client: usize) -> impl Iterator<Item = &Call> {
    (world.calls.iter()).filter(move |call| call.request.client == client && !call.is_copy)
}

/// Whether a client had further requests in the queue when a call ended. A small queue may then rightly take the client
/// for the largest.
fn had_more_waiting(world: &World, call: &Call) -> bool {
    let others =
        calls_of(world, call.request.client).filter(|other| other.id != call.id && other.router == call.router);
    let mut spans = others.map(|other| other.arrived..other.waited_until());
    call.ended.is_some_and(|ended| spans.any(|span| span.contains(&ended)))
}

/// `None` if the call failed with the engine, or if another rule judges the rejection.
fn time_s(world: &World, call: &Call) -> Option<f64> {
    match call.outcome() {
        Some(Outcome::Failed | Outcome::Aborted | Outcome::Refused(Refusal::NoWorker(_) | Refusal::Quarantined(_))) => {
            None
        }
        Some(Outcome::Refused(Refusal::Full(_))) => (!had_more_waiting(world, call)).then_some(f64::INFINITY),
        // The client prefers a refusal to any later answer.
        Some(Outcome::Refused(Refusal::Deadline(_) | Refusal::Shed(_))) => {
            call.request.claim.deadline.map(|time| time.ms() / 1e3)
        }
        Some(Outcome::Served { .. } | Outcome::Left) | None => {
            Some(call.first_byte.unwrap_or(world.now).since(call.arrived).ms() / 1e3)
        }
    }
}
