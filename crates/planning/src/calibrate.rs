//! `cairn calibrate`: measures a running engine and fits the replay's default engine model to the measurements.

mod chunks;
mod engine;
mod measure;
mod report;

use std::path::PathBuf;

use anyhow::{Context, bail};
use cairn_cli::block_on;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output_file;
use cairn_cli::time;
use cairn_fleet::engine_model::{Micros, Timing};
use cairn_replay::calibrate::fit;
use clap::Args;

use self::measure::{LONGEST_MIN, Measurements};

/// Arguments of `cairn calibrate`.
#[derive(Args, Debug)]
pub struct CalibrateArgs {
    /// Base URL of the engine, which should serve no other requests meanwhile.
    #[arg(long, value_name = "URL")]
    engine: String,
    /// File with the engine's API key (its --api-key).
    #[arg(long, value_name = "FILE")]
    engine_api_key_file: Option<PathBuf>,
    /// PEM file with the CA certificate of an engine with TLS.
    #[arg(long, value_name = "FILE", env = "CAIRN_TLS_CA_FILE")]
    tls_ca_file: Option<PathBuf>,
    /// Model name in requests; by default the first that the engine lists.
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Longest prompt to send; by default what the engine's max_model_len allows. Prompts of less than 1024 tokens don't show
    /// the costs.
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(i64::from(LONGEST_MIN)..))]
    max_prompt_tokens: Option<u32>,
    /// The most tokens in a step of the engine, like vLLM's --max-num-batched-tokens.
    #[arg(long, value_name = "TOKENS", default_value_t = 8_192, value_parser = clap::value_parser!(u32).range(1..))]
    step_tokens: u32,
    /// Longest time for all measurements. Long prompts and repetitions that don't fit are left out.
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "5m")]
    time_limit: Micros,
    /// Number of measurements of each prompt length and batch size.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeat: u32,
    /// Write the fitted costs to this file, for `cairn replay --timing`.
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: CalibrateArgs) -> anyhow::Result<()> {
    if let Some(file) = &args.output {
        output_file::check("--output", file)?;
    }
    let interrupt = Interrupt::watch()?;
    let mut measured = Measurements::default();
    if let Some(outcome) = block_on(async { Ok(interrupt.or(measured.take(&args)).await) })? {
        outcome?;
    }
    let count = measured.samples.len();
    // vLLM and SGLang schedule ahead by default. An idle engine doesn't show that, so no fitted cost contains the wait.
    let unmeasured = Timing {
        steps_ahead: 1,
        ..Timing::llama_70b_8gpu()
    };
    let mut fitted = match fit(&measured.samples, unmeasured, args.step_tokens) {
        Err(_) if interrupt.is_requested() => {
            bail!("interrupted after {count} measurements, which are too few to separate the costs; let it run longer")
        }
        Err(_) if measured.is_out_of_time => {
            bail!(
                "the time allowed only {count} measurements, which are too few to separate the costs; raise --time-limit"
            )
        }
        fitted => {
            fitted.context("cannot measure decoding and prefill; check that the engine streams each token at once")?
        }
    };
    fitted.timing.attention_wave_tokens = measured.chunks.times.wave_tokens(&fitted.timing).unwrap_or(0);
    if let Some(file) = args.output.as_ref().filter(|_| !interrupt.is_requested()) {
        std::fs::write(file, serde_json::to_string_pretty(&fitted.timing)?)
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    report::print(&fitted, &measured, args.json)?;
    interrupt.check()
}
