//! Queues of several routers under overload, with adapters, fairness ids, classes, a tier, and engines and routers that come and go.
//!
//! The engines compute one prompt at a time, and drop the conversation that was used longest ago.

use std::collections::{BTreeMap, VecDeque};

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_routing::{
    Admission, Claim, DISPATCH_INTERVAL, Ending, Micros, QueueId, RequestFacts, Reuse, RouterName, Routing,
    RoutingConfig, Ticket, WaitReason, Waiting, WorkerFacts,
};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

const POOL: &str = "pool";
const CAPACITY: u32 = 64_000;
const BLOCK: u32 = 64;
/// Time in which the queue has to follow a change: a frame's lifetime, and one update.
const AT_ONCE: Micros = Micros::from_ms(1_500);

struct User {
    conversation: u64,
    tokens: u32,
    turns_left: u32,
    adapter: &'static str,
    claim: Claim,
    /// When it sends its next request; `None` while it waits for a response.
    due: Option<Micros>,
}

#[derive(Default)]
struct Engine {
    facts: Option<WorkerFacts>,
    /// Conversations with their tokens, the latest last.
    cached: VecDeque<(u64, u32)>,
    /// End of the prefill, user, router and ticket.
    requests: VecDeque<(Micros, usize, usize, Ticket)>,
    idle_since: Micros,
}

impl Engine {
    fn reuse(&self, conversation: u64) -> u32 {
        self.cached
            .iter()
            .find(|(id, _)| *id == conversation)
            .map_or(0, |(_, tokens)| *tokens)
    }

    fn suits(&self, user: &User) -> bool {
        let has_adapter = |facts: &WorkerFacts| user.adapter.is_empty() || !facts.adapters.is_empty();
        self.facts.as_ref().is_some_and(has_adapter)
    }
}

