//! Seeded disaggregated fleets whose transfer paths break or slow down, and are repaired.
#![allow(clippy::print_stdout)]

use std::ops::Range;

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_fleet::{Link, Network};
use cairn_index::{Role, WorkerId};
use cairn_routing::{BadPath, Claim, Micros};

use crate::scenario::{Arrivals, Change, Client, Dice, Engines, Gate, Holds, Limit, Scenario, seeds};
use crate::world::{Call, Settings, World, seconds};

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
    let mut dice = Dice::new(seed);
    let (prefills, decodes) = (2 * dice.within(2..=3), 2 * dice.within(2..=3));
    let link = match dice.chance(0.6) {
        true => Link::Broken,
        false => Link::Slow(dice.within(10.0..40.0)),
    };
    let (is_broken, mut network) = (link == Link::Broken, Network::default());
    match dice.within(0..3) {
        0 => (network.networks, network.between) = (2, link),
        _ => _ = network.cards.insert(dice.within(0..prefills + decodes), link),
    }
    network.recomputes = is_broken && dice.chance(0.4);
    Plan {
        seed,
        prefills,
        decodes,
        routers: dice.within(1..=2),
        // Only a stream shows the time of a transfer. `docs/limits.md` states the cost.
        streamed: !is_broken || network.recomputes || dice.coin(),
        decoders_serve_whole: network.recomputes || dice.chance(0.8),
        network,
    }
}

struct Run<'a> {
    plan: &'a Plan,
    world: World,
    scenario: Scenario,
}

impl<'a> Run<'a> {
    fn new(plan: &'a Plan) -> Self {
        let settings = Settings {
            seed: plan.seed,
            routers: plan.routers,
            finds_stalls: false,
            ..Settings::default()
        };
        let config = ModelConfig {
            block_size: 128,
            gpu_blocks: 4_001,
            timing: Timing::llama_70b_8gpu(),
            ..ModelConfig::default()
        };
        let roles = [(Role::Prefill, plan.prefills), (Role::Decode, plan.decodes)];
        let engines = roles.map(|(role, count)| Engines {
            role,
            serves_whole: plan.decoders_serve_whole,
            names_capacity: false,
            ..Engines::new(count, config)
        });
        let claim = Claim {
            tpot_slo: Some(Micros::from_ms(18)),
            ..Claim::default()
        };
        // The prefill engines are about half busy.
        let client = Client {
            prompt: [3_500, 9_500],
            output: [110, 320],
            limit: Limit::None,
            streamed: plan.streamed,
            ..Client::new(claim, Arrivals::Random(plan.prefills as f64), 1, 1)
        };
        let scenario = Scenario {
            settings,
            engines: engines.into(),
            clients: vec![client],
            ..Scenario::default()
        };
        Self {
            plan,
            world: scenario.world(),
            scenario,
        }
    }

