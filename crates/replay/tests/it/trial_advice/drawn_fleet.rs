//! A small fleet with its traffic, drawn from a seed.

use std::fmt;
use std::ops::Range;

use cairn_fleet::engine_model::{Micros, Profile, Timing};
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Options, Scenario};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// Large blocks keep a rehearsal cheap.
const BLOCK_TOKENS: u64 = 1_024;
/// The rival routes alone for a minute, and the trial takes 40.
const SECONDS: f64 = 2_460.0;
/// A replay assumes this TPOT when it finds the pause between a response and the next turn.
const RECORDED_TOKEN_S: f64 = 0.02;
/// The mean number of turns of a conversation, and of blocks in a prompt.
const TURNS: u32 = 8;
const PROMPT_BLOCKS: f64 = 12.0;

#[derive(Clone, Copy, PartialEq, Debug)]
enum LoadShape {
    Steady,
    Peak,
    SlowOverload,
    Ramp,
    /// A closed loop: each agent waits for its response.
    Agents,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Prompts {
    Unrelated,
    /// Each has a question about one of a set of documents.
    Documents,
    Conversations,
}

pub struct DrawnFleet {
    pub seed: u64,
    /// The engines that Cairn uses.
    pub used: u32,
    pub rival: &'static str,
    pub options: Options,
    shape: LoadShape,
    prompts: Prompts,
    /// The usual load and the highest one, as shares of `capacity_per_s`.
    load: [f64; 2],
    /// About the requests that Cairn's engines can serve within the TPOT SLO, if every possible cache hit happens.
    capacity_per_s: f64,
    peak_s: Range<f64>,
    /// The load swings by this share, with this period in seconds.
    waves: (f64, f64),
    think_s: f64,
    documents: u64,
    median_output: f64,
}

/// A draw from the log-normal distribution, by Box and Muller's method.
fn log_normal(random: &mut SmallRng, median: f64, sigma: f64) -> f64 {
    let radius = (-2.0 * (1.0 - random.random::<f64>()).ln()).sqrt();
    median * (sigma * radius * (std::f64::consts::TAU * random.random::<f64>()).cos()).exp()
}

/// The requests that one engine can serve in a second. The time that prefills take makes the steps of all responses longer.
fn engine_capacity(timing: &Timing, prompts: Prompts, median_output: f64, tpot_s: f64) -> f64 {
    let new_blocks = match prompts {
        Prompts::Unrelated => PROMPT_BLOCKS,
        Prompts::Documents => 1.5,
        Prompts::Conversations => 2.5,
    };
    let [prompt, new] = [PROMPT_BLOCKS, new_blocks].map(|blocks| (blocks * BLOCK_TOKENS as f64) as u64);
    let request_s = timing.prefill_s(prompt - new, new) + 1.3 * median_output * timing.decode_s(prompt);
    (1.0 - timing.step_base_s / tpot_s) / request_s
}

impl DrawnFleet {
    pub fn new(seed: u64) -> Self {
        use LoadShape::{Agents, Peak, Ramp, SlowOverload, Steady};
        use Prompts::{Conversations, Documents, Unrelated};
        let kinds = [
            (Steady, Conversations),
            (SlowOverload, Unrelated),
            (Agents, Conversations),
            (Steady, Documents),
            (Peak, Unrelated),
            (Ramp, Conversations),
            (Steady, Unrelated),
            (Agents, Conversations),
            (Peak, Documents),
            (Steady, Conversations),
        ];
        let (shape, prompts) = kinds[seed as usize % kinds.len()];
        let mut random = SmallRng::seed_from_u64(seed);
        let load = match shape {
            Steady | Agents => [random.random_range(0.25..0.85); 2],
            SlowOverload => [random.random_range(0.8..1.1); 2],
            Peak => [random.random_range(0.25..0.5), random.random_range(0.6..1.5)],
            Ramp => [random.random_range(0.2..0.4), random.random_range(0.5..1.1)],
        };
        let (used, engines) = *[(1, 2), (2, 3), (2, 3), (2, 4), (3, 4)].choose(&mut random).unwrap();
        let profile = ["llama-70b-fp8-4xh100", "qwen3-32b-bf16-2xh100"].choose(&mut random);
        let timing = profile.unwrap().parse::<Profile>().unwrap().bare().timing;
        let ttft_ms = match shape {
            SlowOverload => 30_000,
            Steady | Peak | Ramp | Agents => *[2_000, 5_000, 10_000].choose(&mut random).unwrap(),
        };
        let tpot_ms = *[25, 35, 50].choose(&mut random).unwrap();
        let median_output = random.random_range(150.0..600.0);
        let per_engine = engine_capacity(&timing, prompts, median_output, tpot_ms as f64 / 1e3);
        let think_s = match shape {
            Agents => random.random_range(2.0..10.0),
            Steady | Peak | Ramp | SlowOverload => random.random_range(15.0..40.0),
        };
        // The caches hold the prompts of one round of turns, but not a copy of them on each engine.
        let round_s = think_s + 1.3 * median_output * tpot_ms as f64 / 1e3;
        let round_blocks = load[1] * per_engine * round_s * PROMPT_BLOCKS;
        let cache_blocks = (round_blocks * random.random_range(1.0..3.0)).max(300.0);
        let peak_from_s = random.random_range(100.0..SECONDS - 300.0);
        let [ttft, tpot] = [ttft_ms, tpot_ms].map(|ms| Some(Micros::from_ms(ms)));
        let options = Options {
            engines,
            timing: Some(timing),
            capacity_tokens: cache_blocks as u64 * BLOCK_TOKENS,
            block_size: BLOCK_TOKENS as u32,
            target: ttft,
            slo_ttft: ttft,
            target_tpot: tpot,
            slo_tpot: tpot,
            streamed: random.random_bool(0.85),
            duration: Micros::from_ms(SECONDS as u64 * 1_000),
            scenario: if used > 1 && random.random_bool(0.15) {
                Scenario::Restart
            } else {
                Scenario::Steady
            },
            engine_start: Some(Micros::from_ms(random.random_range(20_000..180_000))),
            keeps_requests: true,
            ..Options::default()
        };
        let rivals = ["round-robin", "random", "least-requests", "lmetric", "session"];
        Self {
            seed,
            used,
            rival: rivals.choose(&mut random).unwrap(),
            options,
            shape,
            prompts,
            load,
            capacity_per_s: f64::from(used) * per_engine,
            peak_s: peak_from_s..peak_from_s + random.random_range(40.0..240.0),
            waves: (random.random_range(0.0..0.25), random.random_range(120.0..900.0)),
            think_s,
            documents: (f64::from(used) * cache_blocks / PROMPT_BLOCKS * random.random_range(0.3..0.7)) as u64,
            median_output,
        }
    }

