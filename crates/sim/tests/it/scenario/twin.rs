//! Compares a scenario with its twin: the same load with [`Difference`]s that must not matter.
//!
//! Any difference gives a run other random events. So a twin that seems worse is repeated with other arrivals, and the means decide.
#![expect(clippy::print_stdout, reason = "the figures are for whoever repeats a seed")]

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::LazyLock;

use cairn_fleet::POOL;
use cairn_numbers::quantile;
use cairn_routing::Micros;
use cairn_testkit::{Tally, seeds};

use super::audit::MeanLoad;
use super::{Dice, Difference, Engines, Scenario};
use crate::world::{Call, Outcome, World};

/// The most runs of each side.
const DRAWS_MAX: usize = 4;
/// The hit rate that a difference may cost.
const HIT_LOSS_MAX: f64 = 0.04;
/// The same for a job that begins together with the clients. Routers lend too many engines until hits have shown the clients' need.
const HIT_LOSS_BESIDE_NEW_JOB_MAX: f64 = 0.15;
/// The share of all scenarios that one seed of [`check_in_the_soak`] compares with a twin.
const CHOSEN_SHARE: f64 = 0.1;

/// What the clients of a scenario measure, apart from background jobs. A call that is still open counts as if it ended with the run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    pub hit_rate: f64,
    /// Until the engine has the first token, also without a stream.
    pub ttft_p90_s: f64,
    pub mean_latency_s: f64,
    pub attainment: f64,
}

impl Figures {
    pub fn of(world: &World, clients: usize) -> Self {
        let is_judged =
            |call: &&Call| call.request.client < clients && !call.is_copy && !call.request.claim.is_background();
        let calls = Vec::from_iter(world.calls.iter().filter(is_judged));
        let until = |call: &Call, event: Option<Micros>| event.or(call.ended).unwrap_or(world.now).since(call.arrived);
        let cached = |call: &Call| match call.outcome() {
            Some(Outcome::Served { cached_tokens }) => Some((*cached_tokens, call.request.tokens)),
            _ => None,
        };
        let hits = calls.iter().filter_map(|call| cached(call));
        let meets_slos = |call: &Call| {
            let claim = &call.request.claim;
            let ttft = until(call, call.first_token);
            let tpot = Micros(until(call, None).since(ttft).0 / u64::from(call.generated.max(2) - 1));
            (call.is_served() || call.ended.is_none())
                && claim.ttft_slo.is_none_or(|slo| ttft <= slo)
                && claim.tpot_slo.is_none_or(|slo| tpot <= slo || call.ended.is_none())
        };
        let count = calls.len().max(1) as f64;
        let ttfts = calls.iter().map(|call| until(call, call.first_token).as_seconds());
        Self {
            hit_rate: hits.clone().map(|(cached, _)| f64::from(cached)).sum::<f64>()
                / hits.map(|(_, tokens)| f64::from(tokens)).sum::<f64>().max(1.0),
            ttft_p90_s: quantile(ttfts, 0.9).unwrap_or(0.0),
            mean_latency_s: calls.iter().map(|call| until(call, None).as_seconds()).sum::<f64>() / count,
            attainment: calls.iter().filter(|call| meets_slos(call)).count() as f64 / count,
        }
    }

    fn mean(runs: &[Self]) -> Self {
        let mean = |of: fn(&Self) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        Self {
            hit_rate: mean(|run| run.hit_rate),
            ttft_p90_s: mean(|run| run.ttft_p90_s),
            mean_latency_s: mean(|run| run.mean_latency_s),
            attainment: mean(|run| run.attainment),
        }
    }

    /// Beside a job, clients have fewer engines, and are promised only their SLOs and their hits (`docs/targets.md`).
    fn is_as_good_as(&self, original: &Self, has_job: bool, hit_loss_max: f64) -> bool {
        let is_as_fast = self.ttft_p90_s <= 1.5 * original.ttft_p90_s + 0.1
            && self.mean_latency_s <= 1.15 * original.mean_latency_s + 0.05;
        self.hit_rate >= original.hit_rate - hit_loss_max
            && self.attainment >= original.attainment - 0.04
            && (is_as_fast || has_job)
    }
}

/// A scenario, and the figures of its runs so far.
pub struct Original<'a> {
    scenario: &'a Scenario,
    runs: Vec<Figures>,
    hit_loss_beside_job_max: f64,
    /// Whether the routers have known the engines' mean load in all runs, also in those of twins.
    pub is_load_known: bool,
}

impl<'a> Original<'a> {
    pub fn new(scenario: &'a Scenario) -> Self {
        Self {
            scenario,
            runs: Vec::new(),
            hit_loss_beside_job_max: HIT_LOSS_MAX,
            is_load_known: true,
        }
    }

