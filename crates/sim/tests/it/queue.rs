//! Queues of several routers under overload, with adapters, fairness ids, classes, a tier, and engines and routers that come and go.

use cairn_fleet::engine_model::{CpuStorePolicy, CpuTierConfig, ModelConfig, Timing};
use cairn_routing::{Claim, DISPATCH_INTERVAL, Demand, Micros};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::scenario::seeds;
use crate::world::{Call, Engine, Outcome, Request, Settings, World, keys};

const CAPACITY: u32 = 64_000;
const BLOCK: u32 = 64;
/// Time in which the queue has to follow a change: a frame's lifetime, and one update.
const AT_ONCE: Micros = Micros::from_ms(1_500);
/// Time after which an idle engine that counts as slow gets a request again.
const UNTIL_PROBE: Micros = Micros::from_ms(15_000);

struct User {
    conversation: u64,
    tokens: u32,
    turns_left: u32,
    adapter: &'static str,
    claim: Claim,
    /// The time of the user's next request, unless a `call` is open.
    due: Micros,
    call: Option<usize>,
}

/// More conversations than the caches hold.
struct Chats {
    world: World,
    random: SmallRng,
    users: Vec<User>,
}

fn model() -> ModelConfig {
    ModelConfig {
        block_size: BLOCK,
        gpu_blocks: CAPACITY / BLOCK + 1,
        timing: Timing {
            step_base_s: 0.02,
            prefill_token_s: 200e-6,
            ..Timing::default()
        },
        ..ModelConfig::default()
    }
}

impl Chats {
    fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let routers = random.random_range(1..=3);
        let (has_ids, has_classes, with_adapter) = (
            random.random_bool(0.5),
            random.random_bool(0.5),
            random.random_range(0..20),
        );
        let user = |number: u64| User {
            conversation: number,
            tokens: 3_000,
            turns_left: 20,
            adapter: if number < with_adapter { "sql" } else { "" },
            claim: Claim {
                tenant: number * u64::from(has_ids),
                class: i32::from(has_classes) * (number % 3) as i32,
                ..Claim::default()
            },
            due: Micros::from_ms(number * 200),
            call: None,
        };
        let mut chats = Self {
            world: World::new(&Settings {
                seed,
                routers,
                ..Settings::default()
            }),
            random,
            users: (0..96).map(user).collect(),
        };
        chats.add_engines(3);
        chats.world.change(0, |facts| facts.adapters = vec!["sql".to_owned()]);
        chats
    }

    fn add_engines(&mut self, count: usize) {
        for _ in 0..count {
            self.world
                .add_engine(model(), |facts| facts.capacity_tokens = CAPACITY.into());
        }
    }

    /// Gives an engine a CPU tier that holds all conversations.
    fn add_tier(&mut self, engine: usize) {
        let cpu = Some(CpuTierConfig {
            blocks: 20 * CAPACITY / BLOCK,
            store: CpuStorePolicy::OnStore,
        });
        self.world.reset(engine, ModelConfig { cpu, ..model() });
        self.world.change(engine, |facts| facts.has_tier = true);
    }

    fn send(&mut self, user: usize, router: usize) {
        let user = &mut self.users[user];
        let request = Request {
            keys: keys(user.conversation, user.tokens / BLOCK),
            tokens: user.tokens,
            output: 1,
            max_tokens: Some(1),
            streamed: true,
            adapter: user.adapter.to_owned(),
            claim: user.claim,
            ..Request::default()
        };
        user.call = Some(self.world.send(router, request));
    }

    /// Users whose requests have failed send them again at once.
    fn read_responses(&mut self) {
        for user in &mut self.users {
            let Some(id) = user.call.take_if(|id| self.world.calls[*id].ended.is_some()) else {
                continue;
            };
            match self.world.calls[id].outcome().unwrap() {
                Outcome::Refused(refusal) => panic!("a request that an engine can serve is refused: {refusal:?}"),
                Outcome::Failed | Outcome::Left | Outcome::Aborted => continue,
                Outcome::Served { .. } => {}
            }
            (user.turns_left, user.tokens) = (
                user.turns_left - 1,
                user.tokens + self.random.random_range(BLOCK..3 * BLOCK),
            );
            if user.turns_left == 0 {
                (user.conversation, user.tokens) = (user.conversation + 1_000, self.random.random_range(2_000..5_000));
                user.turns_left = self.random.random_range(10..30);
            }
            user.due = self
                .world
                .now
                .plus(Micros::from_ms(self.random.random_range(200..3_000)));
        }
    }

    fn run(&mut self, time: Micros) {
        for _ in 0..time.0 / DISPATCH_INTERVAL.0 {
            self.read_responses();
            for user in 0..self.users.len() {
                if self.users[user].call.is_none() && self.users[user].due <= self.world.now {
                    let router = self.random.random_range(0..self.world.routers.len());
                    self.send(user, router);
                }
            }
            self.world.run(DISPATCH_INTERVAL);
            for call in std::mem::take(&mut self.world.decided)
                .into_iter()
                .map(|id| &self.world.calls[id])
            {
                assert!(
                    call.sent
                        .is_some_and(|(_, engine)| self.world.engines[engine].suits(&call.request)),
                    "{call}"
                );
            }
            self.check_idle_engines();
        }
        assert_eq!(self.world.spun, None);
    }

    /// Apart from the working set, a request without a cached prefix doesn't wait while an engine that suits it is idle.
    /// `docs/queue.md` states both exceptions.
    fn check_idle_engines(&self) {
        let World { now, engines, .. } = &self.world;
        for call in self.waiting().filter(|call| now.since(call.arrived) > AT_ONCE) {
            let is_idle = |engine: &Engine| engine.idle_for(*now) > AT_ONCE && engine.suits(&call.request);
            let is_wasted = |engine: &Engine| is_idle(engine) && !self.seems_slow_after_evictions(call.router, engine);
            if let Some(idle) = engines.iter().position(is_wasted) {
                let is_cached = engines.iter().any(|engine| engine.reuse(&call.request).tokens() > 0);
                assert!(
                    is_cached || self.world.is_held(call),
                    "engine {idle} idles at {now:?}, and {call} waits"
                );
            }
        }
    }

    /// An engine that evicts the prefixes of its waiting prompts takes longer than the router expects. It can then count as slow until
    /// its next probe, and so idle for 15 s while requests wait for other engines.
    fn seems_slow_after_evictions(&self, router: usize, engine: &Engine) -> bool {
        let now = self.world.now;
        let condition = self.world.routers[router].status(now).condition(engine.facts.worker);
        condition.slowdown.is_some() && condition.hits.shorter() > 0 && engine.idle_for(now) < UNTIL_PROBE.plus(AT_ONCE)
    }

    fn waiting(&self) -> impl Iterator<Item = &Call> {
        (0..self.world.routers.len()).flat_map(|router| self.world.waiting(router))
    }

    fn held(&self) -> usize {
        self.waiting().filter(|call| self.world.is_held(call)).count()
    }

    fn demand(&mut self) -> Demand {
        self.world.routers[0].demand(self.world.now)
    }

    fn limit(&mut self) -> Option<u64> {
        self.demand().working_set_limit
    }
}

