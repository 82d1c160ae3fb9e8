//! Loads at the edge of a promise, most of which other simulations leave out. Each test measures and bounds a cost.

use std::collections::BTreeSet;

use cairn_fleet::{Link, Network};
use cairn_index::Role;
use cairn_routing::{Claim, Micros};

use crate::scenario::twin::Figures;
use crate::scenario::{Arrivals, Change, Client, Difference, Engines, Fault, Scenario, Stop, judge};
use crate::twins::{conversations, engines, scenario};
use crate::world::{Call, Outcome, World, seconds};

const SEEDS: u64 = 3;

/// The mean of each figure over all seeds.
fn means<const N: usize>(scenario: &Scenario, measure: impl Fn(&Scenario) -> [f64; N]) -> [f64; N] {
    let runs = Vec::from_iter((0..SEEDS).map(|seed| {
        let mut scenario = scenario.clone();
        scenario.settings.seed = seed;
        measure(&scenario)
    }));
    std::array::from_fn(|at| runs.iter().map(|figures| figures[at]).sum::<f64>() / runs.len() as f64)
}

/// Plays a scenario without the soak's twins, whose promises these loads don't have.
fn run(scenario: &Scenario, mut look: impl FnMut(&World)) -> World {
    let mut world = scenario.world();
    scenario.play_alone(&mut world, |world, _| look(world));
    world
}

/// The SLO attainment of the first client, in percent.
fn attainment(scenario: &Scenario) -> f64 {
    means(scenario, |scenario| {
        [100.0 * Figures::of(&run(scenario, |_| {}), 1).attainment]
    })[0]
}

/// Unrelated prompts for four engines, with a TTFT SLO of 2 s.
fn chat(per_s: f64, tpot_ms: Option<u64>) -> Scenario {
    let claim = Claim {
        ttft_slo: Some(seconds(2)),
        tpot_slo: tpot_ms.map(Micros::from_ms),
        ..Claim::default()
    };
    let client = Client {
        prompt: [200, 8_000],
        output: [20, 400],
        ..Client::new(claim, Arrivals::Random(per_s), 0, 0)
    };
    scenario(vec![engines(4, 600_000)], vec![client])
}

/// The SLO attainment with streams and without.
fn with_and_without_streams(mut scenario: Scenario) -> [f64; 2] {
    [true, false].map(|streamed| {
        scenario.clients[0].streamed = streamed;
        attainment(&scenario)
    })
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn tpot_slo_without_streams() {
    judge([(12.0, 20), (16.0, 25)].map(|(per_s, tpot_ms)| {
        let [with, without] = with_and_without_streams(chat(per_s, Some(tpot_ms)));
        (
            without >= with - 2.0,
            format!("{per_s} requests/s, {tpot_ms} ms: {with:.1} % with streams, {without:.1} % without"),
        )
    }));
}

/// Without streams, a hung engine may cost two more points of SLO attainment. It costs 0.7.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn hung_engine_without_streams() {
    let hang = Change::Fault {
        engine: None,
        fault: Fault::Hang,
        lasts: seconds(60),
    };
    let mut scenario = chat(6.0, None);
    (scenario.settings.finds_stalls, scenario.changes) = (true, vec![(seconds(30), hang)]);
    let [with, without] = with_and_without_streams(scenario);
    judge([(
        without >= with - 2.0,
        format!("{with:.1} % with streams, {without:.1} % without"),
    )]);
}

/// Half of the paths cross to another network, and are 20 times slower. Without streams, the mean latency may be a quarter longer.
/// It is 13 % longer, because 50 % of the requests take a slow path, instead of 1 %.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn slow_paths_without_streams() {
    let mut pairs = chat(6.0, None);
    pairs.engines = Vec::from([Role::Prefill, Role::Decode].map(|role| Engines {
        role,
        serves_whole: false,
        ..pairs.engines[0]
    }));
    let network = Network {
        networks: 2,
        between: Link::Slow(20.0),
        ..Network::default()
    };
    pairs.changes = vec![(Micros(0), Change::Network(network.clone()))];
    let [with, without] = [true, false].map(|streamed| {
        pairs.clients[0].streamed = streamed;
        means(&pairs, |scenario| {
            let world = run(scenario, |_| {});
            let later = world
                .calls
                .iter()
                .filter(|call| call.arrived > seconds(40) && call.is_served());
            let is_slow = |call: &&Call| network.factor(call.prefill_engine, call.decode_engine) != Some(1.0);
            let slow = 100.0 * later.clone().filter(is_slow).count() as f64 / later.count() as f64;
            [slow, Figures::of(&world, 1).mean_latency_s]
        })
    });
    judge([(
        without[1] <= 1.25 * with[1],
        format!("percent on slow paths and mean latency: {with:.2?} with streams, {without:.2?} without"),
    )]);
}

/// The decode engines compute all prompts of requests with choices.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn choices_in_a_disaggregated_pool() {
    let mut pairs = chat(10.0, Some(25));
    pairs.engines = Vec::from([Role::Prefill, Role::Decode].map(|role| Engines {
        role,
        count: 2,
        ..pairs.engines[0]
    }));
    let [single, several] = [1, 2].map(|choices| {
        pairs.clients[0].choices = choices;
        attainment(&pairs)
    });
    judge([(
        single >= 95.0 && several >= 10.0,
        format!("{single:.1} % with one choice, {several:.1} % with two"),
    )]);
}

