//! Generates synthetic workloads from a seed: long shared contexts, short chats, retrieval, coding agents, a published
//! benchmark with 8,000-token prefixes, conversations behind shared system prompts, prompts that share nothing, and two kinds
//! of overload.
//!
//! Mathematical functions come from `libm` instead of the platform, so that a seed gives the same trace on every
//! machine.

use super::{Builder, Row, Trace};
use cairn_fleet::engine_model::{Micros, Timing};
use cairn_numbers::SplitMix;

/// Names that [`synthetic`] accepts.
pub const SYNTHETIC_NAMES: [&str; 11] = [
    "longctx",
    "chat",
    "rag",
    "agent",
    "sagemaker-8k",
    "system-prompts",
    "unique",
    "mixed",
    "overload",
    "flood",
    "day",
];

/// Tokens per block.
const BLOCK: u32 = 16;

/// SplitMix64 random numbers, with the distributions that the workloads need.
pub(crate) struct SeededRandom(SplitMix);

impl SeededRandom {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SplitMix(seed))
    }

    fn next(&mut self) -> u64 {
        self.0.draw()
    }

    pub(crate) fn unit(&mut self) -> f64 {
        (self.next() >> 11) as f64 * (1.0 / (1u64 << 53) as f64)
    }

    pub(super) fn exponential(&mut self, mean: f64) -> f64 {
        -mean * libm::log(1.0 - self.unit())
    }

    pub(super) fn normal(&mut self) -> f64 {
        let radius = (-2.0 * libm::log(1.0 - self.unit())).sqrt();
        radius * libm::cos(2.0 * std::f64::consts::PI * self.unit())
    }

    fn lognormal(&mut self, mu: f64, sigma: f64, low: f64, high: f64) -> u32 {
        libm::exp(mu + sigma * self.normal()).max(low).min(high) as u32
    }

    pub(super) fn integer(&mut self, low: u32, high: u32) -> u32 {
        low + (self.unit() * f64::from(high - low + 1)) as u32
    }

    /// A random element of `all`, which isn't empty.
    pub(crate) fn choose<T: Copy>(&mut self, all: &[T]) -> T {
        all[(self.unit() * all.len() as f64) as usize]
    }

    /// Draws an index from a table of cumulative weights.
    fn zipf(&mut self, cumulative: &[f64]) -> usize {
        let at = self.unit() * cumulative.last().copied().unwrap_or(0.0);
        cumulative.partition_point(|sum| *sum < at).min(cumulative.len() - 1)
    }
}

fn zipf_table(count: usize, exponent: f64) -> Vec<f64> {
    let mut sum = 0.0;
    let weights = (1..=count).map(|k| {
        sum += libm::pow(k as f64, -exponent);
        sum
    });
    weights.collect()
}

/// Block id for content number `number` of a kind; kinds don't overlap.
fn content_id(kind: u64, number: usize) -> u64 {
    kind << 48 | number as u64
}

/// Generates the workload with this name; `None` for unknown names. `seed` 0 selects the workload's default seed.
#[must_use]
pub fn synthetic(name: &str, seed: u64) -> Option<Trace> {
    let own = |recipe: u64| if seed == 0 { recipe } else { seed };
    let builder = match name {
        "longctx" => long_context(own(1), &LONG_CONTEXT),
        "sagemaker-8k" => long_context(own(1), &PUBLISHED),
        "chat" => chat(own(2)),
        "rag" => rag(own(3)),
        "agent" => agent(own(4)),
        "system-prompts" => system_prompts(own(5)),
        "unique" => unique(own(6)),
        "mixed" => mixed(own(7)),
        "overload" => overload(own(8)),
        "flood" => flood(own(9)),
        "day" => return Some(super::day(own(10), Micros::from_seconds(86_400.0))),
        _ => return None,
    };
    let mut trace = builder.build(&format!("synthetic:{name}"), BLOCK);
    if name == "sagemaker-8k" {
        trace.timing = Some(published_timing());
    }
    Some(trace)
}

/// Step costs derived from the published times. A prompt of 8,000 cached tokens and a question of 92 takes 63 ms, and a
/// prompt of 8,092 uncached tokens takes 280 ms. These times give 27 µs per token plus 60.5 ms per request. No decode
/// times were published, and outputs here are one token long.
fn published_timing() -> Timing {
    Timing {
        step_base_s: 0.0605,
        prefill_token_s: 27.1e-6,
        prefill_pair_s: 0.0,
        ..Timing::llama_8b_h100()
    }
}

