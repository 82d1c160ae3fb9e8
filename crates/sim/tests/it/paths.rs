//! Seeded disaggregated fleets whose transfer paths break or slow down, and are repaired. `CAIRN_PATHS_SEEDS` sets the number of seeds.
#![allow(clippy::print_stdout)]

use std::ops::Range;

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_fleet::{Link, Network};
use cairn_index::{Role, WorkerId};
use cairn_routing::{BadPath, Claim, Micros};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::world::{Call, Request, Settings, TICK, World, keys, seconds};

/// The seconds at which the fault begins, at which it is repaired, and at which the requests end.
const BREAKS: u64 = 30;
const MENDS: u64 = 130;
const ENDS: u64 = 230;

#[derive(Clone, Debug)]
struct Plan {
    seed: u64,
    prefills: usize,
    decodes: usize,
    routers: usize,
    streamed: bool,
    /// False for SGLang.
    decoders_serve_whole: bool,
    network: Network,
}

fn draw(seed: u64) -> Plan {
    let mut random = SmallRng::seed_from_u64(seed);
    let (prefills, decodes) = (2 * random.random_range(2..=3), 2 * random.random_range(2..=3));
    let link = match random.random_bool(0.6) {
        true => Link::Broken,
        false => Link::Slow(random.random_range(10.0..40.0)),
    };
    let (is_broken, mut network) = (link == Link::Broken, Network::default());
    match random.random_range(0..3) {
        0 => (network.networks, network.between) = (2, link),
        _ => _ = network.cards.insert(random.random_range(0..prefills + decodes), link),
    }
    network.recomputes = is_broken && random.random_bool(0.4);
    Plan {
        seed,
        prefills,
        decodes,
        routers: random.random_range(1..=2),
        // Only a stream shows the time of a transfer.
        streamed: !is_broken || network.recomputes || random.random(),
        decoders_serve_whole: network.recomputes || random.random_bool(0.8),
        network,
    }
}

struct Run<'a> {
    plan: &'a Plan,
    world: World,
    arrivals: SmallRng,
}

impl<'a> Run<'a> {
    fn new(plan: &'a Plan) -> Self {
        let mut world = World::new(&Settings {
            seed: plan.seed,
            routers: plan.routers,
            finds_stalls: false,
            ..Settings::default()
        });
        let config = ModelConfig {
            block_size: 128,
            gpu_blocks: 4_001,
            timing: Timing::llama_70b_8gpu(),
            ..ModelConfig::default()
        };
        for at in 0..plan.prefills + plan.decodes {
            world.add_engine(config, |facts| {
                facts.role = if at < plan.prefills {
                    Role::Prefill
                } else {
                    Role::Decode
                };
                facts.decode_serves_whole = plan.decoders_serve_whole;
            });
        }
        let arrivals = SmallRng::seed_from_u64(!plan.seed);
        Self { plan, world, arrivals }
    }

    /// Sends requests that keep the prefill engines about half busy. Returns the paths that the routers name at the end.
    fn until(&mut self, second: u64) -> Vec<BadPath> {
        let (plan, world) = (self.plan, &mut self.world);
        while world.now < seconds(second) {
            for _ in 0..plan.prefills {
                if self.arrivals.random_bool(TICK.ms() / 1e3) {
                    let (id, tokens) = (world.calls.len(), self.arrivals.random_range(3_000..9_000));
                    let request = Request {
                        keys: keys(id as u64, tokens / 128),
                        tokens,
                        output: self.arrivals.random_range(100..300),
                        streamed: plan.streamed,
                        claim: Claim {
                            token_target: Some(Micros::from_ms(18)),
                            ..Claim::default()
                        },
                        ..Request::default()
                    };
                    world.send(id % plan.routers, request);
                }
            }
            world.tick();
        }
        let routers = world.routers.iter();
        (routers.flat_map(|router| router.status(world.now).bad_paths(cairn_fleet::POOL))).collect()
    }

    /// The share of the requests of these seconds that match.
    fn share(&self, span: Range<u64>, matches: impl Fn(&Call) -> bool) -> f64 {
        let span = seconds(span.start)..seconds(span.end);
        let calls = self.world.calls.iter().filter(|call| span.contains(&call.arrived));
        calls.clone().filter(|call| matches(call)).count() as f64 / calls.count() as f64
    }

    fn is_bad(&self, prefill: usize, decode: usize) -> bool {
        self.plan.network.factor(prefill, decode) != Some(1.0)
    }

    fn has_used_bad_path(&self, call: &Call) -> bool {
        call.failed_transfers > 0 || (call.is_split() && self.is_bad(call.prefill_engine, call.decode_engine))
    }

    /// Whether at least half of the paths that a finding stands for are bad.
    fn is_right(&self, found: &BadPath) -> bool {
        let (prefills, all) = (self.plan.prefills, self.world.engines.len());
        let engines =
            |named: Option<WorkerId>, all: Range<usize>| named.map_or(all, |id| id.0 as usize..id.0 as usize + 1);
        let (from, to) = (
            engines(found.prefill, 0..prefills),
            engines(found.decode, prefills..all),
        );
        let bad_from = |prefill| to.clone().filter(|decode| self.is_bad(prefill, *decode)).count();
        2 * from.clone().map(bad_from).sum::<usize>() >= from.len() * to.len()
    }
}

