//! Eight adapters share four engines with two slots each. The responses are short and slow, and name no usage.

use std::collections::BTreeSet;

use cairn_index::WorkerId;
use cairn_routing::{
    Action, Claim, Ended, Ending, LoadReport, Micros, RequestEvent, RequestFacts, ResponseEvent, Reuse, Routing, Shown,
    Ticket, WorkerEvent,
};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::fixtures::{core, request, workers};

const ADAPTERS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const SLOTS: usize = 2;
const REQUESTS: u64 = 120;

struct Call {
    adapter: &'static str,
    ticket: Ticket,
    /// When it got a slot.
    began_ms: Option<u64>,
}

/// As in vLLM, a request waits while other adapters run in all slots.
#[derive(Default)]
struct Engine(Vec<Call>);

impl Engine {
    fn running(&self) -> BTreeSet<&'static str> {
        let running = self.0.iter().filter(|call| call.began_ms.is_some());
        running.map(|call| call.adapter).collect()
    }

    fn has_slot(&self, adapter: &str) -> bool {
        self.running().len() < SLOTS || self.running().contains(adapter)
    }

    fn step(&mut self, ms: u64, routing: &mut Routing) {
        let now = Micros::from_ms(ms);
        for call in self
            .0
            .extract_if(.., |call| call.began_ms.is_some_and(|began| ms >= began + 2_030))
        {
            let done: Ended = Ending::Done { cached_tokens: None }.into();
            routing.handle_end(
                now,
                call.ticket,
                Ended {
                    shown: Shown::of_events(2),
                    ..done
                },
            );
        }
        for at in 0..self.0.len() {
            match self.0[at].began_ms {
                None if self.has_slot(self.0[at].adapter) => self.0[at].began_ms = Some(ms),
                Some(began) if ms == began + 30 => {
                    routing.handle_response(now, &mut self.0[at].ticket, ResponseEvent::FirstToken);
                }
                None | Some(_) => {}
            }
        }
    }

    fn report(&self, now: Micros, worker: WorkerId, lists_waiting: bool, routing: &mut Routing) {
        let running = self.0.iter().filter(|call| call.began_ms.is_some()).count() as u32;
        let report = LoadReport {
            running,
            waiting: self.0.len() as u32 - running,
            kv_usage: 0.05,
            ..LoadReport::default()
        };
        routing.handle_worker(now, worker, WorkerEvent::Load(report));
        let listed = self.0.iter().filter(|call| lists_waiting || call.began_ms.is_some());
        let running = &Vec::from_iter(BTreeSet::from_iter(listed.map(|call| call.adapter.to_owned())));
        let slots = SLOTS as u32;
        routing.handle_worker(now, worker, WorkerEvent::AdapterSlots { slots, running });
    }
}

/// The number of requests that find no slot, in the router or in their engine. One arrives every 100 ms.
fn waits(seed: u64, lists_waiting: bool) -> u64 {
    let mut fleet = workers(4);
    for facts in &mut fleet {
        facts.adapters = ADAPTERS.map(str::to_owned).into();
    }
    let (mut routing, mut random) = (core(seed, &fleet), SmallRng::seed_from_u64(seed));
    let (mut engines, mut waits) = (<[Engine; 4]>::default(), 0);
    for ms in (0..100 * REQUESTS).step_by(10) {
        let now = Micros::from_ms(ms);
        for (engine, facts) in engines.iter_mut().zip(&fleet) {
            engine.step(ms, &mut routing);
            if ms % 250 == 0 {
                engine.report(now, facts.worker, lists_waiting, &mut routing);
            }
        }
        if ms % 100 != 0 {
            continue;
        }
        let adapter = ADAPTERS[random.random_range(0..ADAPTERS.len())];
        let facts = RequestFacts {
            adapter,
            expected_output: 4,
            max_output: 4,
            ..request(200)
        };
        match routing.handle_request(
            now,
            &facts,
            &|_| Reuse::default(),
            RequestEvent::Arrived(Claim::default()),
        ) {
            Action::Send(sent) => {
                let engine = &mut engines[sent.decision.prefill_worker().0 as usize];
                let has_slot = engine.has_slot(adapter);
                waits += u64::from(!has_slot);
                engine.0.push(Call {
                    adapter,
                    ticket: sent.ticket,
                    began_ms: has_slot.then_some(ms),
                });
            }
            Action::Wait(id, _) => waits += u64::from(routing.withdraw(now, id)),
            refused => panic!("{refused:?}"),
        }
    }
    waits
}

#[test]
fn few_requests_wait_for_a_slot() {
    for lists_waiting in [true, false] {
        let waits = Vec::from_iter((1..=20).map(|seed| waits(seed, lists_waiting)));
        assert!(waits.iter().all(|waits| *waits <= REQUESTS / 5), "{waits:?}");
    }
}