#[test]
fn request_that_may_be_a_later_turn_is_not_held() {
    let mut chats = Chats::new(0);
    chats.run(Micros::from_ms(60_000));
    let held = chats.held();
    for (is_unrecognised, more) in [(true, 0), (false, 1)] {
        chats.users.push(User {
            conversation: u64::from(u32::MAX) + more as u64,
            tokens: 5_000,
            turns_left: 1,
            adapter: "",
            claim: Claim {
                is_unrecognised,
                ..Claim::default()
            },
            due: Micros(0),
            call: None,
        });
        chats.send(chats.users.len() - 1, 0);
        assert_eq!(chats.held(), held + more);
    }
}

#[test]
fn requests_wait_only_for_what_they_need_and_the_queue_follows_the_fleet() {
    for seed in seeds("CHATS", 0..3) {
        let mut chats = Chats::new(seed);
        chats.run(Micros::from_ms(60_000));
        assert!(
            chats.held() > 10 && chats.limit().is_some(),
            "seed {seed}: {}",
            chats.held()
        );
        if chats.world.routers.len() > 1 {
            chats.world.kill_router();
            chats.run(AT_ONCE);
            let demand = chats.demand();
            assert!(
                demand.workers_for_working_set < 14.0,
                "seed {seed}: a request counts twice: {demand:?}"
            );
        }
        // The adapter comes to another engine, and the third engine leaves.
        chats.world.change(1, |facts| facts.adapters = vec!["sql".to_owned()]);
        chats.world.change(2, |facts| facts.draining = true);
        chats.run(AT_ONCE);
        assert!(
            chats.limit().is_some_and(|limit| limit < u64::from(2 * CAPACITY)),
            "seed {seed}"
        );
        chats.run(Micros::from_ms(10_000));
        let needed = chats.demand().workers_for_working_set;
        if seed % 2 == 0 {
            chats.add_engines(16);
        } else {
            (0..2).for_each(|engine| chats.add_tier(engine));
        }
        chats.run(AT_ONCE);
        assert_eq!((chats.held(), chats.limit()), (0, None), "seed {seed}");
        chats.run(Micros::from_ms(20_000));
        let after = chats.demand().workers_for_working_set;
        assert!(after < 1.25 * needed, "seed {seed}: {needed}, then {after}");
    }
}