/// Parameters of a workload whose requests consist of a shared prefix and a question.
struct LongContext {
    /// Number of prefixes in use at one time.
    prefixes: usize,
    /// Requests per prefix before the prefix is replaced; every second prefix gets one fewer. 0: prefixes are never
    /// replaced.
    uses: u32,
    prefix_tokens: u32,
    per_s: f64,
    seconds: f64,
    question: (u32, u32),
    output: (u32, u32),
}

impl LongContext {
    /// Number of requests for a prefix. 0 wraps around when counted down, so the prefix is never replaced.
    fn uses_of(&self, prefix: usize) -> u32 {
        self.uses.saturating_sub(prefix as u32 % 2)
    }
}

const LONG_CONTEXT: LongContext = LongContext {
    prefixes: 512,
    uses: 0,
    prefix_tokens: 8_000,
    per_s: 7.0,
    seconds: 3_600.0,
    question: (64, 512),
    output: (128, 384),
};

/// Each 8,000-token prefix is used about 5.5 times.
const PUBLISHED: LongContext = LongContext {
    prefixes: 100,
    uses: 6,
    prefix_tokens: 8_000,
    per_s: 8.1,
    seconds: 680.0,
    question: (24, 160),
    output: (1, 1),
};

fn long_context(seed: u64, shape: &LongContext) -> Builder {
    let (mut draw, mut builder, mut questions) = (SeededRandom::new(seed), Builder::new(), 0);
    let popularity = zipf_table(shape.prefixes, 0.0);
    // The current prefix of each slot, and the number of requests left for that prefix.
    let mut slots: Vec<(usize, u32)> = (0..shape.prefixes).map(|at| (at, shape.uses_of(at))).collect();
    let mut fresh = shape.prefixes;
    let mut at = draw.exponential(1.0 / shape.per_s);
    while at < shape.seconds {
        let slot = draw.zipf(&popularity);
        let prefix = slots[slot].0;
        slots[slot].1 = slots[slot].1.wrapping_sub(1);
        if slots[slot].1 == 0 {
            slots[slot] = (fresh, shape.uses_of(fresh));
            fresh += 1;
        }
        let question = draw.integer(shape.question.0, shape.question.1);
        let output = draw.integer(shape.output.0, shape.output.1);
        questions += 1;
        let segments = [
            (content_id(1, prefix), shape.prefix_tokens),
            (content_id(2, questions), question),
        ];
        push_request(&mut builder, at, output, &segments, &format!("p{prefix}"));
        at += draw.exponential(1.0 / shape.per_s);
    }
    builder
}

fn rag(seed: u64) -> Builder {
    let (mut draw, mut builder, mut questions) = (SeededRandom::new(seed), Builder::new(), 0);
    let popularity = zipf_table(400, 0.9);
    let lengths: Vec<u32> = (0..400).map(|_| draw.lognormal(8.6, 0.6, 512.0, 32_000.0)).collect();
    let mut at = draw.exponential(0.25);
    while at < 1_800.0 {
        let document = draw.zipf(&popularity);
        let (question, output) = (draw.integer(24, 160), draw.integer(64, 400));
        questions += 1;
        let segments = [
            (content_id(1, 0), 320),
            (content_id(2, document), lengths[document]),
            (content_id(3, questions), question),
        ];
        push_request(&mut builder, at, output, &segments, &format!("d{document}"));
        at += draw.exponential(0.25);
    }
    builder
}

fn chat(seed: u64) -> Builder {
    let (mut draw, mut builder) = (SeededRandom::new(seed), Builder::new());
    let mut start = draw.exponential(0.5);
    let mut session = 0;
    while start < 3_600.0 {
        session += 1;
        let turns = draw.lognormal(1.011, 0.728, 1.0, 20.0);
        let (mut at, mut length) = (start, 0);
        for turn in 0..turns {
            let (mu, sigma) = if turn == 0 { (3.523, 1.698) } else { (2.91, 1.222) };
            length += draw.lognormal(mu, sigma, 1.0, 8_000.0) + 8;
            let output = draw.lognormal(5.266, 1.087, 1.0, 2_048.0);
            if length > 32_768 {
                break;
            }
            if at < 3_600.0 {
                let segments = [(content_id(1, session), length)];
                push_request(&mut builder, at, output, &segments, &session.to_string());
            }
            length += output + 5;
            at += 0.02 * f64::from(output) + draw.exponential(25.0);
        }
        start += draw.exponential(0.5);
    }
    builder
}

