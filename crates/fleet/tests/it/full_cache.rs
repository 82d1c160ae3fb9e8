//! Requests of clients that bypass the router fill one engine's KV cache. The cost model must price the wait for free
//! blocks that the engine's scheduler causes.
#![allow(clippy::print_stderr)]

use cairn_fleet::engine_model::{Micros, ModelConfig, Timing};
use cairn_fleet::{Request, Settings, World, keys};

/// Requests that are routed in a test.
const REQUESTS: u64 = 40;

/// The traffic that clients send to the first engine without the router.
#[derive(Clone, Copy)]
struct Bypass {
    /// Requests that are always in flight.
    clients: u64,
    prompt: u32,
    output: u32,
}

struct Bypassed {
    world: World,
    bypass: Bypass,
    /// The calls that the test has sent in addition.
    own: Vec<usize>,
}

impl Bypassed {
    fn new(bypass: Bypass, engines: usize) -> Self {
        let mut world = World::new(&Settings {
            queue: None,
            // As agents report by default.
            report_interval: Micros::from_ms(500),
            ..Settings::default()
        });
        let config = ModelConfig {
            timing: Timing::llama_70b_8gpu(),
            ..ModelConfig::default()
        };
        let capacity_tokens = u64::from(config.gpu_blocks - 1) * u64::from(config.block_size);
        for _ in 0..engines {
            world.add_engine(config, |facts| facts.capacity_tokens = capacity_tokens);
        }
        let own = Vec::new();
        let mut fleet = Self { world, bypass, own };
        for _ in 0..bypass.clients {
            // Started one after the other, so that the requests don't end at the same time.
            fleet.advance(Micros(u64::from(bypass.output) * 30_000 / bypass.clients));
            fleet.send_bypassing();
        }
        fleet
    }

    fn request(&self, tokens: u32, output: u32) -> Request {
        Request {
            keys: keys(self.world.calls.len() as u64, tokens / 16),
            tokens,
            output,
            streamed: true,
            ..Request::default()
        }
    }

    fn send_bypassing(&mut self) {
        // Lengths from half to one and a half times the mean.
        let vary = |mean: u32, seed: u64| mean / 2 + (seed.wrapping_mul(2_654_435_761) >> 7) as u32 % mean.max(1);
        let seed = self.world.calls.len() as u64 + 1;
        let request = self.request(vary(self.bypass.prompt, seed), vary(self.bypass.output, seed + 77));
        self.world.send_directly(0, request);
    }

    fn advance(&mut self, span: Micros) {
        let end = self.world.now.plus(span);
        while self.world.step(end) {
            for id in std::mem::take(&mut self.world.ended) {
                if !self.own.contains(&id) {
                    self.send_bypassing();
                }
            }
        }
    }
}

/// Calls `send` once per second while other clients use the first engine.
fn send_beside(bypass: Bypass, engines: usize, mut send: impl FnMut(&mut Bypassed)) -> Bypassed {
    let mut fleet = Bypassed::new(bypass, engines);
    fleet.advance(Micros(20_000_000));
    for _ in 0..REQUESTS {
        fleet.advance(Micros(1_000_000));
        send(&mut fleet);
    }
    fleet.advance(Micros(60_000_000));
    fleet
}

/// The mean estimate of the wait for a short request, and the mean TTFT.
///
/// The router sees no response, and so assumes that a response takes 10 s. A router that learns that time leaves out
/// the prefills of other clients, and estimates only 0.3 to 0.6 of these waits.
fn estimated_and_real_us(bypass: Bypass) -> (u64, u64) {
    let (mut estimate_us, mut measured) = (0, Vec::new());
    let fleet = send_beside(bypass, 1, |fleet| {
        let question = Request {
            timeout: Some(Micros(0)),
            ..fleet.request(200, 200)
        };
        let id = fleet.world.send(0, question);
        estimate_us += fleet.world.calls[id].estimate.queue_us;
        let twin = fleet.world.send_directly(0, fleet.request(200, 200));
        fleet.own.extend([id, twin]);
        measured.push(twin);
    });
    let measured = measured.iter().map(|id| &fleet.world.calls[*id]);
    let ttft_us: u64 = measured
        .map(|call| call.first_byte.unwrap().since(call.arrived).0)
        .sum();
    (estimate_us / REQUESTS, ttft_us / REQUESTS)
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
        let (estimate_us, ttft_us) = estimated_and_real_us(bypass);
        let ratio = estimate_us as f64 / ttft_us as f64;
        eprintln!("{clients} clients: {} ms, {ratio:.2} of it estimated", ttft_us / 1_000);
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
        send_beside(bypass, 3, |fleet| {
            let id = fleet.world.send(0, fleet.request(prompt, 200));
            fleet.own.push(id);
            assert_ne!(fleet.world.calls[id].prefill_engine, 0, "prompts of {prompt} tokens");
        });
    }
}
