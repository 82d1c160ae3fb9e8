//! Requests of clients that bypass the router fill one engine's KV cache. The cost model must price the wait for free
//! blocks as the engine's scheduler makes it.
#![allow(clippy::print_stderr)]

use std::collections::BTreeMap;

use cairn_fleet::engine_model::{
    Completion, EngineHash, EngineModel, HashedPrompt, Micros, ModelConfig, Output, Request, RequestId, Timing,
};
use cairn_index::WorkerId;
use cairn_routing::{Ending, LoadReport, RequestFacts, Reuse, RouterName, Routing, RoutingConfig, Ticket, WorkerFacts};

const POOL: &str = "pool";
/// Time between two calls of the engines: shorter than their shortest step.
const TICK: Micros = Micros(5_000);
/// As agents report by default.
const REPORT_INTERVAL: u64 = 500_000;
const ENGINES: u32 = 3;
/// Requests that are routed in a test.
const REQUESTS: u64 = 40;

/// What clients send to the first engine without the router.
#[derive(Clone, Copy)]
struct Bypass {
    /// Requests that are always in flight.
    clients: u64,
    prompt: u32,
    output: u32,
}

/// A request that was routed.
struct Routed {
    worker: u32,
    at: Micros,
    /// Estimated time until the prefill starts on the first engine, whether it was chosen or not.
    estimate_us: u64,
    ttft_us: Option<u64>,
    ticket: Option<Ticket>,
}

struct World {
    engines: Vec<EngineModel>,
    routing: Routing,
    bypass: Bypass,
    routed: BTreeMap<u64, Routed>,
    next_id: u64,
    now: Micros,
}

fn time(at: Micros) -> cairn_routing::Micros {
    cairn_routing::Micros(at.0)
}

impl World {
    fn new(bypass: Bypass) -> Self {
        let config = ModelConfig {
            tokens_in_events: false,
            every_token: false,
            timing: Timing::llama_70b_8gpu(),
            ..ModelConfig::default()
        };
        let mut routing = Routing::new(RoutingConfig {
            router: RouterName("router".to_owned()),
            boot: 1,
            seed: 1,
            identity_seed: 1,
        })
        .unwrap();
        for worker in 0..ENGINES {
            let mut facts = WorkerFacts::new(WorkerId(worker), POOL);
            facts.capacity_tokens = u64::from(config.gpu_blocks - 1) * u64::from(config.block_size);
            routing.set_worker(time(Micros(0)), facts);
        }
        let mut world = Self {
            engines: (0..ENGINES).map(|_| EngineModel::new(config).unwrap()).collect(),
            routing,
            bypass,
            routed: BTreeMap::new(),
            next_id: 1,
            now: Micros(0),
        };
        for _ in 0..bypass.clients {
            // Started one after the other, so that they don't end at the same time.
            world.advance(Micros(u64::from(bypass.output) * 30_000 / bypass.clients));
            world.submit_bypassing();
        }
        world
    }

