//! The queue before engines that compute one prompt at a time.

mod order;

use std::collections::{BTreeMap, VecDeque};

use cairn_index::{WorkerId, WorkerOverlap};
use cairn_routing::{
    Action, Claim, DISPATCH_INTERVAL, Ending, LoadReport, Micros, QueueId, QueueLimits, Refusal, RequestEvent,
    RequestFacts, ResponseEvent, Routing, Sent, Setting, Ticket, WorkerEvent,
};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::fixtures::{Drive, core, keep, request, whole, workers};

const NOTHING_CACHED: &[WorkerOverlap] = &[];
const US_PER_TOKEN: u64 = 100;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Left {
    Sent,
    Deadline,
    Full,
    Withdrawn,
}

struct Bench {
    routing: Routing,
    now: Micros,
    /// Tokens and time of arrival of every request so far.
    requests: Vec<(u32, Micros)>,
    waiting: BTreeMap<QueueId, usize>,
    /// How and when each request left.
    left: BTreeMap<usize, (Left, Micros)>,
    /// The prefills of each engine, with their ends.
    engines: BTreeMap<WorkerId, VecDeque<(Micros, Ticket)>>,
}

impl Bench {
    fn new(engines: u32, limits: QueueLimits) -> Self {
        let mut routing = core(1, &workers(engines));
        routing.configure(Setting::Queue(Some(limits))).unwrap();
        Self {
            routing,
            now: Micros(1),
            requests: Vec::new(),
            waiting: BTreeMap::new(),
            left: BTreeMap::new(),
            engines: BTreeMap::new(),
        }
    }

    fn offer(&mut self, tokens: u32, claim: Claim) -> usize {
        self.requests.push((tokens, self.now));
        let action =
            self.routing
                .handle_request(self.now, &request(tokens), NOTHING_CACHED, RequestEvent::Arrived(claim));
        self.follow(self.requests.len() - 1, action);
        self.requests.len() - 1
    }

    fn follow(&mut self, number: usize, action: Action) {
        let tokens = self.requests[number].0;
        let how = match action {
            Action::Wait(id, _) => return assert_eq!(self.waiting.insert(id, number), None),
            Action::Send(Sent { decision, ticket, .. }) => {
                let engine = self.engines.entry(whole(&decision)).or_default();
                let start = engine.back().map_or(self.now, |(end, _)| *end);
                engine.push_back((start.plus(Micros(u64::from(tokens) * US_PER_TOKEN)), ticket));
                Left::Sent
            }
            Action::Refuse(Refusal::Deadline(_) | Refusal::Shed(_)) => Left::Deadline,
            Action::Refuse(Refusal::Full(_)) => Left::Full,
            other => panic!("{other:?}"),
        };
        assert_eq!(self.left.insert(number, (how, self.now)), None, "it left twice");
    }

    fn tick(&mut self) {
        self.now = self.now.plus(DISPATCH_INTERVAL);
        assert!(self.now < Micros::from_ms(3_600_000), "the test waits for ever");
        for engine in self.engines.values_mut() {
            while engine.front().is_some_and(|(end, _)| *end <= self.now) {
                let (_, mut ticket) = engine.pop_front().unwrap();
                self.routing
                    .handle_response(self.now, &mut ticket, ResponseEvent::FirstToken);
                self.routing.end(self.now, ticket, Ending::Done { cached_tokens: None });
            }
        }
        self.dispatch();
    }

    fn dispatch(&mut self) {
        while let Some(next) = self.routing.next_turn(self.now) {
            let number = self.waiting.remove(&next.id).unwrap();
            let facts = request(self.requests[number].0);
            let action = self
                .routing
                .handle_request(self.now, &facts, NOTHING_CACHED, RequestEvent::Turn(&next));
            self.follow(number, action);
        }
        assert_eq!(self.routing.status(self.now).waiting(), self.waiting.len());
    }

    fn run_until_empty(&mut self) {
        let limit = self.now.plus(Micros::from_ms(600_000));
        while !self.waiting.is_empty() {
            self.tick();
            assert!(self.now < limit, "requests starve");
        }
    }

    fn wait_ms(&self, number: usize) -> u64 {
        self.left[&number].1.since(self.requests[number].1).0 / 1_000
    }
}

