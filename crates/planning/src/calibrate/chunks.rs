//! Times small chunks after one long context, which the engine has cached.

use anyhow::Context;
use cairn_replay::calibrate::{CHUNK_TOKENS, ChunkTimes, Sample};

use super::engine::Engine;

/// Range of the context in tokens. Behind a shorter one, the waves of attention are lost in the noise.
const CONTEXT_MIN: u32 = 6_144;
const CONTEXT_MAX: u32 = 65_536;
/// The context is a multiple of this, and so of the usual block sizes. The engine then computes none of it again.
const CONTEXT_UNIT: u32 = 1_024;

/// The measurement of small chunks.
pub struct ChunkMeasurement {
    pub times: ChunkTimes,
    /// Why there are no times, if there are none.
    pub obstacle: &'static str,
}

impl Default for ChunkMeasurement {
    fn default() -> Self {
        Self {
            times: ChunkTimes::default(),
            obstacle: "the time ran out",
        }
    }
}

impl ChunkMeasurement {
    /// Measures each chunk `rounds` times. `samples` show which prompts the engine takes, and which fit into `left_s` seconds.
    pub async fn take(&mut self, engine: &Engine, samples: &[Sample], rounds: u32, left_s: f64) -> anyhow::Result<()> {
        let Some(context) = context_tokens(samples, left_s) else {
            self.obstacle = "no prompt was long and quick enough";
            return Ok(());
        };
        let prefix = engine.random_prompt(context);
        let first_token_s = async |tokens: u32| {
            let prompt = [prefix.as_slice(), &engine.random_prompt(tokens)].concat();
            let times = engine.complete_prompt(&prompt, 1).await?;
            times.first().copied().context("the engine's response has no token")
        };

        let uncached_s = first_token_s(1).await?;
        if first_token_s(1).await? > uncached_s / 2.0 {
            self.obstacle = "a repeated prompt was hardly faster, as without prefix caching";
            return Ok(());
        }

        self.times.context = context;
        for _ in 0..rounds {
            let mut round = [0.0; CHUNK_TOKENS.len()];
            for (seconds, tokens) in round.iter_mut().zip(CHUNK_TOKENS) {
                *seconds = first_token_s(tokens).await?;
            }
            self.times.rounds.push(round);
        }
        Ok(())
    }
}

/// The longest context that leaves room for each chunk, and half of the time.
fn context_tokens(samples: &[Sample], left_s: f64) -> Option<u32> {
    let prompts = samples.iter().filter_map(|sample| match *sample {
        Sample::Prefill { tokens, seconds } => (seconds < left_s / 2.0).then_some(tokens),
        Sample::Decode { .. } => None,
    });
    let room = prompts.max()?.checked_sub(CHUNK_TOKENS.into_iter().max()?)?;
    Some(room.min(CONTEXT_MAX) / CONTEXT_UNIT * CONTEXT_UNIT).filter(|tokens| *tokens >= CONTEXT_MIN)
}
