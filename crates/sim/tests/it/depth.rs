//! The queue before workers that compute several prompts at once: pipelines, and ranks behind one address.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::WorkerId;
use cairn_numbers::{median, quantile};
use cairn_routing::{Micros, QueueLimits};

use crate::scenario::{Dice, Tally, judge, seeds};
use crate::world::{Request, Settings, World, keys, seconds};

const TOKEN_S: f64 = 200e-6;
const BLOCK: u32 = 256;
const DEEP: [(u32, u32); 6] = [(2, 1), (4, 1), (8, 1), (1, 3), (1, 8), (2, 2)];

#[derive(Clone, Copy, Debug)]
struct Case {
    stages: u32,
    ranks: u32,
    /// Prompts have one of these lengths.
    prompts: &'static [u32],
    output: u32,
    streamed: bool,
    routers: usize,
    /// The prefill work that arrives, as a share of what all stages and ranks can do.
    load: f64,
    /// The worker's configured sequence slots; 0 for unknown.
    named_slots: u32,
    /// Whether arrivals are a Poisson process. Otherwise, they have even intervals.
    is_poisson: bool,
}

const CASE: Case = Case {
    stages: 1,
    ranks: 1,
    prompts: &[7_500],
    output: 2,
    streamed: true,
    routers: 1,
    load: 0.6,
    named_slots: 0,
    is_poisson: false,
};

fn deep(case: Case) -> [Case; DEEP.len()] {
    DEEP.map(|(stages, ranks)| Case { stages, ranks, ..case })
}

fn model(stages: u32) -> ModelConfig {
    ModelConfig {
        block_size: BLOCK,
        timing: Timing {
            step_base_s: 0.03,
            prefill_token_s: TOKEN_S,
            stages,
            ..Timing::PLAIN
        },
        ..ModelConfig::default()
    }
}

/// One worker, and the arrivals of its prompts.
struct Bench {
    case: Case,
    world: World,
    dice: Dice,
    next_arrival: Micros,
    /// The mean number of prompts in the engine, during the last [`Bench::play`].
    mean_prompts: f64,
}

impl Bench {
    fn new(case: Case, has_queue: bool) -> Self {
        let mut world = World::new(&Settings {
            routers: case.routers,
            queue: has_queue.then(QueueLimits::default),
            ..Settings::default()
        });
        world.add_engine(model(case.stages), |facts| facts.max_num_seqs = case.named_slots);
        world.add_hidden_ranks(case.ranks as usize - 1);
        Self {
            case,
            world,
            dice: Dice::new(1),
            next_arrival: Micros(0),
            mean_prompts: 0.0,
        }
    }

    fn play(mut self, span_s: u64) -> Self {
        let (case, world) = (self.case, &mut self.world);
        let mean_tokens = f64::from(case.prompts.iter().sum::<u32>()) / case.prompts.len() as f64;
        let gap = Micros::from_seconds(mean_tokens * TOKEN_S / case.load / f64::from(case.stages * case.ranks));
        let (end, mut prompts, mut samples) = (world.now.plus(seconds(span_s)), 0, 0);
        while world.now < end {
            while self.next_arrival <= world.now {
                let tokens = self.dice.pick(case.prompts);
                let request = Request {
                    keys: keys(world.calls.len() as u64, tokens / BLOCK),
                    tokens,
                    output: case.output,
                    max_tokens: Some(case.output),
                    streamed: case.streamed,
                    ..Request::default()
                };
                world.send(self.dice.within(0..case.routers), request);
                let gaps = if case.is_poisson { self.dice.exponential() } else { 1.0 };
                self.next_arrival = self.next_arrival.plus(Micros((gaps * gap.0 as f64) as u64));
            }
            world.run(Micros::from_ms(20));
            let running = world.engines.iter().flat_map(|rank| &rank.calls);
            prompts += running.filter(|id| world.calls[**id].first_token.is_none()).count();
            samples += 1;
        }
        self.mean_prompts = prompts as f64 / f64::from(samples);
        self
    }

    /// The p90 of the TTFT in seconds, of the later half of the calls.
    fn p90(&self) -> f64 {
        self.p90_from(self.world.calls.len() / 2)
    }

