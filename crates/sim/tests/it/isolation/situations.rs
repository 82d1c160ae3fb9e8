//! Situations that few random worlds have. Each test asserts that its situation occurs, and checks all rules of the queue.

use cairn_index::WorkerId;
use cairn_numbers::{median, quantile};
use cairn_routing::{Claim, Micros, Speeds};

use super::cases::FLEET;
use super::plan::{ADAPTER, BLOCK, Fleet, Plan};
use super::waits::ranks_with;
use crate::scenario::shapes::Shape;
use crate::scenario::{Arrivals, Change, Client, Fault, Gate, Limit, Scenario, Texts, judge};
use crate::world::{Call, Engine, Settings, World, seconds};

const SEEDS: u64 = 3;
/// Engines with slow prefills and plenty of memory.
const PREFILL_BOUND: Fleet = Fleet {
    engines: 2,
    memory_tokens: 200_000,
    step_tokens: 8_192,
    prefill_token_us: 200,
    ..FLEET
};
const GROUPS: Fleet = Fleet {
    shape: Shape {
        ranks: 2,
        experts: 0.1,
        ..Shape::PLAIN
    },
    ..PREFILL_BOUND
};

fn plan(fleet: Fleet, routers: usize, duration_s: u64, clients: &[Client]) -> Plan {
    let scenario = Scenario {
        settings: Settings {
            routers,
            ..Settings::default()
        },
        engines: fleet.all().into(),
        clients: clients.into(),
        changes: Vec::new(),
        duration: seconds(duration_s),
        spare_routers: 0,
    };
    Plan {
        scenario,
        fleet,
        flushes: false,
    }
}

/// `occurs` sees each tick until it returns true. Each seed gets a new copy of it.
#[track_caller]
fn assert_rules_hold(mut plan: Plan, occurs: impl FnMut(&World) -> bool + Clone) {
    let mut gate = Gate::default();
    for seed in 0..SEEDS {
        plan.scenario.settings.seed = seed;
        let (mut occurs, mut has_occurred) = (occurs.clone(), false);
        super::check(&plan, &mut gate, |world| has_occurred = has_occurred || occurs(world));
        gate.record_situation(seed, has_occurred);
    }
    gate.assert_passes();
}

fn claim(tenant: u64, class: i32) -> Claim {
    Claim {
        tenant,
        owner: tenant,
        class,
        max_wait: seconds(120),
        ..Claim::default()
    }
}

/// Users who pause for about half a second after each response.
fn users(claim: Claim, count: u32, tokens: u32, output: u32) -> Client {
    let (spread, pause) = (seconds(10), [250, 750].map(Micros::from_ms));
    Client {
        prompt: [tokens * 3 / 4, tokens],
        output: [output * 3 / 4, output],
        limit: Limit::Most,
        ..Client::new(claim, Arrivals::Users { count, spread, pause }, tokens, output)
    }
}

fn conversations(users: Client) -> Client {
    let added = [BLOCK, 3 * BLOCK].map(|question| users.output[1] + question);
    Client {
        texts: Texts::Conversations {
            turns: 12,
            added,
            longest: 12_000,
        },
        ..users
    }
}

/// A short request about every two seconds.
fn light(claim: Claim) -> Client {
    let (spread, pause) = (Micros(0), [1, 3].map(seconds));
    Client::new(
        claim,
        Arrivals::Steady {
            count: 1,
            spread,
            pause,
        },
        200,
        4,
    )
}

fn with_adapter(client: Client) -> Client {
    Client {
        adapters: &[ADAPTER],
        ..client
    }
}

/// Makes the first engine slower for the first half of every 20 seconds.
fn with_slow_phases(mut plan: Plan, factor: f64) -> Plan {
    let change = Change::Fault {
        engine: Some(0),
        fault: Fault::Slow(factor),
        lasts: seconds(10),
    };
    plan.scenario.changes = [0, 20, 40].map(|at_s| (seconds(at_s), change.clone())).into();
    plan
}

/// The calls of a client that wait in the first router.
fn waiting(world: &World, client: usize) -> impl Iterator<Item = &Call> {
    world.waiting(0).filter(move |call| call.request.client == client)
}

fn running<'a>(world: &'a World, engine: &'a Engine) -> impl Iterator<Item = &'a Call> {
    engine.calls.iter().map(|id| &world.calls[*id])
}

fn held(world: &World) -> usize {
    world.waiting(0).filter(|call| world.is_held(call)).count()
}

/// These engines compute one prompt at a time, so any greater prefill concurrency is a probe.
fn has_probe(world: &World, engine: &Engine) -> bool {
    world.routers[0].status(world.now).depth(engine.facts.worker) > Some(1)
}