    /// A scenario that a search has chosen. Routers may learn too late which caches its clients need.
    pub fn of_search(scenario: &'a Scenario) -> Self {
        Self {
            hit_loss_beside_job_max: HIT_LOSS_BESIDE_NEW_JOB_MAX,
            ..Self::new(scenario)
        }
    }

    /// Whether the twin with these differences does as well; `None` if one of them doesn't apply.
    pub fn equals_twin(&mut self, differences: &[Difference]) -> Option<bool> {
        let original = self.scenario;
        let twin = (differences.iter()).try_fold(original.clone(), |twin, difference| difference.apply(&twin))?;
        let mut runs = Vec::new();
        for draw in 0..DRAWS_MAX {
            if self.runs.len() == draw {
                let figures = self.run(original, draw);
                self.runs.push(figures);
            }
            runs.push(self.run(&twin, draw));
            let has_job = differences.contains(&Difference::LowerJob);
            let hit_loss_max = if has_job {
                self.hit_loss_beside_job_max
            } else {
                HIT_LOSS_MAX
            };
            let [before, after] = [&self.runs[..=draw], &runs].map(Figures::mean);
            // A job shares the engines of clients that are punctual, and so slows them down for longer.
            let shares_longer = after.attainment > before.attainment
                && original.clients.iter().any(|client| client.claim.is_background());
            if after.is_as_good_as(&before, has_job || shares_longer, hit_loss_max) {
                return Some(true);
            }
        }
        let [before, after] = [&self.runs, &runs].map(|runs| Figures::mean(runs));
        println!("{differences:?} matter:\n  from {before:.3?}\n  to   {after:.3?}\n{original}");
        Some(false)
    }

    fn run(&mut self, scenario: &Scenario, draw: usize) -> Figures {
        let mut scenario = scenario.clone();
        scenario.settings.seed ^= (draw as u64) << 40;
        let mut world = scenario.world();
        let mut load = MeanLoad::default();
        scenario.play_alone(&mut world, |world, _| load.look(world));
        let step_tokens = scenario
            .engines
            .iter()
            .map(|engines| engines.model.max_batched_tokens)
            .max();
        if !load.is_right(step_tokens.unwrap().into()) {
            println!("with {} routers, the ledgers are wrong: {load:?}", world.routers.len());
            self.is_load_known = false;
        }
        Figures::of(&world, self.scenario.clients.len())
    }
}

/// The search `TWINS_OF_ALL` has seeds only in the soak. Each seed chooses some of the scenarios that any simulation plays. They have to
/// equal a twin with two random differences. The soak counts those that don't, because any bound has outliers.
pub(super) fn check_in_the_soak(scenario: &Scenario, world: &World) {
    static SEEDS: LazyLock<Vec<u64>> = LazyLock::new(|| seeds("TWINS_OF_ALL", 0..0).collect());
    if !world.calls.is_empty() {
        return;
    }
    for seed in SEEDS.iter() {
        let mut scenario = scenario.clone();
        if scenario.engines.is_empty() {
            scenario.engines = engines_of(world);
            scenario.settings = world.settings().clone();
        }
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let dice = &mut Dice::new(hasher.hash_one((seed, scenario.to_string())));
        if dice.chance(CHOSEN_SHARE) {
            let pair = Difference::pair(&scenario, dice);
            let Some(is_equal) = Original::of_search(&scenario).equals_twin(&pair) else {
                continue;
            };

            println!("twin with {pair:?} is equal: {is_equal}; CAIRN_TWINS_OF_ALL_ONLY={seed} repeats that");
            match Tally::of_search("TWINS_OF_ALL") {
                Some(tally) => tally.count_across_tests("a scenario equals its twin", is_equal),
                None => assert!(is_equal, "{pair:?} matter"),
            }
        }
    }
}

/// The engines of a world that a simulation has built by itself.
fn engines_of(world: &World) -> Vec<Engines> {
    let first_ranks = (0..world.engines.len()).filter(|at| world.ranks_of(*at).start == *at);
    let describe = |at: usize| {
        let engine = &world.engines[at];
        let facts = &engine.facts;
        let name = |name: &String| &*name.clone().leak();
        Engines {
            pool: if facts.pool == POOL { POOL } else { name(&facts.pool) },
            role: facts.role,
            serves_whole: facts.decode_serves_whole,
            names_slots: facts.max_num_seqs > 0,
            names_capacity: facts.capacity_tokens > 0,
            max_model_len: facts.max_model_len,
            adapters: Vec::from_iter(facts.adapters.iter().map(name)).leak(),
            ..Engines::new(1, *engine.model.config())
        }
    };
    first_ranks.map(describe).collect()
}