struct World {
    random: SmallRng,
    now: Micros,
    users: Vec<User>,
    engines: Vec<Engine>,
    routers: Vec<Routing>,
    /// Number of the first routers that still run.
    running: usize,
    /// By router and place: the user, and since when it waits.
    waiting: BTreeMap<(usize, QueueId), (usize, Micros)>,
    has_tier: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let router = |number| RoutingConfig {
            router: RouterName(format!("router-{number}")),
            boot: 1,
            seed: seed + number,
            identity_seed: seed,
        };
        let running = random.random_range(1..=3);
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
            due: Some(Micros::from_ms(number * 200)),
        };
        let mut world = Self {
            random,
            now: Micros(0),
            users: (0..96).map(user).collect(),
            engines: Vec::new(),
            routers: (0..running as u64)
                .map(|number| Routing::new(router(number)).unwrap())
                .collect(),
            running,
            waiting: BTreeMap::new(),
            has_tier: false,
        };
        world.add_engines(3);
        world.change(0, |facts| facts.adapters = vec!["sql".to_owned()]);
        world
    }

    fn add_engines(&mut self, count: usize) {
        for _ in 0..count {
            let mut facts = WorkerFacts::new(WorkerId(self.engines.len() as u32), POOL);
            facts.capacity_tokens = CAPACITY.into();
            self.engines.push(Engine {
                facts: Some(facts),
                ..Engine::default()
            });
            self.change(self.engines.len() - 1, |_| {});
        }
    }

    fn change(&mut self, engine: usize, change: impl FnOnce(&mut WorkerFacts)) {
        let engine = &mut self.engines[engine];
        let facts = engine.facts.as_mut().unwrap();
        change(facts);
        engine.idle_since = self.now;
        for router in &mut self.routers {
            router.set_worker(self.now, facts.clone());
        }
    }

    fn decide(&mut self, number: usize, at: usize, turn: Option<(Waiting, Micros)>) {
        let (user, now, router) = (&self.users[number], self.now, &mut self.routers[at]);
        let key =
            |depth: u32| BlockKey((user.conversation << 20 | u64::from(depth)).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let keys: Vec<BlockKey> = (1..=user.tokens / BLOCK).map(key).collect();
        let request = RequestFacts {
            pool: POOL,
            adapter: user.adapter,
            prompt_tokens: user.tokens,
            block_tokens: BLOCK,
            keys: &keys,
            expected_output: 1,
            streamed: true,
            ..RequestFacts::default()
        };
        let reuse = |worker: WorkerId| Reuse {
            gpu: self.engines[worker.0 as usize].reuse(user.conversation),
            ..Reuse::default()
        };
        let admission = match &turn {
            Some((waiting, _)) => router.examine(now, waiting, &request, &reuse),
            None => router.offer(now, &request, &reuse, user.claim),
        };
        match admission {
            Admission::Wait(id, _) => {
                self.waiting
                    .insert((at, id), (number, turn.map_or(now, |(_, since)| since)));
            }
            Admission::Refuse(refusal) => panic!("a request that an engine can serve is refused: {refusal:?}"),
            Admission::Send(decision) => {
                let engine = &mut self.engines[decision.prefill_worker().0 as usize];
                assert!(engine.suits(user));
                let new = user.tokens - engine.reuse(user.conversation).min(user.tokens);
                let start = engine.requests.back().map_or(now, |last| last.0);
                let ticket = router.reserve(now, &decision, &request).unwrap();
                engine
                    .requests
                    .push_back((start.plus(Micros(20_000 + 200 * u64::from(new))), number, at, ticket));
                engine.cached.retain(|(id, _)| *id != user.conversation);
                engine.cached.push_back((user.conversation, user.tokens));
                while !self.has_tier && engine.cached.iter().map(|(_, tokens)| tokens).sum::<u32>() > CAPACITY {
                    engine.cached.pop_front();
                }
            }
        }
    }

    fn answer(&mut self) {
        for engine in &mut self.engines {
            while engine.requests.front().is_some_and(|request| request.0 <= self.now) {
                let (_, user, at, mut ticket) = engine.requests.pop_front().unwrap();
                self.routers[at].first_token(self.now, &mut ticket);
                ticket.set_output(1);
                self.routers[at].finish(self.now, ticket, Ending::Done { cached_tokens: None }, None);
                engine.idle_since = self.now;
                let user = &mut self.users[user];
                (user.turns_left, user.tokens) = (
                    user.turns_left - 1,
                    user.tokens + self.random.random_range(BLOCK..3 * BLOCK),
                );
                if user.turns_left == 0 {
                    (user.conversation, user.tokens) =
                        (user.conversation + 1_000, self.random.random_range(2_000..5_000));
                    user.turns_left = self.random.random_range(10..30);
                }
                user.due = Some(self.now.plus(Micros::from_ms(self.random.random_range(200..3_000))));
            }
        }
    }

    fn run(&mut self, time: Micros) {
        for _ in 0..time.0 / DISPATCH_INTERVAL.0 {
            self.now = self.now.plus(DISPATCH_INTERVAL);
            self.answer();
            for user in 0..self.users.len() {
                if self.users[user].due.take_if(|due| *due <= self.now).is_some() {
                    let router = self.random.random_range(0..self.running);
                    self.decide(user, router, None);
                }
            }
            for at in 0..self.running {
                while let Some(turn) = self.routers[at].next_waiting(self.now) {
                    let (user, since) = self.waiting.remove(&(at, turn.id)).unwrap();
                    self.decide(user, at, Some((turn, since)));
                }
            }
            for from in (0..self.running).filter(|_| self.now.0.is_multiple_of(3 * DISPATCH_INTERVAL.0)) {
                let frame = self.routers[from].frame(self.now);
                for router in &mut self.routers[..self.running] {
                    router.on_router_frame(self.now, &frame);
                }
            }
            self.check_idle_engines();
        }
    }

    /// Rule 1: apart from the working set, a request without a cached prefix doesn't wait while an engine that suits it is idle.
    fn check_idle_engines(&self) {
        for (&(at, id), &(user, since)) in &self.waiting {
            let user = &self.users[user];
            let is_idle =
                |engine: &Engine| engine.requests.is_empty() && self.now.since(engine.idle_since.max(since)) > AT_ONCE;
            let is_cold = self.engines.iter().all(|engine| engine.reuse(user.conversation) == 0);
            let idle = self
                .engines
                .iter()
                .position(|engine| engine.suits(user) && is_idle(engine));
            let is_for_engines = self.routers[at].wait_reason(POOL, id) == Some(WaitReason::Busy);
            assert!(
                !(is_for_engines && is_cold && idle.is_some()),
                "engine {idle:?} idles at {:?}",
                self.now
            );
        }
    }

    fn held(&self) -> usize {
        let is_held =
            |(at, id): &&(usize, QueueId)| self.routers[*at].wait_reason(POOL, *id) == Some(WaitReason::WorkingSet);
        self.waiting.keys().filter(is_held).count()
    }

    fn limit(&mut self) -> Option<u64> {
        self.routers[0].demand(self.now, POOL).working_set_limit
    }

    /// The last router ends. Its clients go to the others.
    fn stop_router(&mut self) {
        self.running -= 1;
        for (_, (user, _)) in self
            .waiting
            .split_off(&self.waiting.keys().copied().find(|key| key.0 == self.running).unwrap())
        {
            self.users[user].due = Some(self.now);
        }
    }
}