fn agent(seed: u64) -> Builder {
    let (mut draw, mut builder) = (SeededRandom::new(seed), Builder::new());
    let groups = zipf_table(12, 1.0);
    let starts: Vec<u32> = (0..12).map(|_| draw.integer(12_000, 16_000)).collect();
    let mut start = draw.exponential(20.0);
    let mut session = 0;
    while start < 3_600.0 {
        session += 1;
        let group = draw.zipf(&groups);
        let turns = draw.lognormal(3.75, 1.1, 3.0, 400.0);
        let shared = starts[group];
        let mut length = shared + draw.lognormal(8.6, 0.9, 500.0, 60_000.0);
        let (mut at, mut compactions) = (start, 0);
        for _ in 0..turns {
            let output = draw.lognormal(5.36, 0.85, 20.0, 8_000.0);
            if length > 180_000 {
                // Context compaction: system prompt and tools stay, and a summary replaces the rest.
                compactions += 1;
                length = shared + 6_000;
            }
            if at < 3_600.0 {
                let own = content_id(2 + compactions, session);
                let segments = [(content_id(1, group), shared), (own, length - shared)];
                push_request(&mut builder, at, output, &segments, &session.to_string());
            }
            let pause = if draw.unit() < 0.85 { 12.0 } else { 120.0 };
            at += 1.0 + 0.02 * f64::from(output) + draw.exponential(pause);
            length += output + draw.lognormal(6.1, 1.3, 20.0, 20_000.0);
        }
        start += draw.exponential(20.0);
    }
    builder
}

/// Conversations of 3 to 9 turns that begin with one of 20 system prompts; a few system prompts are in most
/// conversations.
fn system_prompts(seed: u64) -> Builder {
    let (mut draw, mut builder) = (SeededRandom::new(seed), Builder::new());
    let popularity = zipf_table(20, 1.0);
    let lengths: Vec<u32> = (0..20).map(|_| draw.integer(2_000, 6_000)).collect();
    let mut start = draw.exponential(3.0);
    let mut session = 0;
    while start < 3_600.0 {
        session += 1;
        let system = draw.zipf(&popularity);
        let (mut at, mut length) = (start, 0);
        for _ in 0..draw.integer(3, 9) {
            length += draw.integer(50, 1_000);
            let output = draw.integer(100, 600);
            if at < 3_600.0 {
                let segments = [
                    (content_id(1, system), lengths[system]),
                    (content_id(2, session), length),
                ];
                push_request(&mut builder, at, output, &segments, &session.to_string());
            }
            length += output;
            at += 0.02 * f64::from(output) + draw.exponential(25.0);
        }
        start += draw.exponential(3.0);
    }
    builder
}

/// Single requests whose prompts share nothing, so that no cache helps.
fn unique(seed: u64) -> Builder {
    let (mut draw, mut builder) = (SeededRandom::new(seed), Builder::new());
    let (mut at, mut number) = (draw.exponential(0.5), 0);
    while at < 3_600.0 {
        number += 1;
        let (input, output) = (draw.integer(1_000, 8_000), draw.integer(100, 600));
        push_request(
            &mut builder,
            at,
            output,
            &[(content_id(1, number), input)],
            &number.to_string(),
        );
        at += draw.exponential(0.5);
    }
    builder
}

/// Short chats, and documents of 32,000 tokens to summarise. No two prompts share a prefix, so that only the choice of
/// engines matters. One request in nine is a document, but documents are most of the work: eight engines with a 70B
/// model are busy with prefills two thirds of the time.
fn mixed(seed: u64) -> Builder {
    let (mut draw, mut builder, mut number) = (SeededRandom::new(seed), Builder::new(), 0);
    for (seconds_between, input, output) in [(0.07, (50, 1_000), (50, 400)), (0.56, (32_000, 32_768), (200, 600))] {
        let mut at = draw.exponential(seconds_between);
        while at < 600.0 {
            number += 1;
            let (input, output) = (draw.integer(input.0, input.1), draw.integer(output.0, output.1));
            let segments = [(content_id(1, number), input)];
            push_request(&mut builder, at, output, &segments, &number.to_string());
            at += draw.exponential(seconds_between);
        }
    }
    builder
}

/// Agents with short pauses. The conversations have 20 turns, share nothing, and grow to about 7,000 tokens.
fn overload(seed: u64) -> Builder {
    let (mut draw, mut builder, mut start) = (SeededRandom::new(seed), Builder::new(), 0.0);
    for session in 1..=1_000 {
        let (mut at, mut length, output) = (start, 3_750, 16);
        for _ in 0..20 {
            length += draw.integer(60, 220);
            let segments = [(content_id(1, session), length)];
            push_request(&mut builder, at, output, &segments, &session.to_string());
            length += output;
            at += 0.02 * f64::from(output) + draw.exponential(1.5);
        }
        start += draw.exponential(1.0);
    }
    builder
}