fn of_tenant(tenant: u64, weight: u32) -> Claim {
    Claim {
        tenant,
        owner: tenant,
        weight,
        ..Claim::default()
    }
}

#[test]
fn every_request_leaves_exactly_once() {
    for seed in 0..40 {
        let mut random = SmallRng::seed_from_u64(seed);
        let limits = QueueLimits {
            requests: random.random_range(5..400),
            bytes: 1 << 20,
            refuses: random.random(),
            ..QueueLimits::default()
        };
        let mut bench = Bench::new(random.random_range(1..6), limits);
        for _ in 0..300 {
            let claim = Claim {
                class: random.random_range(-1..2),
                deadline: random
                    .random_bool(0.2)
                    .then(|| Micros::from_ms(random.random_range(1..9_000))),
                target: random
                    .random_bool(0.3)
                    .then(|| Micros::from_ms(random.random_range(1..9_000))),
                is_sheddable: random.random_bool(0.1),
                max_wait: Micros::from_ms([0, 3_000, u64::from(u32::MAX)][random.random_range(0..3)]),
                bytes: random.random_range(0..20_000),
                ..of_tenant(random.random_range(0..4), random.random_range(1..4))
            };
            bench.offer(random.random_range(1..10_000), claim);
            bench.dispatch();
            assert!(!limits.refuses || bench.waiting.len() <= limits.requests);
            if let Some((id, number)) = random.random_bool(0.05).then(|| bench.waiting.pop_last()).flatten() {
                assert!(bench.routing.withdraw(bench.now, id) && !bench.routing.withdraw(bench.now, id));
                bench.left.insert(number, (Left::Withdrawn, bench.now));
            }
            (0..random.random_range(0..3)).for_each(|_| bench.tick());
        }
        if random.random_bool(0.2) {
            bench.routing.configure(Setting::Queue(None)).unwrap();
            bench.tick();
            assert_eq!(bench.waiting.len(), 0);
        }
        bench.run_until_empty();
        assert_eq!(bench.left.len(), 300, "seed {seed}");
        assert!(limits.refuses || bench.left.values().all(|(how, _)| *how != Left::Full));
    }
}

#[test]
fn one_owner_leaves_a_quarter_of_the_places_whatever_its_ids_and_classes() {
    let limits = QueueLimits {
        requests: 8,
        refuses: true,
        ..QueueLimits::default()
    };
    let mut bench = Bench::new(1, limits);
    for tenant in 0..20 {
        let class = tenant as i32 % 3;
        bench.offer(
            8_000,
            Claim {
                class,
                owner: 1,
                ..of_tenant(tenant, 1)
            },
        );
    }
    bench.dispatch();
    assert_eq!(bench.waiting.len(), 6);
    bench.offer(8_000, of_tenant(2, 1));
    assert_eq!(bench.waiting.len(), 7);
}

#[test]
fn nothing_waits_while_engines_have_room() {
    let mut bench = Bench::new(4, QueueLimits::default());
    for _ in 0..200 {
        bench.offer(500, Claim::default());
        assert_eq!(bench.waiting.len(), 0);
        bench.tick();
    }
}

#[test]
fn low_class_does_not_starve_under_endless_overload() {
    let mut bench = Bench::new(2, QueueLimits::default());
    let urgent = Claim {
        class: 5,
        ..Claim::default()
    };
    let first: Vec<usize> = (0..20).map(|_| bench.offer(3_000, urgent)).collect();
    let low = bench.offer(20_000, Claim::default());
    while !bench.left.contains_key(&low) {
        bench.offer(450, urgent);
        bench.tick();
        assert!(bench.now < Micros::from_ms(120_000));
    }
    assert!(first.iter().all(|urgent| bench.wait_ms(*urgent) < bench.wait_ms(low)));
}

#[test]
fn tenants_share_engine_time_by_weight() {
    let mut bench = Bench::new(2, QueueLimits::default());
    // The heavier tenant has longer prompts, which must not matter.
    for _ in 0..200 {
        bench.offer(2_000, of_tenant(1, 1));
        bench.offer(4_000, of_tenant(2, 3));
    }
    // Until just before the first ones are overdue.
    (0..1_490).for_each(|_| bench.tick());
    let tokens = |size: u32| {
        bench
            .left
            .keys()
            .filter(|sent| bench.requests[**sent].0 == size)
            .count() as f64
            * f64::from(size)
    };
    let ratio = tokens(4_000) / tokens(2_000);
    assert!((2.6..3.4).contains(&ratio), "{ratio}");
}

