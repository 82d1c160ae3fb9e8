//! The calls of a run, and the figures that their clients can measure.
#![expect(clippy::print_stdout, reason = "the figures are for whoever repeats a test")]

use std::ops::Range;

use cairn_routing::Micros;

use super::{Client, play};
use crate::world::{Call, Outcome, World};

pub struct Run {
    pub world: World,
    /// When the clients began.
    pub start: Micros,
    first_call: usize,
}

impl Run {
    pub fn new(mut world: World, seed: u64, clients: &[Client], span: Micros) -> Self {
        let (start, first_call) = (world.now, world.calls.len());
        play(&mut world, seed, clients, span);
        assert_eq!(world.spun, None, "a router examines its requests without end");
        Self {
            world,
            start,
            first_call,
        }
    }

    /// The calls of all clients, in the order of their arrival.
    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        self.world.calls[self.first_call..].iter().filter(|call| !call.is_copy)
    }

    /// Prints all calls, and the speeds that the routers have learned.
    pub fn print(&self) {
        for call in self.calls() {
            println!("{call}: {}, {} output tokens", call.history(), call.generated);
        }
        let worker = self.world.engines[0].facts.worker;
        for router in &self.world.routers {
            println!("{:?}", router.status(self.world.now).speeds(worker));
        }
    }

    /// The calls of a client.
    pub fn of(&self, client: usize) -> Sample<'_> {
        self.arrived(client, 0..u64::MAX)
    }

    /// The calls of a client that arrived within these seconds since the start.
    pub fn arrived(&self, client: usize, span_s: Range<u64>) -> Sample<'_> {
        let is_within = |call: &Call| span_s.contains(&(call.arrived.since(self.start).0 / 1_000_000));
        let calls = self.calls().filter(|call| call.request.client == client);
        Sample {
            calls: calls.filter(|call| is_within(call)).collect(),
            end: self.world.now,
        }
    }
}

/// Some calls. Times are in seconds, and what hasn't happened counts as if it did at the end of the run.
pub struct Sample<'a> {
    pub calls: Vec<&'a Call>,
    end: Micros,
}

impl Sample<'_> {
    pub fn first(mut self, count: usize) -> Self {
        self.calls.truncate(count);
        self
    }

    pub fn served(&self) -> usize {
        self.calls.iter().filter(|call| call.is_served()).count()
    }

    pub fn refused(&self) -> usize {
        self.calls.iter().filter(|call| is_refused(call)).count()
    }

    /// A quantile of the times until the first byte.
    pub fn first_token_s(&self, quantile: f64) -> f64 {
        self.quantile(quantile, |call| self.until(call, call.first_byte))
    }

    /// A quantile of the times until the last byte.
    pub fn whole_s(&self, quantile: f64) -> f64 {
        self.quantile(quantile, |call| self.until(call, call.ended))
    }

    /// A quantile of the streams' TPOT.
    pub fn token_s(&self, quantile: f64) -> f64 {
        self.quantile(quantile, |call| self.pace_s(call, 0.0))
    }

    /// The share of the streams with a TPOT of at most `limit_s`, apart from the pauses that are `excused_s`.
    pub fn share_in_pace(&self, limit_s: f64, excused_s: impl Fn(&Call) -> f64) -> f64 {
        let in_pace = |call: &&Call| self.pace_s(call, excused_s(call)) <= limit_s;
        self.admitted().filter(in_pace).count() as f64 / self.admitted().count().max(1) as f64
    }

    fn pace_s(&self, call: &Call, excused_s: f64) -> f64 {
        if call.generated < 2 {
            return f64::INFINITY;
        }
        let later_s = self.until(call, call.ended) - self.until(call, call.first_byte);
        (later_s - excused_s) / f64::from(call.generated - 1)
    }

    fn until(&self, call: &Call, event: Option<Micros>) -> f64 {
        event.unwrap_or(self.end).since(call.arrived).ms() / 1e3
    }

    fn admitted(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().copied().filter(|call| !is_refused(call))
    }

    /// Not a number if all calls were refused, so that no bound holds.
    fn quantile(&self, quantile: f64, of: impl Fn(&Call) -> f64) -> f64 {
        cairn_numbers::quantile(self.admitted().map(of), quantile).unwrap_or(f64::NAN)
    }
}

fn is_refused(call: &Call) -> bool {
    matches!(call.outcome(), Some(Outcome::Refused(_)))
}

/// Prints the figures of all variants of a test, and then fails if any of them is wrong.
pub fn judge(variants: impl IntoIterator<Item = (bool, String)>) {
    let mut wrong = Vec::new();
    for (is_right, figures) in variants {
        println!("{}: {figures}", if is_right { "right" } else { "WRONG" });
        wrong.extend((!is_right).then_some(figures));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
