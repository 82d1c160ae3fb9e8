//! Finds the most tokens that an engine computes in a step. vLLM reports that only in its development mode.
//!
//! A running stream gets one token in each step. So it stalls once for each chunk of a long prompt, and the number of stalls
//! gives the size of a chunk.

use std::time::Duration;

use anyhow::{Context, ensure};
use cairn_cli::output;
use cairn_fleet::engine_model::ModelConfig;
use cairn_net::http::Limits;
use futures::future::try_join_all;
use http::{Request, StatusCode};
use tokio::time::Instant;

use super::engine::Engine;
use super::fleet::Fleet;
use crate::live::traffic::COMPLETIONS;

/// Lengths of the long prompt. Each is a little below a multiple of the usual sizes, so that its last chunk is nearly full.
const PROMPT_TOKENS: [u32; 5] = [32_000, 16_000, 8_000, 4_000, 1_000];
/// The stream is closed long before this length, which the cache has to hold next to the prompt.
const STREAM_TOKENS: u32 = 900;
/// Tokens of the stream before the prompt is sent. They show the time of a step without a chunk.
const IDLE_STEPS: usize = 16;
/// Least number of measurements. Their lower quartile counts, because a busy host adds stalls.
const MEASUREMENTS: usize = 3;
const STREAM_LIMITS: Limits = Limits {
    time: Duration::from_secs(120),
    bytes: 16 << 20,
};

/// The `given` size, or the reported one, or else the measured one.
pub async fn find(fleet: &Fleet, given: Option<u32>) -> anyhow::Result<u32> {
    let reported = Some(fleet.engines[0].settings.max_batched_tokens).filter(|tokens| *tokens > 0);
    if let Some(tokens) = given.or(reported) {
        return Ok(tokens);
    }

    let fits = |tokens: &u32| tokens + STREAM_TOKENS <= fleet.tokens_max();
    let tokens = PROMPT_TOKENS
        .into_iter()
        .find(fits)
        .context("the context is too short")?;
    let mut counts = Vec::new();
    while counts.len() < MEASUREMENTS {
        let each = fleet.engines.iter().map(|engine| count_chunks(fleet, engine, tokens));
        let measured = try_join_all(each).await;
        counts.extend(measured.context("cannot measure the engines' tokens in a step; give --step-tokens")?);
    }
    counts.sort_unstable();
    let size = roundest_size(tokens, counts[counts.len() / 4]);
    output::note(format!(
        "a prompt of {tokens} tokens took {counts:?} steps, so a step has about {size} tokens"
    ));
    Ok(size)
}

async fn count_chunks(fleet: &Fleet, engine: &Engine, tokens: u32) -> anyhow::Result<u32> {
    // Tokenizing so long a text would delay the stream too.
    let prompt = fleet.prompts.unique_ids(tokens);
    let request = Request::post(format!("{}{COMPLETIONS}", engine.url())).header("content-type", "application/json");
    let body = fleet.prompts.unique(16, STREAM_TOKENS);
    let mut stream = engine.api.client.send(request, body, STREAM_LIMITS).await?;
    ensure!(stream.status == StatusCode::OK, "status {}", stream.status);
    let mut arrivals = Vec::new();
    while arrivals.len() <= IDLE_STEPS {
        stream.chunk().await?.context("the stream has ended early")?;
        arrivals.push(Instant::now());
    }

    let mut long = std::pin::pin!(fleet.prompts.send(engine.url(), prompt));
    let mut is_computed = false;
    // The stream's token of the last step may arrive after the prompt's.
    while !is_computed {
        let is_open = tokio::select! {
            response = &mut long => {
                response?;
                is_computed = true;
                stream.chunk().await?.is_some()
            }
            data = stream.chunk() => data?.is_some(),
        };
        ensure!(is_open, "the stream has ended early");
        arrivals.push(Instant::now());
    }
    let gaps = Vec::from_iter(arrivals.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64()));
    let (idle, busy) = gaps.split_at(IDLE_STEPS);
    Ok(stalls(crate::stats::median(idle.to_vec()), busy))
}

/// Counts the `gaps` that a chunk has lengthened. Chunks grow slower with their context, and the network adds short delays. So a
/// gap counts from a quarter of the typical stall, which is the median if each gap weighs with the square of its lost time.
fn stalls(step_s: f64, gaps: &[f64]) -> u32 {
    let mut lost = Vec::from_iter(gaps.iter().map(|gap| (gap - step_s).max(0.0)));
    lost.sort_by(|left, right| right.total_cmp(left));
    let mut left = lost.iter().map(|own| own.powi(2)).sum::<f64>() / 2.0;
    let typical = lost.iter().find(|own| {
        left -= own.powi(2);
        left <= 0.0
    });
    let least = typical.copied().unwrap_or_default() / 4.0;
    (lost.iter().filter(|own| **own > least).count() as u32).max(1)
}

/// The size with the most factors of two that cuts `tokens` into about `chunks` chunks. Of many chunks, a tenth may be miscounted.
fn roundest_size(tokens: u32, chunks: u32) -> u32 {
    let least = tokens.div_ceil(chunks + chunks / 10);
    let most = match chunks - chunks / 10 {
        // One chunk shows only a lower bound.
        1 => {
            return tokens
                .next_power_of_two()
                .max(ModelConfig::default().max_batched_tokens);
        }
        fewest => (tokens - 1) / (fewest - 1),
    };
    (least..=most).max_by_key(|size| size.trailing_zeros()).unwrap_or(least)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The costs are those of a model with 3 billion parameters on a sixth of an H200.
    #[test]
    fn usual_sizes_are_found_despite_short_delays() {
        for size in [256, 384, 512, 1_024, 2_048, 4_096, 8_192, 16_384, 32_768] {
            // The engine reads the prompt, and its server is late once.
            let mut gaps = vec![0.022, 0.027, 0.017, 0.023];
            for context in (0..32_000).step_by(size - 1) {
                let chunk = (32_000 - context).min(size - 1) as f64;
                gaps.push(0.022 + chunk * 54e-6 + chunk * (context as f64 + chunk / 2.0) * 2.6e-9);
            }
            gaps.push(0.021);
            assert_eq!(roundest_size(32_000, stalls(0.022, &gaps)) as usize, size);
        }
    }

    #[test]
    fn long_jitter_of_a_busy_host_is_no_stall() {
        let mut gaps = [0.002, 0.054, 0.01, 0.042].repeat(100);
        gaps.extend([0.532, 0.737, 0.895, 0.972, 0.029]);
        assert_eq!(stalls(0.022, &gaps), 4);
    }

    #[test]
    fn prompt_without_a_stall_is_one_chunk() {
        assert_eq!((stalls(0.02, &[0.02, 0.01]), stalls(0.02, &[])), (1, 1));
        assert_eq!(roundest_size(1_000, 1), 8_192);
    }
}