/// Lent engines come back only as the job's responses end. The chat may lose eight points of SLO attainment, and loses 1.7 to 3.6.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn engine_fails_next_to_a_job() {
    let kill = Change::Stop {
        engine: 0,
        how: Stop::Kill,
        down_s: 600,
    };
    judge([(4.0, 25), (8.0, 25), (8.0, 50)].map(|(per_s, tpot_ms)| {
        let alone = chat(per_s, Some(tpot_ms));
        let mut shared = Difference::LowerJob.apply(&alone).unwrap();
        (shared.clients[1].arrivals, shared.clients[1].output) = (Arrivals::users(400), [1_000, 3_000]);
        let [alone, shared] = [alone, shared].map(|mut scenario| {
            scenario.changes = vec![(seconds(30), kill.clone())];
            attainment(&scenario)
        });
        (
            shared >= alone - 8.0,
            format!("{per_s} requests/s, {tpot_ms} ms: {alone:.1} % alone, {shared:.1} % with the job"),
        )
    }));
}

/// The conversations need over three times the caches. Of all requests, 2 % may be rejected next to an idle engine.
/// With 80 users, that happens to 0.2 %, while 70 % are rejected in all.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn deadline_while_the_working_set_is_full() {
    judge([(200, 6_000), (80, 20_000)].map(|(users, prompt)| {
        let mut client = conversations(users, [prompt; 2]);
        client.claim.deadline = Some(seconds(5));
        let mut overload = scenario(vec![engines(4, 100_000)], vec![client]);
        overload.duration = seconds(180);
        let [next_to_idle, refused] = means(&overload, |scenario| {
            let mut idle_ticks = BTreeSet::new();
            let world = run(scenario, |world| {
                let is_idle = world.engines.iter().any(|engine| engine.calls.is_empty());
                idle_ticks.extend(is_idle.then_some(world.now));
            });
            let is_refused = |call: &&Call| matches!(call.outcome(), Some(Outcome::Refused(_)));
            let refused = world.calls.iter().filter(is_refused);
            let next_to_idle = refused.clone().filter(|call| idle_ticks.contains(&call.ended.unwrap()));
            [next_to_idle.count(), refused.count()].map(|count| 100.0 * count as f64 / world.calls.len() as f64)
        });
        (
            next_to_idle <= 2.0,
            format!("{users} users: {refused:.1} % are refused, {next_to_idle:.1} % next to an idle engine"),
        )
    }));
}

/// Both tenants have the same weight, and always have requests waiting. Each may get 40 to 60 % of the engine time.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn shares_of_unlike_tenants() {
    let users = |tenant, prompt| {
        let claim = Claim {
            tenant,
            owner: tenant,
            ..Claim::default()
        };
        Client::new(claim, Arrivals::users(64), prompt, 50)
    };
    let mut with_slo = users(0, 2_000);
    with_slo.claim.ttft_slo = Some(seconds(2));
    let with_hits = Client {
        shared: 6_400,
        ..users(0, 2_000)
    };
    let tenants = [
        ("a TTFT SLO", with_slo),
        ("cache hits", with_hits),
        ("long prompts", users(0, 30_000)),
    ];
    let mut fleet = engines(2, 100_000);
    (fleet.model.max_num_seqs, fleet.names_slots) = (16, true);
    judge(tenants.map(|(name, tenant)| {
        let [share] = means(&scenario(vec![fleet], vec![tenant, users(1, 2_000)]), |scenario| {
            let world = run(scenario, |_| {});
            let [own, rival] = [0, 1].map(|client| {
                let calls = world.calls.iter().filter(|call| call.request.client == client);
                calls.map(|call| call.engine_s).sum::<f64>()
            });
            [100.0 * own / (own + rival)]
        });
        (
            (40.0..=60.0).contains(&share),
            format!("a tenant with {name} gets {share:.1} %"),
        )
    }));
}

/// Eight engines abort their requests, while most of 400 rollouts wait. Four further rollouts have come late, through a router of their own.
#[test]
fn abort_on_the_engines_with_several_routers() {
    let rollouts = |count| Client::new(Claim::default(), Arrivals::Burst(count, Micros::from_ms(5)), 500, 2_000);
    let mut fleet = engines(8, 600_000);
    (fleet.model.max_num_seqs, fleet.names_slots) = (8, true);
    judge([2, 8].map(|routers| {
        let mut late = rollouts(4).through(routers).after(seconds(3));
        late.claim.class = -1;
        let mut training = scenario(vec![fleet], vec![rollouts(400), late]);
        (training.settings.routers, training.spare_routers) = (routers + 1, 1);
        (training.settings.is_training, training.duration) = (true, seconds(5));
        let [of_busy, of_late] = means(&training, |scenario| {
            let mut world = run(scenario, |_| {});
            (0..fleet.count).for_each(|engine| world.abort(engine));
            world.run(seconds(5));
            let kept = world
                .calls
                .iter()
                .filter(|call| call.outcome() != Some(&Outcome::Aborted));
            [0, 1].map(|client| kept.clone().filter(|call| call.request.client == client).count() as f64)
        });
        (
            of_busy + of_late == 0.0,
            format!("{routers} busy routers keep {of_busy:.1} of 400 requests, and the late one {of_late:.1} of 4"),
        )
    }));
}
