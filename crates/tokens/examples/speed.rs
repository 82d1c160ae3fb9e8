//! Measures how fast prompts are encoded and chats are rendered, with the fast and with the reference encoder.
//!
//! Usage: `cargo run --release -p cairn-tokens --example speed [MODEL_DIR]`; without a directory, the example uses the
//! embedded tokenizer.

use cairn_tokens::{ChatRequest, LoadOptions, ModelTokens, Scope, Terms};
use serde_json::json;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

const PROMPT_BYTES: usize = 32 << 10;
const SHARED_BYTES: usize = 30 << 10;
const ROUNDS: usize = 64;

fn main() -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    for fast in [true, false] {
        let options = LoadOptions {
            fast,
            ..LoadOptions::default()
        };
        let started = Instant::now();
        let tokens = match std::env::args().nth(1) {
            Some(dir) => ModelTokens::load(Path::new(&dir), options)?,
            None => ModelTokens::embedded_with(options)?,
        };
        writeln!(out, "{:?} loaded in {:?}", tokens.pipeline(), started.elapsed())?;
        writeln!(out, "{:?}", measure(&tokens, if fast { 8 } else { 1 })?)?;
        for kib in [2, 32] {
            let system = "You are a careful assistant. ".repeat((kib << 10) / 29);
            let mut times: Vec<_> = (0..200)
                .map(|n| {
                    let body = json!({"messages": [
                        {"role": "system", "content": system}, {"role": "user", "content": format!("question number {n}, please?")}]});
                    let started = Instant::now();
                    let request = ChatRequest::from_body(&body)?;
                    let prompt = tokens.encode_chat(&request)?;
                    Ok((started.elapsed(), prompt.ids.len()))
                })
                .collect::<anyhow::Result<_>>()?;
            times.sort_unstable();
            writeln!(
                out,
                "chat of {kib} KiB, new user message: {:?} for {} tokens",
                times[100].0, times[100].1
            )?;
        }
        writeln!(out, "{:?}", tokens.cache_stats())?;
    }
    Ok(())
}

#[derive(Debug)]
#[expect(dead_code, reason = "the fields are printed with Debug")]
struct Speed {
    /// Encoding speed for uncached text on one thread, in 10^6 bytes per second.
    uncached_mb_per_s: f64,
    /// The same for a tenant, whose words enter no table.
    tenant_mb_per_s: f64,
    /// Time for a prompt of 32 KiB whose first 30 KiB are cached.
    cached_prefix: Duration,
    /// Time for a prompt of 32 KiB that is cached completely.
    cached: Duration,
}

/// Encodes about `megabytes` of generated text.
fn measure(tokens: &ModelTokens, megabytes: usize) -> anyhow::Result<Speed> {
    let count = (megabytes * 1_000_000).div_ceil(PROMPT_BYTES).max(1);
    let uncached: Vec<String> = (0..count as u64).map(|n| text(1_000 + n, PROMPT_BYTES)).collect();
    let mb_per_s = |scope: Scope| -> anyhow::Result<f64> {
        let started = Instant::now();
        for text in &uncached {
            let keep_going = &mut |_| true;
            tokens.encode_prompt_within(text, false, &mut Terms { scope, keep_going })?;
        }
        Ok((count * PROMPT_BYTES) as f64 / 1e6 / started.elapsed().as_secs_f64())
    };
    let uncached_mb_per_s = mb_per_s(Scope::default())?;
    let tenant_mb_per_s = mb_per_s(Scope::of(Some("tenant")))?;
    let shared = text(1, SHARED_BYTES);
    let prompts: Vec<String> = (0..ROUNDS as u64)
        .map(|n| format!("{shared} {}", text(2 + n, PROMPT_BYTES - SHARED_BYTES)))
        .collect();
    tokens.encode_prompt(&shared, false)?;
    let median = || -> anyhow::Result<Duration> {
        let mut times = Vec::with_capacity(prompts.len());
        for prompt in &prompts {
            let started = Instant::now();
            tokens.encode_prompt(prompt, false)?;
            times.push(started.elapsed());
        }
        times.sort_unstable();
        Ok(times[times.len() / 2])
    };
    Ok(Speed {
        uncached_mb_per_s,
        tenant_mb_per_s,
        cached_prefix: median()?,
        cached: median()?,
    })
}

/// Text of made-up words, different for every seed.
fn text(seed: u64, bytes: usize) -> String {
    const SYLLABLES: [&str; 24] = [
        "ta", "re", "mi", "sol", "ver", "an", "con", "di", "ing", "tion", "pre", "k", "lo", "st", "er", "qu", "ea",
        "ment", "al", "y", "us", "or", "in", "be",
    ];
    let mut state = seed.wrapping_mul(2).wrapping_add(1);
    let mut random = |below: u64| {
        state = state
            .wrapping_mul(0x5851_f42d_4c95_7f2d)
            .wrapping_add(0x1405_7b7e_f767_814f);
        (state >> 33) % below
    };
    let mut out = String::with_capacity(bytes + 16);
    while out.len() < bytes {
        for _ in 0..=random(3) {
            out.push_str(SYLLABLES[random(24) as usize]);
        }
        out.push_str([" ", " ", " ", " ", ", ", ". ", ".\n"][random(7) as usize]);
    }
    out.truncate(bytes);
    out
}