#[test]
fn flood_of_one_tenant_hardly_delays_another() {
    let mut bench = Bench::new(4, QueueLimits::default());
    for _ in 0..200 {
        bench.offer(4_000, of_tenant(1, 1));
    }
    (0..100).for_each(|_| bench.tick());
    let chat = bench.offer(200, of_tenant(2, 1));
    bench.run_until_empty();
    assert!(bench.wait_ms(chat) <= 500, "{}", bench.wait_ms(chat));
    assert!(bench.now < Micros::from_ms(22_000), "the engines stay busy");
}

#[test]
fn long_prompt_does_not_share_the_step_of_a_request_that_overtook_it() {
    overtake_long_prompts(of_tenant(2, 1));
    overtake_long_prompts(of_tenant(1, 1));
}

fn overtake_long_prompts(claim: Claim) {
    let mut bench = Bench::new(1, QueueLimits::default());
    for _ in 0..20 {
        bench.offer(8_000, of_tenant(1, 1));
    }
    (0..120).for_each(|_| bench.tick());
    // Within one tenant, these prompts are overtaken for about five seconds.
    for _ in 0..3 {
        let chat = bench.offer(200, claim);
        while !bench.left.contains_key(&chat) {
            bench.tick();
        }
        // Nothing follows it until the engine has begun it. Then the next prompt is there in time.
        let (sent, prefills) = (bench.left.len(), |bench: &Bench| {
            bench.engines.values().map(VecDeque::len).sum::<usize>()
        });
        assert_eq!(prefills(&bench), 2);
        while bench.left.len() == sent {
            bench.tick();
        }
        assert!(prefills(&bench) <= 2);
        bench.tick();
    }
}

#[test]
fn short_requests_do_not_hold_a_long_prompt_back_from_an_engine_with_room() {
    for claim in [of_tenant(1, 1), of_tenant(2, 1)] {
        let mut bench = Bench::new(1, QueueLimits::default());
        for _ in 0..3 {
            bench.offer(50, of_tenant(2, 1));
        }
        let long = bench.offer(8_000, claim);
        assert_eq!(bench.left[&long], (Left::Sent, bench.now));
    }
}

#[test]
fn long_prompt_waits_for_memory_where_short_ones_can_pass_it() {
    let mut bench = Bench::new(1, QueueLimits::default());
    let worker = WorkerId(0);
    bench.routing.change(worker, |facts| facts.capacity_tokens = 64_000);
    let report = |bench: &mut Bench, kv_usage| {
        let report = LoadReport {
            running: 1,
            waiting: 0,
            kv_usage,
            age: Micros(0),
            generated_tokens: None,
        };
        bench
            .routing
            .handle_worker(bench.now, worker, WorkerEvent::Load(report));
    };
    // A response that goes on.
    bench.offer(100, Claim::default());
    let (_, mut running) = bench.engines.get_mut(&worker).unwrap().pop_front().unwrap();
    bench.now = Micros::from_ms(30);
    bench
        .routing
        .handle_response(bench.now, &mut running, ResponseEvent::FirstToken);
    report(&mut bench, 0.9);
    let (long, short) = (bench.offer(8_000, Claim::default()), bench.offer(200, Claim::default()));
    (0..10).for_each(|_| bench.tick());
    assert!(bench.left.contains_key(&short) && !bench.left.contains_key(&long));
    report(&mut bench, 0.8);
    bench.tick();
    assert!(bench.left.contains_key(&long));
    bench.routing.end(bench.now, running, Ending::Cancelled);
}

#[test]
fn request_that_cannot_meet_its_deadline_is_refused_at_once() {
    let mut bench = Bench::new(1, QueueLimits::default());
    for _ in 0..100 {
        bench.offer(4_000, Claim::default());
    }
    (0..200).for_each(|_| bench.tick());
    let claim = |class| Claim {
        class,
        deadline: Some(Micros::from_ms(3_000)),
        ..Claim::default()
    };
    let (late, urgent) = (bench.offer(4_000, claim(0)), bench.offer(4_000, claim(1)));
    assert_eq!(bench.left[&late], (Left::Deadline, bench.now));
    bench.run_until_empty();
    assert_eq!(bench.left[&urgent].0, Left::Sent);
}