    /// Goes on with this network up to a second. Returns the paths that the routers name then.
    fn until(&mut self, second: u64, network: &Network) -> Vec<BadPath> {
        let (scenario, world) = (&mut self.scenario, &mut self.world);
        scenario.changes = vec![(Micros(0), Change::Network(network.clone()))];
        scenario.duration = seconds(second).since(world.now);
        scenario.play(world, |_, _| {});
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

/// Runs a plan, and reports all rules to the gate.
fn check(plan: &Plan, gate: &mut Gate) {
    let mut run = Run::new(plan);
    let before = run.until(BREAKS, &Network::default());
    let during = run.until(MENDS, &plan.network);
    let after = run.until(ENDS, &Network::default());
    assert!(run.world.settles_within(seconds(60)), "{plan:?}");
    let bad = run.share(BREAKS + 40..MENDS - 5, |call| run.has_used_bad_path(call));
    let failed = run.share(0..ENDS, |call| !call.is_served());
    let [split_before, split_during, split_after] =
        [10..BREAKS, BREAKS + 40..MENDS, ENDS - 30..ENDS].map(|span| run.share(span, Call::is_split));
    let reused = run.share(ENDS - 30..ENDS, |call| run.has_used_bad_path(call));
    let wrong = during.iter().filter(|found| !run.is_right(found)).count();
    println!(
        "{plan:?}: bad {bad:.3} failed {failed:.3} split {split_before:.2} {split_during:.2} {split_after:.2} reused {reused:.2} \
         named {} wrong {wrong} left {}",
        during.len(),
        after.len()
    );
    // Where decode engines also compute prompts, the share of splits varies widely even in a sound fleet.
    let kept_min = if plan.decoders_serve_whole { 0.25 } else { 0.6 };
    // If they can't, 5 % of the requests may fail. In any case, 15 % may still try a bad path after 40 s.
    let failed_max = if plan.decoders_serve_whole { 0.0 } else { 0.05 };
    gate.record(plan.seed, "requests are served", Holds::Always, failed <= failed_max);
    gate.record(
        plan.seed,
        "a sound fleet has no finding",
        Holds::Always,
        before.is_empty(),
    );
    // A path that no request wants isn't probed either. `docs/disaggregation.md` says that it can stay avoided for ten minutes.
    let have_ended = |left: &[BadPath]| left.len() <= during.len() / 8;
    let findings_end =
        have_ended(&after) || split_after < 0.5 || have_ended(&run.until(MENDS + 600, &Network::default()));
    let bounds = [
        (bad <= 0.15, "bad paths are avoided"),
        (split_during >= kept_min * split_before, "sound paths stay in use"),
        (!during.is_empty() && wrong == 0, "the bad paths are named"),
        (findings_end, "findings end after the repair"),
        (reused > 0.0, "repaired paths are used again"),
    ];
    for (is_met, rule) in bounds {
        gate.record(plan.seed, rule, Holds::ExceptForOutliers, is_met);
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn bad_paths_are_avoided_named_and_used_after_repair() {
    let mut gate = Gate::of_search("PATHS");
    for seed in seeds("PATHS", 0..12) {
        check(&draw(seed), &mut gate);
    }
    gate.assert_passes();
}

/// Only a long stream shows that a slow path is quick again, and most requests here aren't streamed.
/// So five of eight paths may still be avoided 100 s after their repair.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn repair_is_noticed_with_few_streams() {
    let network = Network {
        networks: 2,
        between: Link::Slow(20.0),
        ..Network::default()
    };
    let left = (0..4).map(|seed| {
        let plan = Plan {
            seed,
            prefills: 4,
            decodes: 4,
            routers: 1,
            streamed: true,
            decoders_serve_whole: false,
            network: network.clone(),
        };
        let mut run = Run::new(&plan);
        run.until(BREAKS, &Network::default());
        run.until(MENDS, &network);
        let client = run.scenario.clients[0];
        run.scenario.clients = [(true, 0.4), (false, 3.6)]
            .map(|(streamed, per_s)| Client {
                streamed,
                arrivals: Arrivals::Random(per_s),
                ..client
            })
            .into();
        run.until(ENDS, &Network::default()).len()
    });
    let left = Vec::from_iter(left);

    assert!(
        left.iter().sum::<usize>() <= 20,
        "{left:?} of 8 slow paths are still avoided"
    );
}

/// A router sees few of the paths of a large fleet, and idle prefill engines with broken cards are its first choice.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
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
        run.until(10, &Network::default());
        run.until(65, &plan.network);
        let bad = run.share(45..60, |call| run.has_used_bad_path(call));
        let failed = run.share(45..55, |call| !call.is_served());
        println!("large: bad {bad:.3} failed {failed:.3}");
        assert!(bad <= bad_max && failed <= 0.01, "{bad} {failed} {plan:?}");
    }
}

/// Long responses without a stream end long after their transfer, which was before the fault.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn three_broken_prefill_engines_of_four_are_avoided_soon() {
    let mut gate = Gate::default();
    for (seed, recomputes) in (0..5).flat_map(|seed| [(seed, false), (seed, true)]) {
        let plan = Plan {
            seed,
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
        let long = Client {
            streamed: false,
            limit: Limit::None,
            output: [600, 3_600],
            ..Client::new(Claim::default(), Arrivals::Random(2.0), 3_000, 1)
        };
        run.scenario.clients.push(long);
        run.until(BREAKS, &Network::default());
        run.scenario.clients.pop();
        run.until(BREAKS + 2, &Network::default());
        let found = run.until(BREAKS + 50, &plan.network);
        assert!(run.world.settles_within(seconds(120)));
        let late = BREAKS + 17..BREAKS + 47;
        let (bad, served) = (
            run.share(late.clone(), |call| run.has_used_bad_path(call)),
            run.share(late, Call::is_served),
        );
        println!("{plan:?}: bad {bad:.3} served {served:.3} {found:?}");
        // With `recomputes`, only times show a fault, and a sound path can seem slow too (`docs/disaggregation.md`).
        let wrong = found.iter().filter(|path| !run.is_right(path)).count();
        let are_named = found.len() > 2 * wrong && wrong <= usize::from(recomputes);
        gate.record(seed, "requests are served", Holds::Always, served == 1.0);
        gate.record(seed, ("bad paths are avoided", recomputes), Holds::Mostly, bad <= 0.1);
        gate.record(seed, ("the bad paths are named", recomputes), Holds::Mostly, are_named);
    }
    gate.assert_passes();
}

/// Engines on a busy host are slow for a moment, which the routers can't tell from a slow transfer.
/// A sound path may have the finding `path_slow` for 6 % of the time.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn busy_hosts_are_hardly_ever_named_as_slow_paths() {
    let mut seconds_named = 0;
    for seed in 0..4 {
        let plan = Plan {
            seed,
            prefills: 4,
            decodes: 4,
            routers: 2,
            streamed: true,
            decoders_serve_whole: true,
            network: Network::default(),
        };
        let mut run = Run::new(&plan);
        let mut dice = Dice::new(seed);
        for second in 1..=90 {
            for engine in &mut run.world.engines {
                let factor = if dice.chance(0.3) { dice.within(1.0..8.0) } else { 1.0 };
                engine.model.set_slowdown(factor);
            }
            seconds_named += usize::from(!run.until(second, &plan.network).is_empty());
        }
    }
    assert!(seconds_named <= 20, "{seconds_named} of 360 seconds have a finding");
}

#[test]
fn prefill_engines_serve_until_a_decode_engine_is_back() {
    let plan = Plan {
        decoders_serve_whole: true,
        ..draw(0)
    };
    let (mut run, decoders) = (Run::new(&plan), plan.prefills..plan.prefills + plan.decodes);
    decoders.clone().for_each(|engine| run.world.kill(engine));
    run.until(20, &Network::default());
    decoders.for_each(|engine| run.world.change(engine, |facts| facts.healthy = true));
    run.until(40, &Network::default());
    assert!(run.world.settles_within(seconds(60)));
    let is_on_prefill = |call: &Call| call.decode_engine < plan.prefills;
    let shares = [
        run.share(0..40, Call::is_served),
        run.share(0..10, is_on_prefill),
        run.share(21..40, is_on_prefill),
    ];
    assert_eq!(shares, [1.0, 1.0, 0.0]);
}
