//! Generates traces that mix several kinds of conversations.

use super::synthetic::SeededRandom;
use super::{Builder, Row, Trace};
use cairn_fleet::engine_model::Micros;

/// Tokens per block.
pub(crate) const BLOCK: u32 = 256;
/// Longest prompt in tokens. A conversation ends before exceeding this length.
const PROMPT_TOKENS_MAX: u32 = 120_000;

/// The mixes, each as names of kinds that are joined by `+`.
pub(crate) const MIXES: [&str; 11] = [
    "coder",
    "tools",
    "documents",
    "reasoning",
    "customers",
    "coder+chat",
    "tools+single",
    "coder+documents+single",
    "chat+documents",
    "coder+reasoning",
    "chat+customers",
];

/// A kind of conversations.
struct Kind {
    name: &'static str,
    /// Median tokens: of the first prompt without the prefix, that a turn adds, and of a response.
    tokens: [f64; 3],
    /// Median number of turns.
    turns: f64,
    /// Median pause in seconds, and the standard deviation of the logarithm.
    pause: (f64, f64),
    /// Number and length of the prefixes that conversations begin with.
    prefixes: (u32, u32),
}

const fn kind(name: &'static str, tokens: [f64; 3], turns: f64, pause: (f64, f64), prefixes: (u32, u32)) -> Kind {
    Kind {
        name,
        tokens,
        turns,
        pause,
        prefixes,
    }
}

static KINDS: [Kind; 7] = [
    kind("coder", [6e3, 1_200.0, 120.0], 25.0, (2.0, 1.2), (3, 10_000)),
    kind("tools", [4e3, 400.0, 60.0], 10.0, (1.0, 0.7), (1, BLOCK)),
    kind("chat", [1.5e3, 300.0, 250.0], 5.0, (20.0, 0.7), (1, BLOCK)),
    kind("documents", [24e3, 100.0, 150.0], 4.0, (12.0, 0.7), (1, BLOCK)),
    kind("single", [6e3, 0.0, 100.0], 1.0, (0.0, 0.0), (1, BLOCK)),
    kind("reasoning", [2e3, 500.0, 2_000.0], 3.0, (5.0, 0.7), (1, BLOCK)),
    kind("customers", [1.2e3, 0.0, 800.0], 1.0, (0.0, 0.0), (150, 6_000)),
];

/// A trace of at least `requests` requests, and the mean size of the conversations over time. `scale` is a factor on
/// first prompts.
pub(crate) fn generate(mix: &str, scale: f64, seed: u64, requests: usize) -> (Trace, f64) {
    let kinds = (0u64..)
        .zip(&KINDS)
        .filter(|(_, kind)| mix.split('+').any(|name| name == kind.name));
    let kinds: Vec<(u64, &Kind)> = kinds.collect();
    let (mut draw, mut builder) = (SeededRandom::new(seed), Builder::new());
    let (mut session, mut token_seconds, mut seconds) = (0, 0.0, 0.0);
    while builder.rows().len() < requests {
        session += 1;
        let (number, kind) = draw.choose(&kinds);
        let ([first, added, answer], (prefixes, shared)) = (kind.tokens, kind.prefixes);
        let prefix = builder.repeat(0, number << 32 | u64::from(draw.integer(1, prefixes)), shared / BLOCK);
        let mut around = |median: f64, spread: f64| median * libm::exp(spread * draw.normal());
        let turns = if kind.turns > 1.0 {
            around(kind.turns, 0.7).round().max(1.0)
        } else {
            1.0
        };
        let (mut at, mut tokens) = (session as f64 / 1e3, shared + BLOCK + around(first * scale, 0.5) as u32);
        let name = builder.session(&session.to_string());
        for _ in 0..turns as u32 {
            if tokens > PROMPT_TOKENS_MAX {
                break;
            }
            let output = (around(answer, 0.5) as u32).max(1);
            let last = builder.repeat(prefix, 1 << 48 | session, tokens / BLOCK - shared / BLOCK);
            builder.push(Row {
                at: Micros::from_seconds(at),
                input: tokens,
                output,
                last,
                session: name,
                recorded: 0,
                class: 0,
            });
            // The time between two turns of a trace contains the response.
            let between = around(kind.pause.0, kind.pause.1).min(60.0) + 0.02 * f64::from(output);
            at += between;
            seconds += between;
            token_seconds += between * f64::from(tokens);
            tokens += output + around(added, 0.8) as u32;
        }
    }
    (builder.build(mix, BLOCK), token_seconds / seconds)
}
