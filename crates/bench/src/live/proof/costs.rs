//! Measures the costs of the engines' steps with `cairn calibrate`.

use std::process::Stdio;

use anyhow::{Context, ensure};
use cairn_cli::output;
use cairn_fleet::engine_model::{Micros, Timing};
use cairn_replay::calibrate::Calibration;
use cairn_replay::trace::Trace;
use tokio::process::Command;

use super::fleet::Fleet;

/// Time for the measurements: a tenth of `--time-limit`, within these bounds in seconds.
const SECONDS: (f64, f64) = (20.0, 120.0);
/// The longest measured prompt is that of this quantile of the load. The few longer ones would take most of the time.
const LENGTH_QUANTILE: f64 = 0.95;
/// Shorter prompts don't separate the cost of a token from that of attention.
const LENGTH_TOKENS_MIN: u32 = 4_096;

/// Measures the first engine, at the lengths of the load.
pub async fn measure(
    fleet: &Fleet,
    trace: &Trace,
    step_tokens: u32,
    time_limit: Option<Micros>,
) -> anyhow::Result<Timing> {
    let seconds = time_limit.map_or(SECONDS.1, |limit| limit.as_seconds() / 10.0);
    let seconds = seconds.clamp(SECONDS.0, SECONDS.1).round();
    let lengths = trace.rows.iter().map(|row| f64::from(row.input));
    let long = cairn_numbers::quantile(lengths, LENGTH_QUANTILE).unwrap_or_default() as u32;
    let longest = long.max(LENGTH_TOKENS_MIN).min(fleet.tokens_max());
    let engine = &fleet.engines[0];
    output::note(format!("measuring {} for at most {seconds} s", engine.url()));

    let program = std::env::current_exe().context("cannot find this program's own file")?;
    let mut command = Command::new(program);
    command.args(["calibrate", "--json", "--repeat=3", "--engine", engine.url()]);
    command.arg(format!("--model={}", engine.model));
    command.arg(format!("--max-prompt-tokens={longest}"));
    command.arg(format!("--step-tokens={step_tokens}"));
    command.arg(format!("--time-limit={seconds}s"));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let process = command.spawn().context("cannot run `cairn calibrate`")?;
    let ended = process.wait_with_output().await?;
    ensure!(
        ended.status.success(),
        "cannot measure the engines; run `cairn calibrate --output FILE` on one of them, and give --timing FILE"
    );
    let fitted: Calibration = serde_json::from_slice(&ended.stdout).context("`cairn calibrate` printed no costs")?;
    Ok(fitted.timing)
}
