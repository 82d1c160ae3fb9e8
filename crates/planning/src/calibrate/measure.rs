//! Sends the requests of a calibration within the time limit, and turns the responses into samples.

use std::time::Duration;

use anyhow::{bail, ensure};
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_replay::calibrate::{INTERVAL_TOKENS_MIN, Plan, Probe, Sample, token_interval};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use super::CalibrateArgs;
use super::chunks::ChunkMeasurement;
use super::engine::{Engine, Rejection};

/// Range of the longest prompt in tokens. Shorter prompts don't show the costs; the upper end limits the size of a
/// request.
pub const LONGEST_MIN: u32 = 1_024;
const LONGEST_MAX: u32 = 1 << 21;
/// Longest prompt for an engine that doesn't list a context length.
const LONGEST_UNLISTED: u32 = 4_096;
/// Output tokens of each request.
const OUTPUT_TOKENS: u32 = 48;
/// Tokens of `max_model_len` that prompts leave free: the output, and a few that engines reserve.
const RESERVED_TOKENS: u32 = OUTPUT_TOKENS + 16;
/// Whole prompts get this share of the time, and small chunks the rest.
const PROMPTS_TIME_SHARE: f64 = 0.85;

/// The measurements so far.
#[derive(Default)]
pub struct Measurements {
    pub samples: Vec<Sample>,
    pub chunks: ChunkMeasurement,
    /// The engine's context length in tokens, if listed.
    pub max_model_len: Option<u32>,
    /// Longest prompt that was planned and not rejected.
    pub planned_tokens: u32,
    /// Whether measurements were left out for lack of time.
    pub is_out_of_time: bool,
}

impl Measurements {
    /// Measures the engine. Each complete sample is added at once, and so survives an interruption.
    pub async fn take(&mut self, args: &CalibrateArgs) -> anyhow::Result<()> {
        let limit = Duration::from_micros(args.time_limit.0);
        let deadline = Instant::now() + limit;
        let end_of_prompts = Instant::now() + limit.mul_f64(PROMPTS_TIME_SHARE);
        // The deadline comes before the limit of any response.
        let engine = Engine::connect(args, 2 * limit).await?;
        self.max_model_len = engine.max_model_len;
        self.planned_tokens = longest_prompt(args.max_prompt_tokens, engine.max_model_len)?;
        let plan = Plan::new(self.planned_tokens, args.repeat);
        let all = async {
            self.follow(plan, &engine, end_of_prompts).await?;
            let left_s = deadline.duration_since(Instant::now()).as_secs_f64();
            self.chunks.take(&engine, &self.samples, args.repeat, left_s).await
        };
        let outcome = timeout_at(deadline, all).await;
        outcome.unwrap_or_else(|_| {
            self.is_out_of_time = true;
            Ok(())
        })
    }

    async fn follow(&mut self, mut plan: Plan, engine: &Engine, deadline: Instant) -> anyhow::Result<()> {
        // Warm-up: the first requests of an engine include one-time initialization.
        for _ in 0..2 {
            engine.complete(64, 2).await?;
        }
        let progress = Progress::new("measuring", plan.total() as u64);
        while let Some(probe) = plan.next_within(deadline.duration_since(Instant::now()).as_secs_f64()) {
            let started = Instant::now();
            let requests = (0..probe.sequences).map(|_| engine.complete(probe.tokens, OUTPUT_TOKENS));
            match try_join_all(requests).await {
                Ok(responses) => {
                    plan.took(probe, started.elapsed().as_secs_f64());
                    self.add(probe, &responses)?;
                }
                // The cache of an engine, or a proxy in front, may allow less than its max_model_len.
                Err(error) if error.is::<Rejection>() && probe.tokens > LONGEST_MIN => {
                    progress.clear();
                    output::note(format!(
                        "warning: prompts of {} tokens or more are left out: {error}",
                        probe.tokens
                    ));
                    plan.rejected(probe.tokens);
                    self.planned_tokens = probe.tokens / 2;
                }
                Err(error) => return Err(error),
            }
            progress.add(1);
        }
        self.is_out_of_time = plan.is_out_of_time();
        Ok(())
    }

    /// `responses` has the arrival times of each request's tokens.
    fn add(&mut self, Probe { sequences, tokens }: Probe, responses: &[Vec<f64>]) -> anyhow::Result<()> {
        ensure!(
            responses.iter().all(|times| times.len() >= INTERVAL_TOKENS_MIN),
            "the engine's responses are too short to measure decoding; check that it supports ignore_eos and prompts of token ids"
        );
        if let [times] = responses {
            self.samples.push(Sample::Prefill {
                tokens,
                seconds: times[0],
            });
        }
        let context = u64::from(sequences) * u64::from(tokens + OUTPUT_TOKENS / 2);
        self.samples
            .extend(token_interval(responses).map(|seconds| Sample::Decode {
                sequences,
                context,
                seconds,
            }));
        Ok(())
    }
}

/// The longest prompt that both the user and the engine allow.
fn longest_prompt(wanted: Option<u32>, max_model_len: Option<u32>) -> anyhow::Result<u32> {
    let allowed = match (max_model_len, wanted) {
        (Some(limit), _) if limit < LONGEST_MIN + RESERVED_TOKENS => bail!(
            "the engine's max_model_len of {limit} is too short to show the costs; start it with {} or more",
            LONGEST_MIN + RESERVED_TOKENS
        ),
        (Some(limit), _) => limit - RESERVED_TOKENS,
        (None, Some(wanted)) => wanted,
        (None, None) => {
            output::note(format!(
                "warning: the engine lists no max_model_len, so prompts end at {LONGEST_UNLISTED} tokens; set --max-prompt-tokens"
            ));
            LONGEST_UNLISTED
        }
    };
    Ok(allowed.min(wanted.unwrap_or(u32::MAX)).min(LONGEST_MAX))
}
