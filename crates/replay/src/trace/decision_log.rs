//! Reads the decisions of Cairn's routers: the page `/cairn/decisions`, the page's entries, or plain records. Decisions
//! have arrival times and lengths, but not which prefixes requests share.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::clock::Arrival;
use super::error::{TraceError, invalid, json};
use super::reading::{Facts, Reading};

/// The page, or a single entry.
#[derive(Deserialize)]
struct Entry<'a> {
    #[serde(borrow)]
    decisions: Option<Vec<&'a RawValue>>,
    #[serde(borrow)]
    record: Option<&'a RawValue>,
    /// Time of the decision in ms since the Unix epoch.
    at_ms: Option<u64>,
}

/// The fields of a decision record that a trace needs. These fields are the same in all versions.
#[derive(Deserialize)]
struct Record {
    /// Time on the router's own clock.
    at_us: u64,
    prompt_tokens: u32,
    #[serde(default)]
    pool: String,
    #[serde(default)]
    candidates: Vec<Candidate>,
}

#[derive(Deserialize)]
struct Candidate {
    inputs: Inputs,
}

#[derive(Deserialize)]
struct Inputs {
    expected_output: u32,
}

/// Adds the requests of a page, or of one decision.
pub(super) fn read(line: usize, text: &str, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    reading.origin.set_format("decisions of a Cairn router");
    let page: Entry<'_> = json(line, text)?;
    match page.decisions {
        Some(decisions) => decisions
            .into_iter()
            .try_for_each(|decision| entry(line, decision.get(), reading)),
        None => entry(line, text, reading),
    }
}

fn entry(line: usize, text: &str, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    let entry: Entry<'_> = json(line, text)?;
    let record = entry.record.map_or(text, RawValue::get);
    let record: Record = serde_json::from_str(record)
        .map_err(|error| invalid(line, "record", format!("is not a valid decision: {error}")))?;
    let expected = record
        .candidates
        .first()
        .map(|candidate| candidate.inputs.expected_output);
    if expected.is_some() {
        reading.note("output lengths are the router's forecasts", || {
            "decisions don't have the real ones".into()
        });
    }
    let facts = Facts {
        request_ids: Vec::new(),
        arrival: Arrival::Date(entry.at_ms.map_or(record.at_us, |ms| ms.saturating_mul(1_000)) as i64),
        input: Some(record.prompt_tokens),
        output: expected.filter(|tokens| *tokens > 0),
        output_text: None,
        ids: Vec::new(),
        prompt: None,
        session: "",
        model: &record.pool,
        salt: "",
        class: "",
    };
    reading.request(line, facts)
}
