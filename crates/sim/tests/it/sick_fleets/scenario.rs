//! Sends steady traffic to a fleet, and makes its engines sick as a plan says.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::Micros;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::world::{Call, Request, Settings, TICK, World, keys, seconds};

const BLOCK: u32 = 16;
const PREFIX_TOKENS: u32 = 2_000;
const LOOK_INTERVAL: Micros = Micros::from_ms(250);
const DURATION: Micros = seconds(180);

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Fault {
    /// The scheduler stands still, and health checks pass.
    Hang,
    /// The whole process stands still.
    Freeze,
    Slow(f64),
    /// Every request gets status 503.
    Reject,
    /// This share of the requests gets status 500.
    Fail(f64),
    /// It hangs for 8 of every 20 seconds.
    FlapHang,
    /// It is down for 5 of every 25 seconds.
    FlapCrash,
    /// It serves, and health checks fail.
    FailChecks,
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub engines: usize,
    pub requests_per_s: f64,
    /// Each begins at its second on the healthy engine that has had the most requests.
    pub faults: Vec<(u64, Fault)>,
    /// Whether the healthy engines are drained and restarted one after the other, with a greater `max_model_len`.
    pub rolls: bool,
    pub routers: usize,
    pub streamed: bool,
    /// Number of system prompts; 0 if all prompts are unique.
    pub prefixes: u64,
    pub output: u32,
    /// Whether requests name their `max_tokens`.
    pub has_limit: bool,
    pub has_agents: bool,
}

#[derive(Debug, Default)]
pub struct Outcome {
    pub requests: u32,
    pub failed: u32,
    /// Time to the first byte. Failed requests count with the client's timeout.
    pub p90_s: f64,
    /// How often a router considered a worker stalled or slow.
    pub avoided: u32,
}

struct Scenario<'a> {
    plan: &'a Plan,
    world: World,
    /// By engine: its fault, and the second at which that began.
    faults: Vec<Option<(u64, Fault)>>,
    timeout: Micros,
    avoided: u32,
}

pub fn run(plan: &Plan, policy: &'static str) -> Outcome {
    let mut scenario = Scenario::new(plan, policy, Micros::from_ms(8_000 + 100 * u64::from(plan.output)));
    let mut arrivals = SmallRng::seed_from_u64(!plan.seed);
    while scenario.world.now < DURATION {
        if arrivals.random_bool(plan.requests_per_s * TICK.ms() / 1e3) {
            let prefix = (plan.prefixes > 0).then(|| arrivals.random_range(0..plan.prefixes));
            let output = arrivals.random_range(plan.output / 2..=plan.output * 3 / 2);
            scenario.arrive(prefix, PREFIX_TOKENS + arrivals.random_range(50..400), output);
        }
        scenario.tick();
    }
    scenario.finish()
}

/// One request that isn't streamed, whose prefill takes a minute.
pub fn run_long_request(has_agents: bool) -> Outcome {
    let plan = Plan {
        seed: 0,
        engines: 2,
        requests_per_s: 0.0,
        faults: Vec::new(),
        rolls: false,
        routers: 1,
        streamed: false,
        prefixes: 0,
        output: 0,
        has_limit: false,
        has_agents,
    };
    let mut scenario = Scenario::new(&plan, "kv", Micros(u64::MAX));
    scenario.arrive(None, 230_000, 68_000);
    scenario.finish()
}

impl<'a> Scenario<'a> {
    fn new(plan: &'a Plan, policy: &'static str, timeout: Micros) -> Self {
        let mut world = World::new(&Settings {
            seed: plan.seed,
            routers: plan.routers,
            policy: crate::world::policy(policy),
            has_agents: plan.has_agents,
            ..Settings::default()
        });
        let config = ModelConfig {
            gpu_blocks: 20_001,
            max_model_len: 300_000,
            timing: Timing::llama_70b_8gpu(),
            ..ModelConfig::default()
        };
        for _ in 0..plan.engines {
            world.add_engine(config, |facts| facts.max_model_len = if plan.rolls { 2_600 } else { 0 });
        }
        let mut scenario = Self {
            plan,
            world,
            faults: vec![None; plan.engines],
            timeout,
            avoided: 0,
        };
        scenario.apply_faults();
        scenario
    }