    fn load_at(&self, at_s: f64) -> f64 {
        let [usual, highest] = self.load;
        let (swing, period_s) = self.waves;
        let load = match self.shape {
            LoadShape::Ramp => usual + (highest - usual) * at_s / SECONDS,
            _ if self.peak_s.contains(&at_s) => highest,
            _ => usual,
        };
        load * (1.0 + swing * (std::f64::consts::TAU * at_s / period_s).sin())
    }

    /// The block ids of each turn of a session. The ids below 2^20 are those of documents.
    fn session(&self, number: u64, random: &mut SmallRng) -> Vec<Vec<u64>> {
        let own = |blocks: u64| (0..blocks).map(move |block| (number << 20) + block);
        match self.prompts {
            Prompts::Unrelated => vec![own(log_normal(random, 10.0, 0.6).clamp(1.0, 60.0) as u64).collect()],
            Prompts::Documents => {
                let document = random.random_range(0..self.documents);
                let shared = (0..6 + document % 10).map(|block| document * 16 + block);
                vec![shared.chain(own(random.random_range(1..=2))).collect()]
            }
            Prompts::Conversations => {
                let first = log_normal(random, 7.0, 0.6).clamp(1.0, 40.0) as u64;
                let turns = random.random_range(2..=2 * TURNS - 2);
                (0..turns).map(|turn| own(first + u64::from(turn)).collect()).collect()
            }
        }
    }

    /// The trace and the options, with `scale` times the drawn load.
    pub fn traffic(&self, scale: f64) -> (Trace, Options) {
        let mut random = SmallRng::seed_from_u64(!self.seed);
        let turns = if self.prompts == Prompts::Conversations {
            TURNS
        } else {
            1
        };
        let most = self.load[1] * (1.0 + self.waves.0);
        let sessions_per_s = scale * most * self.capacity_per_s / f64::from(turns);
        let is_closed = self.shape == LoadShape::Agents;
        // Agents must not run out of conversations.
        let end_s = SECONDS * if is_closed { 2.5 } else { 1.0 };
        let mut rows = Vec::new();
        // Conversations are under way when the trace begins.
        let mut start_s = if is_closed { 0.0 } else { -300.0 };
        for number in 1.. {
            start_s -= (1.0 - random.random::<f64>()).ln() / sessions_per_s;
            if start_s > end_s {
                break;
            }
            if random.random::<f64>() * most > self.load_at(start_s) {
                continue;
            }
            let mut at_s = start_s;
            for ids in self.session(number, &mut random) {
                let output = log_normal(&mut random, self.median_output, 0.7).clamp(8.0, 4_000.0);
                let row = serde_json::json!({
                    "timestamp": (at_s * 1e3) as u64,
                    "input_length": ids.len() as u64 * BLOCK_TOKENS,
                    "output_length": output as u64,
                    "hash_ids": ids,
                    "session_id": number,
                });
                rows.extend((0.0..end_s).contains(&at_s).then(|| (at_s, row.to_string() + "\n")));
                at_s += output * RECORDED_TOKEN_S + self.think_s * random.random_range(0.5..1.5);
            }
        }
        rows.sort_by(|a, b| a.0.total_cmp(&b.0));
        let text: String = rows.into_iter().map(|row| row.1).collect();
        let format = ReadOptions {
            block: Some(BLOCK_TOKENS as u32),
            ..ReadOptions::default()
        };
        let response_s = self.median_output * self.options.slo_tpot.unwrap().as_seconds();
        let agents = scale * self.load[1] * self.capacity_per_s * (self.think_s + response_s);
        let options = Options {
            users: if is_closed { agents.ceil() as u32 } else { 0 },
            ..self.options.clone()
        };
        (read("drawn.jsonl", text.as_bytes(), &format).unwrap(), options)
    }
}

impl fmt::Display for DrawnFleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = &self.options;
        let [ttft_s, tpot_s] = [options.slo_ttft, options.slo_tpot].map(|slo| slo.unwrap().as_seconds());
        write!(
            f,
            "{} {:?} {:?} {:.2?}, ",
            self.seed, self.shape, self.prompts, self.load
        )?;
        write!(f, "{} of {} against {}, ", self.used, options.engines, self.rival)?;
        write!(
            f,
            "{:?}, streamed {}, SLOs {ttft_s} s and {tpot_s} s",
            options.scenario, options.streamed
        )
    }
}
