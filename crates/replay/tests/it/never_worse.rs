//! Compares Cairn's defaults with a plain load balancer on drawn loads: `least-requests` without a queue. The start of each
//! load counts too. About one load in a hundred may be clearly worse: 2 of 300 were. No load has DP groups.
//!
//! `CAIRN_LOADS_SEEDS=600` sets the number of loads, and `CAIRN_LOADS_FIRST` the first seed.

use cairn_fleet::engine_model::{Micros, Timing};
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Options, Run};
use cairn_routing::PolicyConfig;
use cairn_testkit::{Tally, seeds};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

/// Tokens for each block id of the traces.
const BLOCK: u32 = 512;
pub const PLAIN: Timing = Timing {
    step_base_s: 0.012,
    prefill_token_s: 4.4e-5,
    prefill_pair_s: 1e-9,
    decode_sequence_s: 4e-5,
    decode_context_s: 3e-8,
    transfer_base_s: 0.003,
    transfer_token_s: 1e-6,
    ..Timing::PLAIN
};
const PIPELINE: Timing = Timing {
    step_base_s: 0.03,
    prefill_token_s: 2e-4,
    prefill_pair_s: 2e-10,
    decode_context_s: 1e-8,
    stages: 4,
    ..PLAIN
};

/// One kind of conversation. Lengths are means, in tokens.
#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    pub per_s: f64,
    /// Conversations begin between these seconds.
    pub span_s: [f64; 2],
    /// The number and the length of the system prompts.
    pub prefixes: u32,
    pub shared: u32,
    /// The new tokens of a first turn. Later turns add a block and the response.
    pub own: u32,
    pub output: u32,
    pub turns: u32,
}

pub const TRAFFIC: Traffic = Traffic {
    per_s: 1.0,
    span_s: [0.0, 120.0],
    prefixes: 1,
    shared: 0,
    own: 1_000,
    output: 30,
    turns: 1,
};

pub fn trace(seed: u64, kinds: &[Traffic]) -> Trace {
    let (mut random, mut rows, mut own_ids) = (SmallRng::seed_from_u64(seed), Vec::new(), 1 << 20);
    for (number, kind) in (0..).zip(kinds) {
        let mut begin_s = kind.span_s[0];
        while begin_s < kind.span_s[1] {
            let shared_ids = (8 * number + random.random_range(0..kind.prefixes)) << 10;
            let own = f64::from(kind.own) * 0.72 * 4f64.powf(random.random_range(-1.0..1.0));
            let (mut at_s, mut tokens) = (begin_s, kind.shared + own as u32);
            for turn in 0..kind.turns {
                let output = random.random_range(kind.output / 2..=kind.output * 3 / 2);
                let id = |at| at + if at < kind.shared / BLOCK { shared_ids } else { own_ids };
                let mut ids = Vec::from_iter((0..tokens / BLOCK).map(id));
                ids.extend((tokens % BLOCK > 0).then_some(own_ids + 1_000 + turn));
                rows.push(((at_s * 1e3) as u64, tokens, output, ids));
                at_s += 0.04 * f64::from(output) + random.random_range(5.0..8.0);
                tokens += output + BLOCK;
            }
            own_ids += 1 << 10;
            begin_s -= (1.0 - random.random::<f64>()).ln() / kind.per_s;
        }
    }
    rows.sort();
    let lines = rows.into_iter().map(|(at, input, output, ids)| {
        json!({"timestamp": at, "input_length": input, "output_length": output, "hash_ids": ids}).to_string() + "\n"
    });
    read("drawn", String::from_iter(lines).as_bytes(), &ReadOptions::default()).unwrap()
}

pub fn fleet(engines: u32, timing: Timing) -> Options {
    Options {
        engines,
        timing: Some(timing),
        block_size: 64,
        capacity_tokens: 1_000_000,
        slo_ttft: Some(Micros::from_ms(5_000)),
        slo_tpot: Some(Micros::from_ms(50)),
        ..Options::default()
    }
}

pub fn with_slos(options: Options) -> Options {
    Options {
        target: options.slo_ttft,
        target_tpot: options.slo_tpot,
        ..options
    }
}