    fn finish(mut self) -> Outcome {
        while !self.world.open.is_empty() {
            self.tick();
        }
        assert!(self.world.routers.iter().all(|router| router.is_empty()));
        let wait = |call: &Call| match call.first_byte {
            Some(at) if call.is_served() => at.since(call.arrived),
            _ => self.timeout,
        };
        let mut waits: Vec<Micros> = self.world.calls.iter().map(wait).collect();
        waits.sort_unstable();
        Outcome {
            requests: waits.len() as u32,
            failed: self.world.calls.iter().filter(|call| !call.is_served()).count() as u32,
            p90_s: waits[waits.len() * 9 / 10].ms() / 1e3,
            avoided: self.avoided,
        }
    }

    fn arrive(&mut self, prefix: Option<u64>, tokens: u32, output: u32) {
        let id = self.world.calls.len();
        let mut prompt = prefix.map_or_else(Vec::new, |prefix| keys(prefix, PREFIX_TOKENS / BLOCK));
        prompt.extend(keys(1_000 + id as u64, tokens / BLOCK - prompt.len() as u32));
        let request = Request {
            keys: prompt,
            tokens,
            output,
            max_tokens: self.plan.has_limit.then_some(output),
            streamed: self.plan.streamed,
            timeout: Some(self.timeout),
            ..Request::default()
        };
        self.world.send(id % self.plan.routers, request);
    }

    fn tick(&mut self) {
        self.world.tick();
        if self.world.is_due(seconds(1)) {
            self.apply_faults();
        }
        let world = &self.world;
        for router in world.routers.iter().filter(|_| world.is_due(LOOK_INTERVAL)) {
            let avoided = world
                .engines
                .iter()
                .filter(|engine| router.avoids(world.now, engine.facts.worker));
            self.avoided += avoided.count() as u32;
        }
    }

    fn apply_faults(&mut self) {
        let second = self.world.now.0 / 1_000_000;
        for fault in self.plan.faults.iter().filter(|(start, _)| *start == second) {
            let healthy = (0..self.plan.engines).filter(|at| self.faults[*at].is_none());
            let busiest = healthy.max_by_key(|at| self.world.engines[*at].received).unwrap();
            self.faults[busiest] = Some(*fault);
        }
        for at in 0..self.plan.engines {
            let (age, fault) = self.faults[at].map_or((0, None), |(start, fault)| (second - start, Some(fault)));
            let rolled = (self.plan.rolls && fault.is_none()).then(|| second.wrapping_sub(40 + 15 * at as u64));
            let is_down = (fault == Some(Fault::FlapCrash) && age % 25 < 5) || matches!(rolled, Some(10..14));
            let is_frozen = fault == Some(Fault::Freeze);
            let engine = &mut self.world.engines[at];
            match fault {
                Some(Fault::Hang | Fault::Freeze) => (engine.hangs, engine.is_frozen) = (true, is_frozen),
                Some(Fault::FlapHang) => engine.hangs = age % 20 < 8,
                Some(Fault::Slow(factor)) => engine.model.set_slowdown(factor),
                Some(Fault::Reject) => engine.errors = Some((503, 1.0)),
                Some(Fault::Fail(share)) => engine.errors = Some((500, share)),
                Some(Fault::FlapCrash | Fault::FailChecks) | None => {}
            }
            self.world.change(at, |facts| {
                facts.draining = matches!(rolled, Some(0..10));
                facts.fails_checks = (is_frozen && age >= 5) || (fault == Some(Fault::FailChecks) && age >= 2);
                facts.healthy = !(is_down || (is_frozen && age >= 16));
                if rolled == Some(10) {
                    facts.max_model_len = 8_192;
                }
            });
            if is_down {
                self.world.kill(at);
            }
        }
    }
}