fn speeds(world: &World) -> Speeds {
    world.routers[0].status(world.now).speeds(WorkerId(0)).unwrap()
}

/// Whether no engine has the prefix of a later turn. First turns have at most `first_tokens`.
fn has_lost_prefix(world: &World, call: &Call, first_tokens: u32) -> bool {
    call.request.tokens > first_tokens
        && world
            .engines
            .iter()
            .all(|engine| engine.reuse(&call.request).tokens() < first_tokens / 2)
}

#[test]
fn later_turn_has_lost_its_prefix_in_full_caches() {
    let clients = [conversations(users(claim(0, 0), 16, 5_000, 4))];
    let mut plan = plan(Fleet { engines: 2, ..FLEET }, 1, 60, &clients);
    // New conversations soon begin without room, and evict the others.
    plan.scenario.clients[0].claim.max_wait = seconds(5);
    assert_rules_hold(plan, |world| {
        held(world) > 0 && waiting(world, 0).any(|call| has_lost_prefix(world, call, 5_000))
    });
}

#[test]
fn prefix_is_evicted_while_a_higher_class_waits_for_it() {
    let clients = [
        conversations(users(claim(0, 10), 6, 4_000, 30)),
        users(claim(1, 0), 6, 8_000, 30),
    ];
    let mut cached = std::collections::BTreeMap::new();
    assert_rules_hold(plan(Fleet { engines: 2, ..FLEET }, 1, 60, &clients), move |world| {
        waiting(world, 0).any(|call| {
            let tokens = world
                .engines
                .iter()
                .map(|engine| engine.reuse(&call.request).tokens())
                .max();
            cached.insert(call.id, tokens) > Some(tokens)
        })
    });
}

#[test]
fn prefix_of_a_waiting_request_is_in_flight() {
    let readers = Client {
        shared: 4_096,
        documents: [0, 7],
        ..users(claim(0, 0), 24, 300, 4)
    };
    let clients = [readers, users(claim(1, 10), 2, 1_500, 4)];
    assert_rules_hold(plan(PREFILL_BOUND, 1, 15, &clients), |world| {
        let sent = world.engines.iter().flat_map(|engine| running(world, engine));
        let mut cold = sent.filter(|call| call.generated == 0 && call.new_tokens > readers.shared);
        cold.any(|first| waiting(world, 0).any(|call| call.request.keys[0] == first.request.keys[0]))
    });
}

/// The first request of the higher class reserves the worker without a probe, so the second one can reserve none.
#[test]
fn higher_class_avoids_a_probe_and_can_reserve_no_worker() {
    let clients = [users(claim(0, 0), 16, 7_000, 2), users(claim(1, 10), 4, 300, 2)];
    assert_rules_hold(plan(PREFILL_BOUND, 1, 60, &clients), |world| {
        waiting(world, 1).count() >= 2 && world.engines.iter().any(|engine| has_probe(world, engine))
    });
}

#[test]
fn only_worker_with_a_light_clients_adapter_has_a_probe() {
    let clients = [users(claim(0, 0), 32, 7_000, 2), with_adapter(light(claim(1, 0)))];
    let plan = plan(
        Fleet {
            with_adapter: 1,
            ..PREFILL_BOUND
        },
        1,
        50,
        &clients,
    );
    assert_last_client_waits_at_most(&plan, 2.5);
    assert_rules_hold(plan, |world| {
        has_probe(world, &world.engines[0]) && waiting(world, 1).next().is_some()
    });
}

/// Checks that the last client's p90 wait in the queue is at most `limit_s`. A slow twin run would hide a longer wait.
#[track_caller]
fn assert_last_client_waits_at_most(plan: &Plan, limit_s: f64) {
    let waits_s = Vec::from_iter((0..SEEDS).map(|seed| {
        let mut scenario = plan.scenario.clone();
        scenario.settings.seed = seed;
        let world = scenario.run(|_, _| {});
        let calls = world
            .calls
            .iter()
            .filter(|call| call.request.client + 1 == plan.clients.len());
        quantile(
            calls.map(|call| call.waited_until().min(world.now).since(call.arrived).as_seconds()),
            0.9,
        )
        .unwrap()
    }));
    judge([(
        median(waits_s.clone()) <= Some(limit_s),
        format!("p90 waits {waits_s:.2?} s"),
    )]);
}

#[test]
fn adapter_fills_the_working_set_next_to_an_idle_engine() {
    let clients = [
        with_adapter(conversations(users(claim(0, 0), 64, 200, 30))).through(0),
        light(claim(1, 0)).through(1).after(seconds(15)),
    ];
    let plan = plan(
        Fleet {
            engines: 2,
            with_adapter: 1,
            prefill_token_us: 200,
            ..FLEET
        },
        2,
        70,
        &clients,
    );
    assert_last_client_waits_at_most(&plan, 0.5);
    assert_rules_hold(plan, |world| held(world) > 0 && world.engines[1].calls.is_empty());
}