/// Runs a plan, and returns the rules that it breaks.
fn check(plan: &Plan) -> Vec<&'static str> {
    let mut run = Run::new(plan);
    let before = run.until(BREAKS);
    run.world.network = plan.network.clone();
    let during = run.until(MENDS);
    run.world.network = Network::default();
    let after = run.until(ENDS);
    assert!(run.world.settles_within(seconds(60)), "{plan:?}");
    let bad = run.share(BREAKS + 40..MENDS - 5, |call| run.has_used_bad_path(call));
    let failed = run.share(0..ENDS, |call| !call.is_served());
    let [split_before, split_during, split_after] =
        [10..BREAKS, BREAKS + 40..MENDS, ENDS - 30..ENDS].map(|span| run.share(span, Call::is_split));
    let reused = run.share(ENDS - 30..ENDS, |call| run.has_used_bad_path(call));
    let wrong = during.iter().filter(|found| !run.is_right(found)).count();
    println!(
        "seed {}: bad {bad:.3} failed {failed:.3} split {split_before:.2} {split_during:.2} {split_after:.2} reused {reused:.2} \
         named {} wrong {wrong} left {}",
        plan.seed,
        during.len(),
        after.len()
    );
    // Where most requests do without a split, its share varies widely even in a sound fleet.
    let kept_min = if split_before < 0.5 { 0.25 } else { 0.6 };
    let rules = [
        (before.is_empty(), "a sound fleet has no finding"),
        (bad <= 0.15, "bad paths are avoided"),
        (
            failed <= if plan.decoders_serve_whole { 0.0 } else { 0.05 },
            "requests are served",
        ),
        (split_during >= kept_min * split_before, "sound paths stay in use"),
        (!during.is_empty() && wrong == 0, "the bad paths are named"),
        // A path that no request wants isn't probed either.
        (after.is_empty() || split_after < 0.5, "findings end after the repair"),
        (reused > 0.0, "repaired paths are used again"),
    ];
    rules
        .into_iter()
        .filter(|(holds, _)| !holds)
        .map(|(_, rule)| rule)
        .collect()
}

#[test]
fn bad_paths_are_avoided_named_and_used_after_repair() {
    let plans = (0..cairn_testkit::env_or("CAIRN_PATHS_SEEDS", 24)).map(draw);
    let broken = plans
        .map(|plan| (check(&plan), plan))
        .filter(|(rules, _)| !rules.is_empty());
    let broken = Vec::from_iter(broken.map(|(rules, plan)| format!("{rules:?} {plan:?}")));
    assert!(broken.is_empty(), "{} seeds:\n{}", broken.len(), broken.join("\n"));
}

/// A router sees few of the paths of a large fleet, and idle prefill engines with broken cards are its first choice.
#[test]
fn large_fleet_avoids_bad_paths_that_it_has_not_tried() {
    let two_networks = Network {
        networks: 2,
        between: Link::Slow(10.0),
        ..Network::default()
    };
    let bad_cards = Network {
        cards: (0..12).map(|engine| (engine, Link::Broken)).collect(),
        ..Network::default()
    };
    // Chance would use a bad path for half and for 30 % of the requests.
    for (network, bad_max) in [(bad_cards, 0.05), (two_networks, 0.35)] {
        let plan = Plan {
            seed: 0,
            prefills: 40,
            decodes: 60,
            routers: 1,
            streamed: true,
            decoders_serve_whole: false,
            network,
        };
        let mut run = Run::new(&plan);
        run.until(10);
        run.world.network = plan.network.clone();
        run.until(65);
        let bad = run.share(45..60, |call| run.has_used_bad_path(call));
        let failed = run.share(45..55, |call| !call.is_served());
        println!("large: bad {bad:.3} failed {failed:.3}");
        assert!(bad <= bad_max && failed <= 0.01, "{bad} {failed} {plan:?}");
    }
}

/// Long responses without a stream end long after their transfer, which was before the fault.
#[test]
fn three_broken_prefill_engines_of_four_are_avoided_soon() {
    for recomputes in [false, true] {
        let plan = Plan {
            seed: 0,
            prefills: 4,
            decodes: 4,
            routers: 1,
            streamed: true,
            decoders_serve_whole: true,
            network: Network {
                cards: (0..3).map(|engine| (engine, Link::Broken)).collect(),
                recomputes,
                ..Network::default()
            },
        };
        let mut run = Run::new(&plan);
        for second in 1..BREAKS as u32 {
            run.until(second.into());
            for number in 2 * second..2 * second + 2 {
                let request = Request {
                    keys: keys(u64::MAX - u64::from(number), 3_000 / 128),
                    tokens: 3_000,
                    output: 60 * number,
                    ..Request::default()
                };
                run.world.send(0, request);
            }
        }
        run.until(BREAKS + 2);
        run.world.network = plan.network.clone();
        let found = run.until(BREAKS + 50);
        assert!(run.world.settles_within(seconds(120)));
        let late = BREAKS + 17..BREAKS + 47;
        let (bad, served) = (
            run.share(late.clone(), |call| run.has_used_bad_path(call)),
            run.share(late, Call::is_served),
        );
        assert!(bad <= 0.1 && served == 1.0, "{bad} {served} {plan:?}");
        assert!(
            !found.is_empty() && found.iter().all(|path| run.is_right(path)),
            "{found:?}"
        );
    }
}

#[test]
fn prefill_engines_serve_until_a_decode_engine_is_back() {
    let plan = Plan {
        decoders_serve_whole: true,
        ..draw(0)
    };
    let (mut run, decoders) = (Run::new(&plan), plan.prefills..plan.prefills + plan.decodes);
    decoders.clone().for_each(|engine| run.world.kill(engine));
    run.until(20);
    decoders.for_each(|engine| run.world.change(engine, |facts| facts.healthy = true));
    run.until(40);
    assert!(run.world.settles_within(seconds(60)));
    let is_on_prefill = |call: &Call| call.decode_engine < plan.prefills;
    let shares = [
        run.share(0..40, Call::is_served),
        run.share(0..10, is_on_prefill),
        run.share(21..40, is_on_prefill),
    ];
    assert_eq!(shares, [1.0, 1.0, 0.0]);
}