/// The runs of Cairn and of the balancer.
fn both(trace: &Trace, options: &Options) -> [Run; 2] {
    let plain = Options {
        queue: false,
        target: None,
        target_tpot: None,
        ..options.clone()
    };
    [("kv", options), ("least-requests", &plain)].map(|(policy, options)| {
        cairn_replay::run(trace, &PolicyConfig::by_name(policy).unwrap(), 1, options, &mut |_| {}).unwrap()
    })
}

/// The mean latency and the TTFT p90 in milliseconds, and the SLO attainment.
fn figures(run: &Run) -> [f64; 3] {
    [run.e2e_ms.mean, run.ttft_ms.p90, run.goodput.unwrap().request_share]
}

/// Five points less SLO attainment, a quarter more mean latency, or twice the TTFT p90 plus 1 s.
fn is_clearly_worse(one: &Run, other: &Run, options: &Options) -> bool {
    let [[mean, ttft, share], [other_mean, other_ttft, other_share]] = [one, other].map(figures);
    let is_slower = mean > 1.25 * other_mean + 100.0;
    match options.target {
        Some(_) => share < other_share - 0.05 || (is_slower && share < other_share + 0.01),
        None => is_slower || (ttft > 2.0 * other_ttft + 1_000.0 && mean > 0.95 * other_mean),
    }
}

#[track_caller]
fn assert_not_worse(trace: &Trace, options: &Options) {
    let [ours, plain] = &both(trace, options);
    assert!(
        !is_clearly_worse(ours, plain, options),
        "{:.2?}",
        [ours, plain].map(figures)
    );
}

fn pick<T: Copy>(random: &mut SmallRng, values: &[T]) -> T {
    values[random.random_range(0..values.len())]
}

/// A fleet, and traffic that takes roughly 30 to 70 % of that fleet.
fn draw(seed: u64) -> (Options, Vec<Traffic>) {
    let random = &mut SmallRng::seed_from_u64(seed);
    let engines = pick(random, &[2, 4, 8]);
    let (timing, prefill) = pick(random, &[(PLAIN, 0), (PLAIN, 0), (PIPELINE, 0), (PLAIN, engines / 2)]);
    let options = Options {
        prefill,
        decoders_serve_whole: random.random(),
        routers: pick(random, &[1, 1, 3]),
        max_num_seqs: pick(random, &[32, 256, 256]),
        slots_known: random.random(),
        streamed: random.random_bool(0.7),
        ..fleet(engines, timing)
    };
    let count = random.random_range(1..=3u32);
    let engines_each = f64::from(engines - prefill) / f64::from(count);
    let kinds = Vec::from_iter((0..count).map(|number| {
        let kind = Traffic {
            span_s: [pick(random, &[0.0, 40.0]) * f64::from(number.min(1)), 120.0],
            prefixes: pick(random, &[1, 1, 4]),
            shared: pick(random, &[0, 0, 4_096, 16_384, 24_576]),
            own: pick(random, &[100, 1_000, 4_000, 16_000]),
            output: pick(random, &[2, 30, 300, 1_000]),
            turns: pick(random, &[1, 1, 4]),
            ..TRAFFIC
        };
        let [shared, own, output, turns] = [kind.shared, kind.own, kind.output, kind.turns].map(f64::from);
        let turn_s = 0.04 + output * ((shared + own) * timing.decode_context_s + 1e-4);
        let by_time = random.random_range(0.3..0.7) / ((own + shared / 8.0) * 5.5e-5 + turns * turn_s);
        let by_slots = 0.5 * f64::from(options.max_num_seqs) / (turns * output * 0.03);
        let per_s = (engines_each * by_time.min(by_slots)).min(8.0 / turns);
        Traffic { per_s, ..kind }
    }));
    let options = if random.random_bool(0.4) {
        with_slos(options)
    } else {
        options
    };
    let options = if random.random_bool(0.3) {
        with_memory(options, pick(random, &MEMORIES), pick(random, &[2e-6, 2e-5]))
    } else {
        options
    };
    (options, kinds)
}

/// Where a fleet keeps the blocks that leave the GPUs.
#[derive(Clone, Copy, Debug)]
enum Memory {
    PrivateTiers,
    HostTier,
    Store,
}