/// Offers a prompt of `tokens` in each tick until `waits` has left. Returns the numbers of those prompts.
fn flood_until_left(bench: &mut Bench, waits: usize, tokens: u32, claim: Claim) -> Vec<usize> {
    let mut others = Vec::new();
    while !bench.left.contains_key(&waits) {
        // Like users who wait for their answer.
        if bench.waiting.len() < 32 {
            others.push(bench.offer(tokens, claim));
        }
        bench.tick();
        assert!(bench.now < Micros::from_ms(600_000));
    }
    others
}

#[test]
fn long_prompts_among_endless_short_ones_wait_for_half_a_minute() {
    let mut bench = Bench::new(2, QueueLimits::default());
    let short = (0..60).map(|_| bench.offer(2_000, Claim::default())).last().unwrap();
    flood_until_left(&mut bench, short, 2_000, Claim::default());
    let long: Vec<usize> = (0..6).map(|_| bench.offer(35_000, Claim::default())).collect();
    for long in long {
        flood_until_left(&mut bench, long, 2_000, Claim::default());
        assert!(
            (3_000..40_000).contains(&bench.wait_ms(long)),
            "{}",
            bench.wait_ms(long)
        );
    }
}

#[test]
fn requests_that_can_meet_their_target_go_first_and_late_ones_keep_a_tenth() {
    let mut bench = Bench::new(2, QueueLimits::default());
    let claim = Claim {
        target: Some(Micros::from_ms(6_000)),
        ..Claim::default()
    };
    let backlog: Vec<usize> = (0..400).map(|_| bench.offer(2_000, claim)).collect();
    (0..400).for_each(|_| bench.tick());
    let (before, mut fresh) = (bench.left.len(), Vec::new());
    // A little more than the engines can take.
    for _ in 0..200 {
        fresh.push(bench.offer(2_000, claim));
        (0..5).for_each(|_| bench.tick());
    }
    let of_backlog = backlog.iter().filter(|number| bench.left.contains_key(number)).count() - before;
    assert!((16..26).contains(&of_backlog), "{of_backlog}");
    bench.run_until_empty();
    assert!(fresh.iter().all(|number| bench.wait_ms(*number) < 6_000));
    assert!(bench.left.values().all(|(how, _)| *how == Left::Sent));
}

#[test]
fn sheddable_request_is_refused_only_instead_of_waiting() {
    let mut bench = Bench::new(1, QueueLimits::default());
    let claim = Claim {
        target: Some(Micros::from_ms(20)),
        is_sheddable: true,
        ..Claim::default()
    };
    let (first, second) = (bench.offer(12_000, claim), bench.offer(12_000, claim));
    bench.tick();
    assert_eq!(
        (bench.left[&first].0, bench.left[&second].0),
        (Left::Sent, Left::Deadline)
    );
}

#[test]
fn requests_for_a_busy_adapter_cause_no_decisions_and_delay_no_others() {
    let mut routing = core(1, &workers(500));
    routing.change(WorkerId(0), |facts| facts.adapters = vec!["sql".to_owned()]);
    let pinned = RequestFacts {
        adapter: "sql",
        ..request(8_000)
    };
    for tenant in 0..1_000 {
        if let Action::Send(sent) = routing.handle_request(
            Micros(1),
            &pinned,
            NOTHING_CACHED,
            RequestEvent::Arrived(of_tenant(tenant, 1)),
        ) {
            keep(sent.ticket);
        }
    }
    assert!(routing.status(Micros(0)).waiting() > 990);
    for ms in 1..200 {
        assert!(routing.next_turn(Micros::from_ms(ms)).is_none());
    }
    let now = Micros::from_ms(200);
    if let Action::Wait(id, _) = routing.handle_request(
        now,
        &request(600),
        NOTHING_CACHED,
        RequestEvent::Arrived(of_tenant(999, 1)),
    ) {
        let turn = routing.next_turn(now).filter(|turn| turn.id == id).unwrap();
        assert!(matches!(
            routing.handle_request(now, &request(600), NOTHING_CACHED, RequestEvent::Turn(&turn)),
            Action::Send(_)
        ));
    }
}