#[test]
fn request_that_may_be_a_later_turn_is_not_held() {
    let mut world = World::new(0);
    world.run(Micros::from_ms(60_000));
    let held = world.held();
    for (is_unrecognised, more) in [(true, 0), (false, 1)] {
        world.users.push(User {
            conversation: u64::from(u32::MAX) + more as u64,
            tokens: 5_000,
            turns_left: 1,
            adapter: "",
            claim: Claim {
                is_unrecognised,
                ..Claim::default()
            },
            due: None,
        });
        world.decide(world.users.len() - 1, 0, None);
        assert_eq!(world.held(), held + more);
    }
}

#[test]
fn requests_wait_only_for_what_they_need_and_the_queue_follows_the_fleet() {
    for seed in 0..24 {
        let mut world = World::new(seed);
        world.run(Micros::from_ms(60_000));
        assert!(
            world.held() > 10 && world.limit().is_some(),
            "seed {seed}: {}",
            world.held()
        );
        if world.running > 1 {
            world.stop_router();
            world.run(AT_ONCE);
            let demand = world.routers[0].demand(world.now, POOL);
            assert!(
                demand.workers_for_working_set < 14.0,
                "seed {seed}: a request counts twice: {demand:?}"
            );
        }
        // The adapter comes to another engine, and the third engine leaves.
        world.change(1, |facts| facts.adapters = vec!["sql".to_owned()]);
        world.change(2, |facts| facts.draining = true);
        world.engines[2].facts = None;
        world.run(AT_ONCE);
        assert!(
            world.limit().is_some_and(|limit| limit < u64::from(2 * CAPACITY)),
            "seed {seed}"
        );
        world.run(Micros::from_ms(10_000));
        let needed = world.routers[0].demand(world.now, POOL).workers_for_working_set;
        if seed % 2 == 0 {
            world.add_engines(16);
        } else {
            world.has_tier = true;
            (0..2).for_each(|engine| world.change(engine, |facts| facts.has_tier = true));
        }
        world.run(AT_ONCE);
        assert_eq!((world.held(), world.limit()), (0, None), "seed {seed}");
        world.run(Micros::from_ms(20_000));
        let after = world.routers[0].demand(world.now, POOL).workers_for_working_set;
        assert!(after < 1.25 * needed, "seed {seed}: {needed}, then {after}");
    }
}
