//! The arguments for running engines.

use std::path::PathBuf;

use anyhow::ensure;
use cairn_cli::time;
use cairn_fleet::engine_model::Micros;
use clap::{Args, value_parser};

/// The arguments that describe engines which the command starts itself, or another kind of measurement.
const EXCLUDED: [&str; 16] = [
    "trace",
    "engines",
    "paced",
    "prefill",
    "prefill_hold",
    "speed",
    "within",
    "utilization",
    "one_by_one",
    "users",
    "no_sizing",
    "no_stream",
    "prompt_tokens",
    "tenants",
    "results",
    "chart",
];

/// Arguments of `cairn bench live --engine`.
#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Running engines")]
pub struct ProofArgs {
    /// Base URL of a running engine that nobody else uses; repeat it for each. The command then measures the engines, predicts
    /// the results, and plays one --load through each router in turn. It needs --slo-ttft and --slo-tpot.
    #[arg(long = "engine", value_name = "URL", conflicts_with_all = EXCLUDED)]
    pub engine_urls: Vec<String>,
    /// Requests per second [default: near the limit that replay finds for the first policy].
    #[arg(long, value_name = "N", value_parser = rate)]
    pub rate: Option<f64>,
    /// Longest time for the whole command, such as 15m. The measuring and the runs are shortened to fit.
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub time_limit: Option<Micros>,
    /// Cut longer outputs to this length, so that a run ends soon after its last request.
    #[arg(long, value_name = "TOKENS", value_parser = value_parser!(u32).range(1..))]
    pub max_output_tokens: Option<u32>,
    /// The engines' most tokens in a step, as vLLM's --max-num-batched-tokens [default: as reported, or else measured].
    #[arg(long, value_name = "TOKENS", value_parser = value_parser!(u32).range(1..=1 << 20))]
    pub step_tokens: Option<u32>,
    /// New or empty directory for the prediction, the times of all requests, and the report [default: cairn-proof-TIME].
    #[arg(long, value_name = "DIR")]
    pub output: Option<PathBuf>,
    /// Write the report as a page that needs no other file. It is renewed after each run.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

impl ProofArgs {
    /// Whether running engines are to be measured.
    pub fn is_wanted(&self) -> anyhow::Result<bool> {
        // clap's `requires` is waived next to any argument that conflicts with --engine.
        ensure!(
            !self.engine_urls.is_empty() || *self == Self::default(),
            "--rate, --time-limit, --max-output-tokens, --step-tokens, --output and --html are for running engines; add --engine URL"
        );
        Ok(!self.engine_urls.is_empty())
    }
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| (0.01..=1e4).contains(rate));
    rate.ok_or_else(|| "give a number of requests per second from 0.01 to 10000".to_owned())
}