const MEMORIES: [Memory; 3] = [Memory::PrivateTiers, Memory::HostTier, Memory::Store];

/// The fleet with smaller GPU caches, and three times as much `memory`, from which a token loads in `token_s`.
fn with_memory(options: Options, memory: Memory, token_s: f64) -> Options {
    let capacity_tokens = 400_000;
    let each = 3 * capacity_tokens;
    let (cpu_tokens, engines_per_host, shared_tokens) = match memory {
        Memory::PrivateTiers => (each, 1, 0),
        Memory::HostTier => (each, options.engines, 0),
        Memory::Store => (0, 1, each * u64::from(options.engines)),
    };
    let timing = options.timing.map(|timing| Timing {
        host_load_token_s: token_s,
        shared_load_token_s: token_s,
        ..timing
    });
    Options {
        timing,
        capacity_tokens,
        cpu_tokens,
        engines_per_host,
        shared_tokens,
        ..options
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn few_drawn_loads_are_lost_and_many_won() {
    let tally = Tally::of_search("LOADS");
    let (mut count, mut lost, mut won) = (0u64, 0, 0);
    for seed in seeds("LOADS", 0..100) {
        count += 1;
        let (options, kinds) = draw(seed);
        let [ours, plain] = &both(&trace(seed, &kinds), &options);
        let is_won = is_clearly_worse(plain, ours, &options);
        let is_lost = is_clearly_worse(ours, plain, &options);
        if let Some(tally) = &tally {
            tally.count("the load is won", is_won);
            tally.count("the load isn't lost", !is_lost);
        }

        won += u64::from(is_won);
        if is_lost {
            lost += 1;
            let Options {
                engines,
                prefill,
                routers,
                target,
                ..
            } = options;
            let (stages, figures) = (options.default_timing().stages, [ours, plain].map(figures));
            eprintln!("lost {seed}: {figures:.2?}; {engines} engines, {prefill} for prefills, {stages} stages");
            eprintln!("  {routers} routers, TTFT SLO {target:?}, {kinds:.1?}");
        }
    }
    eprintln!("{lost} of {count} loads lost, {won} won");

    if tally.is_none() {
        // The README promises one lost load in a hundred. A sample may exceed that by two standard deviations.
        let promised = count as f64 / 100.0;
        let lost_max = (promised + 2.0 * promised.sqrt()).round().max(1.0) as u64;
        assert!(lost <= lost_max && won >= count / 10);
    }
}

/// The router has only seen short responses, so its estimates show no harm in a large batch.
#[test]
fn long_responses_behind_one_system_prompt_spread() {
    let short = Traffic {
        per_s: 5.0,
        span_s: [0.0, 8.0],
        ..TRAFFIC
    };
    let long = Traffic {
        span_s: [10.0, 30.0],
        shared: 24_576,
        own: 100,
        output: 1_000,
        ..short
    };
    for options in [fleet(4, PLAIN), with_slos(fleet(4, PLAIN))] {
        assert_not_worse(&trace(1, &[short, long]), &options);
    }
}

#[test]
fn conversations_spread_before_a_prefill_cache_overflows() {
    let chats = trace(
        1,
        &[Traffic {
            span_s: [0.0, 30.0],
            shared: 4_096,
            turns: 6,
            ..TRAFFIC
        }],
    );
    let [small, large] = [50_000, 1_000_000].map(|capacity_tokens| {
        let options = Options {
            prefill: 3,
            decoders_serve_whole: false,
            capacity_tokens,
            ..fleet(5, PLAIN)
        };
        both(&chats, &options)[0].hit
    });
    assert!(small > large - 0.03, "{small} against {large}");
}

#[test]
fn decode_workers_are_neither_crowded_nor_stalled() {
    let options = Options {
        prefill: 4,
        ..fleet(8, PLAIN)
    };
    let short = Traffic {
        per_s: 6.0,
        shared: 16_384,
        ..TRAFFIC
    };
    let long = Traffic {
        per_s: 1.5,
        own: 16_000,
        output: 300,
        ..short
    };
    for kind in [short, long] {
        assert_not_worse(&trace(11, &[kind]), &options);
    }
}

#[test]
fn loose_tpot_slo_crowds_no_decode_worker() {
    let options = with_slos(Options {
        prefill: 2,
        slo_tpot: Some(Micros::from_ms(100)),
        ..fleet(6, PLAIN)
    });
    let questions = Traffic {
        per_s: 3.0,
        shared: 16_384,
        own: 300,
        output: 300,
        ..TRAFFIC
    };
    assert_not_worse(&trace(3, &[questions]), &options);
}

/// The TTFT p90 may be twice that of a plain balancer.
#[test]
fn short_prompts_do_not_herd_on_one_pipeline() {
    let chats = Traffic {
        per_s: 10.0,
        output: 300,
        ..TRAFFIC
    };
    let [ours, plain] = both(&trace(1, &[chats]), &fleet(4, PIPELINE)).map(|run| run.ttft_ms.p90);
    assert!(ours < 2.0 * plain, "{ours} against {plain}");
}

#[test]
fn pipeline_gets_enough_mixed_prompts() {
    // Requests wait while a router measures the depth. The ratio compares the TTFT p90 with that of a plain balancer.
    for (stages_known, ratio_max) in [(true, 1.5), (false, 3.0)] {
        let options = Options {
            stages_known,
            ..fleet(1, PIPELINE)
        };
        let ratios = Vec::from_iter((0..20).map(|seed| {
            let mixed = trace(
                seed,
                &[Traffic {
                    per_s: 2.0,
                    own: 6_000,
                    ..TRAFFIC
                }],
            );
            let [ours, plain] = both(&mixed, &options);
            ours.ttft_ms.p90 / plain.ttft_ms.p90
        }));
        assert!(
            ratios.iter().filter(|ratio| **ratio > ratio_max).count() <= 2,
            "{stages_known}: {ratios:.1?}"
        );
    }
}

#[test]
fn prefills_of_pipelines_share_their_stalls() {
    let even = Traffic {
        per_s: 6.0,
        own: 4_000,
        ..TRAFFIC
    };
    assert_not_worse(&trace(1, &[even]), &fleet(4, PIPELINE));
    let long = Traffic {
        per_s: 3.0,
        own: 16_000,
        output: 2,
        ..TRAFFIC
    };
    assert_not_worse(&trace(1, &[long]), &with_slos(fleet(4, PIPELINE)));
}

#[test]
fn idle_prefill_workers_take_the_stalls() {
    let options = Options {
        prefill: 4,
        ..fleet(10, PLAIN)
    };
    let long = Traffic {
        per_s: 3.3,
        span_s: [0.0, 60.0],
        own: 16_000,
        output: 300,
        ..TRAFFIC
    };
    let frequent = Traffic {
        per_s: 12.0,
        shared: 4_096,
        own: 4_000,
        ..long
    };
    assert_not_worse(&trace(1, &[long]), &options);
    assert_not_worse(&trace(1, &[frequent]), &with_slos(Options { routers: 3, ..options }));
}

/// Every engine can load every conversation, but the links can carry only a part of the turns.
#[test]
fn slow_shared_tiers_leave_kv_ahead_of_lmetric() {
    let agents = Traffic {
        per_s: 0.4,
        span_s: [0.0, 300.0],
        own: 40_000,
        output: 50,
        turns: 12,
        ..TRAFFIC
    };
    let trace = trace(1, &[agents]);
    for (memory, prefill) in [(Memory::HostTier, 0), (Memory::Store, 0), (Memory::Store, 3)] {
        let options = with_slos(Options {
            prefill,
            routers: 2,
            ..fleet(5, PLAIN)
        });
        let options = with_memory(options, memory, 2e-5);
        let [ours, theirs] = ["kv", "lmetric"].map(|policy| {
            let run = cairn_replay::run(
                &trace,
                &PolicyConfig::by_name(policy).unwrap(),
                1,
                &options,
                &mut |_| {},
            );
            run.map(|run| [run.goodput.unwrap().request_share, run.fetched])
                .unwrap()
        });
        eprintln!("{memory:?}, {prefill} prefill engines: {ours:.3?} against {theirs:.3?}");
        assert!(ours[0] >= theirs[0] && ours[1] < theirs[1]);
    }
}