    fn p90_from(&self, first_call: usize) -> f64 {
        let World { calls, now, .. } = &self.world;
        let ttfts = calls[first_call..]
            .iter()
            .map(|call| call.first_token.unwrap_or(*now).since(call.arrived).as_seconds());
        quantile(ttfts, 0.9).unwrap()
    }

    /// The prompt tokens that were computed in the last `span_s` seconds.
    fn computed(&self, span_s: u64) -> f64 {
        let from = self.world.now.since(seconds(span_s));
        let done = self.world.calls.iter().filter(|call| call.first_token > Some(from));
        done.map(|call| f64::from(call.request.tokens)).sum()
    }

    fn depth(&self) -> u32 {
        self.world.routers[0].status(self.world.now).depth(WorkerId(0)).unwrap()
    }

    /// In how many of the next seconds the worker may have more than one long prompt.
    fn seconds_deeper(mut self, span_s: u64) -> u32 {
        let mut deeper = 0;
        for _ in 0..span_s {
            self = self.play(1);
            deeper += u32::from(self.depth() > 1);
        }
        deeper
    }
}

/// Checks that first tokens take about as long as without a queue. A pipeline that has once had full steps can keep them, and
/// each takes 1.7 s.
fn assert_queue_costs_little(cases: impl IntoIterator<Item = Case>) {
    judge(cases.into_iter().map(|case| {
        // About one run in a hundred has a probe that fails by chance, and a backlog from that time. So the middle one of three counts.
        let excesses = [0.95, 1.0, 1.05].map(|factor| {
            let case = Case {
                load: case.load * factor,
                ..case
            };
            let [queued, direct] = [true, false].map(|has_queue| Bench::new(case, has_queue).play(90).p90());
            queued - 1.5 * direct
        });
        (median(excesses) <= Some(2.0), format!("{case:?}: {excesses:.2?}"))
    }));
}

#[test]
fn deep_workers_answer_as_soon_as_without_a_queue() {
    let lengths: [&[u32]; 4] = [&[600], &[2_500], &[7_500], &[300, 300, 2_000, 6_000, 20_000]];
    let cases = lengths.into_iter().flat_map(|prompts| deep(Case { prompts, ..CASE }));
    assert_queue_costs_little(cases);
}

/// The queue grows until the depth is found, so the first requests count too.
#[test]
fn depth_is_found_soon() {
    let ratios = [0.54, 0.57, 0.6, 0.63, 0.66].map(|load| {
        let case = Case {
            stages: 8,
            load,
            ..CASE
        };
        let [queued, direct] = [true, false].map(|has_queue| Bench::new(case, has_queue).play(30).p90_from(0));
        queued / direct
    });
    let mean = ratios.iter().sum::<f64>() / ratios.len() as f64;
    assert!(mean < 2.2, "{ratios:.2?}");
}

/// Bursts and gaps disturb the probes. All requests count, including those that wait until the depth is found.
/// The TTFT p90 may be 3.5 times that without a queue, and a quarter of the runs may exceed that. The worst of 54 runs had 3.4.
#[test]
fn depth_is_found_with_random_arrivals() {
    let cases = deep(Case {
        is_poisson: true,
        ..CASE
    });
    let ratio = |seed, case| {
        let [queued, direct] = [true, false].map(|has_queue| {
            let bench = Bench {
                dice: Dice::new(seed),
                ..Bench::new(case, has_queue)
            };
            bench.play(60).p90_from(0)
        });
        queued / direct
    };
    let runs = Vec::from_iter(seeds("DEPTH", 0..9).map(|seed| cases.map(|case| ratio(seed, case))));

    let [p50_max, p75_max] = [2.6, 3.5];
    if let Some(tally) = Tally::of_search("DEPTH") {
        for (at, ratio) in runs.iter().flat_map(|run| run.iter().enumerate()) {
            for bound in [p50_max, p75_max] {
                tally.count(&format!("case {at} is below {bound}"), *ratio < bound);
            }
        }
    } else {
        judge(cases.iter().enumerate().map(|(at, case)| {
            let ratios = Vec::from_iter(runs.iter().map(|run| run[at]));
            let [p50, p75] = [0.5, 0.75].map(|at| quantile(ratios.iter().copied(), at).unwrap());
            (
                p50 < p50_max && p75 < p75_max,
                format!("{case:?}: TTFT p90 relative to no queue: {ratios:.2?}"),
            )
        }));
    }
}

