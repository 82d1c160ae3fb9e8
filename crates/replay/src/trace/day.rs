//! Generates a day's rise and fall of load.

use super::synthetic::SeededRandom;
use super::{Builder, Row, Trace};
use cairn_fleet::engine_model::Micros;

/// Tokens per block. Large blocks keep a long trace small.
const BLOCK: u32 = 512;
/// Conversations that begin in a second at noon, and the share of that at midnight.
const PEAK_PER_S: f64 = 1.25;
const NIGHT_SHARE: f64 = 0.2;

/// Conversations of 2 to 6 turns about a document. The arrival rate follows a cosine from midnight to midnight, which
/// takes `length`.
#[must_use]
pub fn day(seed: u64, length: Micros) -> Trace {
    let (mut draw, mut builder, end) = (SeededRandom::new(seed), Builder::new(), length.as_seconds());
    let (mut start, mut session) = (0.0, 0);
    let system = builder.repeat(0, 0, 2);
    while start < end {
        let daylight = (1.0 - libm::cos(2.0 * std::f64::consts::PI * start / end)) / 2.0;
        session += 1;
        let name = builder.session(&session.to_string());
        let (mut at, mut input) = (start, draw.integer(6_000, 18_000));
        for _ in 0..draw.integer(2, 6) {
            let (output, last) = (
                draw.integer(50, 250),
                builder.repeat(system, session, input / BLOCK - 2),
            );
            builder.push(Row {
                at: Micros::from_seconds(at),
                input,
                output,
                last,
                session: name,
                recorded: 0,
                class: 0,
            });
            input += output + draw.integer(200, 3_000);
            at += 10.0 + draw.exponential(20.0);
        }
        start += draw.exponential(1.0 / (PEAK_PER_S * (NIGHT_SHARE + (1.0 - NIGHT_SHARE) * daylight)));
    }
    builder.build("synthetic:day", BLOCK)
}
