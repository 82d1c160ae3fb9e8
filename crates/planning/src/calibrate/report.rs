//! Prints the fitted costs, the measurements, and warnings where the measurements don't support the costs.

use cairn_cli::output;
use cairn_replay::calibrate::{Calibration, Point, Sample};

use super::measure::Measurements;

/// Costs that explain a smaller share of the measured times get a warning.
const EXPLAINED_MIN: f64 = 0.5;
/// So do costs that miss the time of the longest prompt by a larger share.
const LONGEST_ERROR_MAX: f64 = 0.25;

pub fn print(fitted: &Calibration, measured: &Measurements, as_json: bool) -> anyhow::Result<()> {
    for warning in warnings(fitted, measured) {
        output::note(format!("warning: {warning}"));
    }
    if as_json {
        let mut value = serde_json::to_value(fitted)?;
        value["max_model_len"] = measured.max_model_len.into();
        value["out_of_time"] = measured.is_out_of_time.into();
        value["chunk_rounds"] = measured.chunks.times.rounds.len().into();
        output::line(value.to_string());
        return Ok(());
    }
    let head = ["measurement", "samples", "median ms", "fitted ms", "error"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(fitted.points.iter().map(row));
    output::table(&rows);
    output::line("");
    output::table(&costs(fitted)?);
    output::line(format!(
        "{} samples; the costs explain {:.0} % of the measured times, with a median error of {:.1} %. Loads from CPU memory and transfers between engines are not measured",
        fitted.samples,
        fitted.explained * 100.0,
        fitted.median_error * 100.0
    ));
    output::line(waves(fitted, measured));
    let reach = fitted.measured_up_to;
    let limit = measured
        .max_model_len
        .map_or_else(|| "unknown".to_owned(), |tokens| tokens.to_string());
    output::line(format!(
        "Measured up to prompts of {} tokens (max_model_len is {limit}), batches of {} sequences and {} context tokens in a step. Times beyond that are extrapolated",
        reach.prompt_tokens, reach.sequences, reach.context_tokens
    ));
    Ok(())
}

/// What the small chunks have shown.
fn waves(fitted: &Calibration, measured: &Measurements) -> String {
    let chunks = &measured.chunks;
    if chunks.times.rounds.is_empty() {
        return format!(
            "Small chunks after a long context are not measured: {}",
            chunks.obstacle
        );
    }
    let finding = match fitted.timing.attention_wave_tokens {
        0 => "no waves of attention".to_owned(),
        tokens => format!("waves of attention of {tokens} tokens (attention_wave_tokens)"),
    };
    format!(
        "Small chunks after {} cached tokens show {finding}",
        chunks.times.context
    )
}

fn warnings(fitted: &Calibration, measured: &Measurements) -> Vec<String> {
    let (mut warnings, reach) = (Vec::new(), fitted.measured_up_to);
    if fitted.explained < EXPLAINED_MIN {
        warnings.push(format!(
            "the fitted costs explain only {:.0} % of the measured times; check that the engine serves no other requests \
             and that the network to it is fast, then raise --repeat",
            fitted.explained * 100.0
        ));
    }
    if measured.is_out_of_time && reach.prompt_tokens < measured.planned_tokens {
        warnings.push(format!(
            "the time allowed prompts of only {} tokens instead of {}, so times of longer ones may be far off; raise --time-limit",
            reach.prompt_tokens, measured.planned_tokens
        ));
    }
    let longest = fitted
        .points
        .iter()
        .rfind(|point| matches!(point.median, Sample::Prefill { .. }));
    if let Some(point) = longest.filter(|point| point.error().abs() > LONGEST_ERROR_MAX) {
        warnings.push(format!(
            "the costs give {:.3} s for a prompt of {} tokens, which took {:.3} s; set --max-prompt-tokens to the length of your \
             prompts, so that the costs fit those",
            point.fitted_s,
            reach.prompt_tokens,
            point.median.seconds()
        ));
    }
    if reach.sequences < 2 {
        warnings.push(
            "no two requests decoded at the same time, so the cost of a sequence is unknown; check the engine's max_num_seqs".to_owned(),
        );
    }
    warnings
}

fn row(point: &Point) -> Vec<String> {
    let work = match point.median {
        Sample::Prefill { tokens, .. } => format!("first token after {tokens} tokens"),
        Sample::Decode { sequences, context, .. } => {
            format!("step with {sequences} x {} tokens", context / u64::from(sequences))
        }
    };
    vec![
        work,
        point.samples.to_string(),
        format!("{:.1}", point.median.seconds() * 1e3),
        format!("{:.1}", point.fitted_s * 1e3),
        format!("{:+.0} %", point.error() * 100.0),
    ]
}

/// The costs that were measured, as a table.
fn costs(fitted: &Calibration) -> anyhow::Result<Vec<Vec<String>>> {
    let mut rows = vec![vec!["cost".to_owned(), "seconds".to_owned()]];
    for (name, value) in serde_json::to_value(fitted.timing)?.as_object().into_iter().flatten() {
        let is_step_cost = ["step_base", "prefill_", "decode_"]
            .iter()
            .any(|start| name.starts_with(start));
        if is_step_cost {
            rows.push(vec![name.clone(), format!("{:.3e}", value.as_f64().unwrap_or(0.0))]);
        }
    }
    rows.push(vec![
        "fixed cost per request".into(),
        format!("{:.3e}", fitted.request_overhead_s),
    ]);
    Ok(rows)
}