/// The session `chat` sends a short prompt every half second. After 10 s, the session `batch` sends 200 long prompts at
/// once.
fn flood(seed: u64) -> Builder {
    let (mut draw, mut builder) = (SeededRandom::new(seed), Builder::new());
    let chat = (0..100).map(|number| ("chat", f64::from(number) / 2.0, 250));
    let batch = std::iter::repeat_n(("batch", 10.0, 3_750), 200);
    for (number, (session, at, tokens)) in chat.chain(batch).enumerate() {
        let segments = [(content_id(1, number), draw.integer(tokens - 50, tokens + 50))];
        push_request(&mut builder, at, 16, &segments, session);
    }
    builder
}

/// Adds a request whose prompt consists of (content id, tokens) segments. Only full blocks get an id, taken from the
/// segment with the block's last token.
fn push_request(builder: &mut Builder, at: f64, output: u32, segments: &[(u64, u32)], session: &str) {
    let input: u32 = segments.iter().map(|(_, tokens)| tokens).sum();
    let (mut last, mut end, mut blocks) = (0, 0, 0);
    for (content, tokens) in segments {
        end += tokens;
        last = builder.repeat(last, *content, end / BLOCK - blocks);
        blocks = end / BLOCK;
    }
    let session = builder.session(session);
    builder.push(Row {
        at: Micros((at * 1e3) as u64 * 1_000),
        input,
        output,
        last,
        session,
        recorded: 0,
        class: 0,
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn workloads_are_sorted_and_reproducible_from_seed() {
        for name in SYNTHETIC_NAMES {
            let trace = synthetic(name, 3).unwrap();
            assert_eq!(trace, synthetic(name, 3).unwrap());
            assert_ne!(trace, synthetic(name, 5).unwrap());
            assert!(trace.rows.windows(2).all(|pair| pair[0].at <= pair[1].at));
        }
        assert_eq!(synthetic("nothing", 3), None);
    }

    /// Expected counts and mean lengths at the default seeds come from an independent implementation.
    #[test]
    fn workload_sizes_match_independent_implementation() {
        for (name, rows, blocks, input, output) in [
            ("longctx", 25_233, 698_170, 8_287.8, 256.4),
            ("chat", 22_022, 414_395, 992.9, 326.9),
            ("rag", 7_205, 204_670, 7_073.9, 232.1),
            ("agent", 5_681, 558_598, 52_987.3, 303.5),
        ] {
            let trace = synthetic(name, 0).unwrap();
            let mean = |of: fn(&Row) -> u32| {
                let sum: u64 = trace.rows.iter().map(|row| u64::from(of(row))).sum();
                (sum as f64 / trace.rows.len() as f64 * 10.0).round() / 10.0
            };
            assert_eq!((trace.rows.len(), trace.chains.len()), (rows, blocks), "{name}");
            assert_eq!((mean(|r| r.input), mean(|r| r.output)), (input, output), "{name}");
        }
    }

    #[test]
    fn conversations_share_20_system_prompts() {
        let trace = synthetic("system-prompts", 0).unwrap();
        let mut path = Vec::new();
        let first_blocks = trace.rows.iter().map(|row| {
            trace.chains.path(row.last, &mut path);
            path[0]
        });
        assert_eq!(first_blocks.collect::<std::collections::HashSet<_>>().len(), 20);
        assert!(trace.oracle_hit() > 0.8, "{}", trace.oracle_hit());
    }

    #[test]
    fn unique_prompts_share_nothing() {
        let trace = synthetic("unique", 0).unwrap();
        assert!((6_800..7_600).contains(&trace.rows.len()), "{}", trace.rows.len());
        assert_eq!(trace.oracle_tokens().iter().sum::<u32>(), 0);
    }

    #[test]
    fn sagemaker_workload_uses_each_prefix_about_5_5_times() {
        let trace = synthetic("sagemaker-8k", 0).unwrap();
        let prefixes = trace.sessions.len() as f64;
        let uses = trace.rows.len() as f64 / prefixes;
        assert!((5.2..5.6).contains(&uses), "{uses}");
        let hit = trace.oracle_hit();
        assert!((0.79..0.83).contains(&hit), "{hit}");
    }
}