#[test]
fn depth_is_found_without_streams() {
    assert_queue_costs_little([2, 60].into_iter().flat_map(|output| {
        deep(Case {
            output,
            streamed: false,
            ..CASE
        })
    }));
}

#[test]
fn depth_is_found_with_long_responses_and_several_routers() {
    assert_queue_costs_little([(1, 60), (2, 2), (5, 2)].into_iter().flat_map(|(routers, output)| {
        deep(Case {
            routers,
            output,
            ..CASE
        })
    }));
}

#[test]
fn slots_of_one_hidden_rank_do_not_limit_all() {
    assert_queue_costs_little([true, false].map(|streamed| Case {
        ranks: 4,
        prompts: &[2_500],
        output: 200,
        streamed,
        named_slots: 16,
        ..CASE
    }));
}

#[test]
fn overloaded_worker_stays_busy_and_the_queue_stays_in_the_router() {
    judge(deep(Case { load: 1.3, ..CASE }).map(|case| {
        let [queued, direct] = [true, false].map(|has_queue| Bench::new(case, has_queue).play(40).play(160));
        let (busy, prompts) = (queued.computed(160) / direct.computed(160), queued.mean_prompts);
        (
            busy > 0.9 && prompts < 3.25 * f64::from(case.stages * case.ranks),
            format!("{case:?}: {busy:.2}, {prompts:.1} prompts"),
        )
    }));
}

#[test]
fn ordinary_engine_rarely_has_a_prompt_more() {
    let lengths: [&[u32]; 2] = [&[7_500], &[2_000, 6_000, 20_000]];
    let kinds = lengths
        .into_iter()
        .flat_map(|prompts| [(prompts, true, 2), (prompts, false, 60)]);
    judge(kinds.map(|(prompts, streamed, output)| {
        let case = Case {
            prompts,
            streamed,
            output,
            load: 1.2,
            ..CASE
        };
        let runs = [1, 2, 3, 4, 5].map(|seed| {
            let bench = Bench {
                dice: Dice::new(seed),
                ..Bench::new(case, true)
            };
            bench.play(100).seconds_deeper(600)
        });
        // A lucky order of lengths can make one probe look like a gain.
        let mean = runs.iter().sum::<u32>() / runs.len() as u32;
        ((1..60).contains(&mean), format!("{case:?}: {runs:?} of 600 seconds"))
    }));
}

/// The engine has just compiled its kernels, so the first probe looks like a gain. The second probe can too.
#[test]
fn engine_that_was_slow_at_first_does_not_stay_deep() {
    judge([6, 8, 10, 12].map(|slow_s| {
        let mut bench = Bench::new(Case { load: 1.2, ..CASE }, true);
        bench.world.engines[0].model.set_slowdown(2.0);
        bench = bench.play(slow_s);
        bench.world.engines[0].model.set_slowdown(1.0);
        // The wider probes of an ageing queue take a minute, once.
        let deeper = bench.play(400).seconds_deeper(600);
        (deeper < 120, format!("slow for {slow_s} s: {deeper} of 600 seconds"))
    }));
}

#[test]
fn depth_follows_an_engine_that_becomes_wider_and_narrower() {
    let mut bench = Bench::new(
        Case {
            stages: 4,
            load: 1.0,
            ..CASE
        },
        true,
    );
    // The measured time can be that of a probe, with four times what the pipeline needs.
    for (stages, most) in [(1, 3.0), (4, 16.0), (1, 3.0), (4, 16.0)] {
        bench.world.kill(0);
        bench.world.reset(0, model(stages));
        bench.world.change(0, |facts| facts.healthy = true);
        bench = bench.play(110).play(40);
        let (busy, prompts) = (
            bench.computed(40) * TOKEN_S / 40.0 / f64::from(stages),
            bench.mean_prompts,
        );
        judge([(
            busy > 0.8 && prompts < most,
            format!("{stages} stages: {busy:.2}, {prompts:.1} prompts"),
        )]);
    }
}