    fn submit(&mut self, engine: usize, prompt: u32, output: u32) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let hashes = (0..u64::from(prompt / 16))
            .map(|block| EngineHash(id << 24 | block))
            .collect();
        let prompt = HashedPrompt { tokens: prompt, hashes };
        let completion = Completion::Seeded { seed: id, len: output };
        let request = Request::from_hashes(RequestId(id), prompt, completion);
        let engine = &mut self.engines[engine];
        engine.submit(self.now, request).unwrap();
        id
    }

    fn submit_bypassing(&mut self) {
        // Lengths from half to one and a half times the mean.
        let vary = |mean: u32, seed: u64| mean / 2 + (seed.wrapping_mul(2_654_435_761) >> 7) as u32 % mean.max(1);
        let (prompt, output) = (
            vary(self.bypass.prompt, self.next_id),
            vary(self.bypass.output, self.next_id + 77),
        );
        self.submit(0, prompt, output.max(1));
    }

    fn report(&mut self) {
        for (worker, engine) in self.engines.iter().enumerate() {
            let gauges = engine.gauges();
            let report = LoadReport {
                running: gauges.running as u32,
                waiting: gauges.waiting as u32,
                kv_usage: gauges.kv_usage as f32,
                age: cairn_routing::Micros(0),
                generated_tokens: None,
            };
            self.routing
                .on_load_report(time(self.now), WorkerId(worker as u32), &report);
        }
    }

    fn on_output(&mut self, output: &Output) {
        let now = time(output.at);
        let Some(routed) = self.routed.get_mut(&output.id.0) else {
            if output.finish.is_some() {
                self.submit_bypassing();
            }
            return;
        };
        if routed.ttft_us.is_none() {
            routed.ttft_us = Some(output.at.since(routed.at).0);
            self.routing.first_token(now, routed.ticket.as_mut().unwrap());
        }
        if output.finish.is_some() {
            let ending = Ending::Done { cached_tokens: None };
            self.routing.finish(now, routed.ticket.take().unwrap(), ending, None);
        }
    }

    fn advance(&mut self, span: Micros) {
        let end = self.now.plus(span);
        while self.now < end {
            let before = self.now.0 / REPORT_INTERVAL;
            self.now = self.now.plus(TICK);
            let now = self.now;
            let outcomes: Vec<_> = self.engines.iter_mut().map(|engine| engine.step(now)).collect();
            for output in outcomes.iter().flat_map(|outcome| &outcome.outputs) {
                self.on_output(output);
            }
            if self.now.0 / REPORT_INTERVAL != before {
                self.report();
            }
        }
    }

    /// Routes a request; `only` leaves one engine.
    fn route(&mut self, prompt: u32, output: u32, only: Option<u32>) {
        let excluded: Vec<WorkerId> = (0..ENGINES)
            .filter(|w| only.is_some_and(|only| only != *w))
            .map(WorkerId)
            .collect();
        let facts = RequestFacts {
            streamed: true,
            pool: POOL,
            prompt_tokens: prompt,
            block_tokens: 16,
            expected_output: 256,
            excluded: &excluded,
            ..RequestFacts::default()
        };
        let none = |_: WorkerId| Reuse::default();
        let choice = self.routing.decide(time(self.now), &facts, &none).unwrap();
        let estimate_us = choice.candidates()[0].terms.queue_us;
        let ticket = self.routing.reserve(time(self.now), &choice, &facts).unwrap();
        let worker = choice.prefill_worker().0;
        let id = self.submit(worker as usize, prompt, output);
        let routed = Routed {
            worker,
            at: self.now,
            estimate_us,
            ttft_us: None,
            ticket: Some(ticket),
        };
        self.routed.insert(id, routed);
    }
}

/// Means over the routed requests.
struct Outcome {
    /// Estimated time until the prefill starts on the first engine.
    estimate_us: u64,
    ttft_us: u64,
    /// Requests that the first engine got.
    on_first: usize,
}

/// Routes one request per second while other clients use the first engine.
fn route_beside(bypass: Bypass, prompt: u32, only: Option<u32>) -> Outcome {
    let mut world = World::new(bypass);
    world.advance(Micros(20_000_000));
    for _ in 0..REQUESTS {
        world.advance(Micros(1_000_000));
        world.route(prompt, 200, only);
    }
    world.advance(Micros(60_000_000));
    let mean = |value: fn(&Routed) -> u64| world.routed.values().map(value).sum::<u64>() / REQUESTS;
    Outcome {
        estimate_us: mean(|routed| routed.estimate_us),
        ttft_us: mean(|routed| routed.ttft_us.unwrap()),
        on_first: world.routed.values().filter(|routed| routed.worker == 0).count(),
    }
}

/// About sixty requests of 2,150 tokens fill the cache, or thirteen of 10,250.
#[test]
fn estimated_wait_for_memory_is_that_of_the_engine() {
    for (clients, prompt, output) in [
        (60, 2_000, 300),
        (65, 2_000, 300),
        (80, 2_000, 300),
        (120, 2_000, 300),
        (20, 10_000, 500),
    ] {
        let bypass = Bypass {
            clients,
            prompt,
            output,
        };
        let outcome = route_beside(bypass, 200, Some(0));
        let ratio = outcome.estimate_us as f64 / outcome.ttft_us as f64;
        eprintln!(
            "{clients} clients: {} ms, {ratio:.2} of it estimated",
            outcome.ttft_us / 1_000
        );
        assert!((0.6..1.6).contains(&ratio), "{clients} clients: {ratio}");
    }
}

#[test]
fn engine_with_a_full_cache_gets_no_requests_while_others_are_idle() {
    for prompt in [200, 1_000, 4_000, 8_000] {
        let bypass = Bypass {
            clients: 57,
            prompt: 2_000,
            output: 300,
        };
        let outcome = route_beside(bypass, prompt, None);
        assert_eq!(outcome.on_first, 0, "prompts of {prompt} tokens");
    }
}
