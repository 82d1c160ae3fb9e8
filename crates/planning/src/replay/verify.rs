//! `--verify`: repeats recorded routing decisions and reports the decisions with another result.

use std::fs::File;
use std::io::BufRead;
use std::path::Path;

use anyhow::{Context, bail};
use cairn_cli::output;
use cairn_replay::trace::each_text;
use cairn_routing::DecisionRecord;
use serde_json::{Deserializer, Value, json};

/// Maximum number of differences that are printed.
const SHOWN_MAX: usize = 10;

/// Verifies every decision of a file.
pub fn run(file: &Path, as_json: bool) -> anyhow::Result<()> {
    let opened = File::open(file).with_context(|| format!("cannot open the decisions {}", file.display()))?;
    let (mut number, mut wrong, mut checked) = (0usize, Vec::new(), Ok(()));
    each_text(opened, |text| {
        if checked.is_ok() {
            checked = check(file, text, &mut number, &mut wrong);
        }
    })
    .with_context(|| format!("cannot read the decisions {}", file.display()))?;
    checked?;
    if number == 0 {
        bail!("{} contains no decisions", file.display());
    }
    if as_json {
        let shown: Vec<&String> = wrong.iter().take(SHOWN_MAX).collect();
        output::line(json!({"decisions": number, "wrong": wrong.len(), "first": shown}).to_string());
    }
    if wrong.is_empty() {
        if !as_json {
            output::line(format!(
                "{number} decisions; repeating them gives the recorded result each time"
            ));
        }
        return Ok(());
    }
    for text in wrong.iter().take(SHOWN_MAX) {
        output::note(text);
    }
    bail!("{} of {number} decisions differ from their records", wrong.len())
}

/// Counts the decisions of a text, and describes the decisions with another result.
fn check(file: &Path, text: impl BufRead, number: &mut usize, wrong: &mut Vec<String>) -> anyhow::Result<()> {
    for value in Deserializer::from_reader(text).into_iter::<Value>() {
        let value = value.with_context(|| format!("{} has invalid JSON after decision {number}", file.display()))?;
        for record in records(value) {
            *number += 1;
            if record.is_null() {
                bail!(
                    "decision {number} has only its best candidates, so it can't be repeated; /cairn/decisions without an id \
                     lists complete ones"
                );
            }
            if let Some(version) = record["version"].as_u64() {
                DecisionRecord::check_version(version)
                    .with_context(|| format!("decision {number} can't be verified"))?;
            }
            let record: DecisionRecord = serde_json::from_value(record)
                .with_context(|| format!("decision {number} of {} is not a decision record", file.display()))?;
            if let Err(error) = record.verify() {
                wrong.push(format!("decision {number}: {error}"));
            }
        }
    }
    Ok(())
}

/// The decision records in a JSON value: the value itself, its `record` field, or the records of a list.
fn records(value: Value) -> Vec<Value> {
    match value {
        Value::Array(list) => list.into_iter().flat_map(records).collect(),
        Value::Object(mut fields) => match (fields.remove("record"), fields.remove("decisions")) {
            (Some(record), _) => vec![record],
            (None, Some(list)) => records(list),
            (None, None) => vec![Value::Object(fields)],
        },
        other => vec![other],
    }
}