/// The prompts count as long ones only while the engine is slow.
#[test]
fn equal_prompts_arrive_before_and_after_a_speedup() {
    let clients = [10, 0].map(|class| Client {
        prompt: [600; 2],
        ..users(claim(0, class), 12, 600, 6)
    });
    let plan = with_slow_phases(
        plan(
            Fleet {
                engines: 1,
                ..PREFILL_BOUND
            },
            1,
            60,
            &clients,
        ),
        6.0,
    );
    assert_rules_hold(plan, falls_during_a_wait(|speeds| speeds.prefill_ns_per_token));
}

/// The cost of a token falls too. The lengths differ by a larger factor, so the short prompts always have less estimated work.
#[test]
fn estimated_fixed_time_falls_between_two_arrivals() {
    let clients = [16, 400].map(|tokens| users(claim(0, 0), 16, tokens, 6));
    let plan = with_slow_phases(
        plan(
            Fleet {
                slots: 4,
                step_ms: 120,
                ..FLEET
            },
            1,
            60,
            &clients,
        ),
        5.0,
    );
    assert_rules_hold(plan, falls_during_a_wait(|speeds| speeds.prefill_start_us));
}

/// Detects two waiting calls between whose arrivals a learned cost has fallen by a third.
fn falls_during_a_wait(cost: fn(Speeds) -> u32) -> impl FnMut(&World) -> bool + Clone {
    let mut at_arrival = Vec::new();
    move |world| {
        at_arrival.resize(world.calls.len(), cost(speeds(world)));
        let mut costs = world.waiting(0).map(|call| at_arrival[call.id]);
        costs
            .next()
            .is_some_and(|oldest| costs.any(|later| later < oldest / 3 * 2))
    }
}

#[test]
fn tenant_floods_a_group_with_short_streams() {
    let clients = [
        conversations(users(claim(0, 0), 32, 300, 3)),
        users(claim(1, 0), 16, 60, 100),
    ];
    assert_rules_hold(
        plan(
            Fleet {
                engines: 1,
                slots: 2,
                ..GROUPS
            },
            1,
            100,
            &clients,
        ),
        |world| (0..2).all(|client| waiting(world, client).count() > 4),
    );
}

#[test]
fn group_with_few_slots_gets_requests_without_a_stream() {
    let clients = [
        Client {
            streamed: false,
            ..users(claim(0, 0), 16, 60, 60)
        },
        users(claim(1, 0), 12, 1_500, 2),
    ];
    assert_rules_hold(
        plan(
            Fleet {
                engines: 1,
                slots: 2,
                ..GROUPS
            },
            2,
            100,
            &clients,
        ),
        |world| {
            let lacks_slots = |rank: &Engine| running(world, rank).filter(|call| !call.request.streamed).count() > 2;
            world.engines.iter().any(lacks_slots) && waiting(world, 1).next().is_some()
        },
    );
}

#[test]
fn short_prompt_waits_for_the_prefills_of_other_ranks() {
    let slos = Claim {
        ttft_slo: Some(seconds(15)),
        tpot_slo: Some(Micros::from_ms(50)),
        ..claim(1, 0)
    };
    let clients = [users(claim(0, 0), 1, 16_000, 2), users(slos, 2, 200, 8)];
    assert_rules_hold(plan(Fleet { engines: 1, ..GROUPS }, 1, 40, &clients), |world| {
        let has_long_prompt = |rank| running(world, rank).any(|call| call.request.client == 0);
        let mut idle = world.engines.iter().filter(|rank| rank.calls.is_empty());
        waiting(world, 1).next().is_some() && idle.any(|rank| ranks_with(world, rank).any(has_long_prompt))
    });
}

#[test]
fn other_router_floods_a_group_with_short_prompts() {
    let clients = [
        light(claim(0, 0)).through(0),
        with_adapter(users(claim(1, 0), 24, 300, 2)).through(1),
        with_adapter(light(claim(2, 0))).through(0),
    ];
    assert_rules_hold(
        plan(
            Fleet {
                with_adapter: 1,
                ..GROUPS
            },
            2,
            40,
            &clients,
        ),
        |world| {
            let calls = || ranks_with(world, &world.engines[0]).flat_map(|rank| running(world, rank));
            calls().any(|call| call.router == 0 && call.generated > 0)
                && calls().filter(|call| call.router == 1 && call.generated == 0).count() > 2
        },
    );
}
