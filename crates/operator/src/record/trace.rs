//! Writes recorded requests as the JSON lines of a Mooncake trace, in the order of their arrival.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Write;

use anyhow::Context;
use cairn_router::record::{Arrival, Outcome};
use serde::Serialize;

/// Time that a row waits for earlier ones of other routers.
const REORDER_US: u64 = 5_000_000;
/// Memory of the rows that wait. Above it, the oldest request is written without its end.
const PENDING_BYTES_MAX: usize = 256 << 20;
/// Memory of a row without its ids.
const ROW_BYTES: usize = 256;
/// Number of recent output lengths from which unknown ones are taken.
const OUTPUTS_KEPT: usize = 1_024;
/// Output length if none is known, as in `vllm bench serve`.
const OUTPUT_UNKNOWN: u64 = 256;
/// Most rows for the choices of one prompt. A request that was refused can name any number.
const CHOICES_MAX: u32 = 1_024;

/// A request's arrival in microseconds, its part, and its number there.
type Place = (u64, u64, u64);

/// A trace file, and the requests that aren't in it yet.
pub struct TraceWriter {
    file: File,
    model: String,
    block_size: u32,
    pending: BTreeMap<Place, (Arrival, Option<Outcome>)>,
    pending_bytes: usize,
    outputs: VecDeque<u64>,
    rows: u64,
    /// The number of rows for each kind of guess.
    guesses: BTreeMap<&'static str, u64>,
}

#[derive(Serialize)]
struct Row<'a> {
    timestamp: u64,
    input_length: u32,
    output_length: u64,
    model: &'a str,
    block_size: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    session_id: Option<u64>,
    hash_ids: &'a [u64],
}

impl TraceWriter {
    pub fn new(file: File, model: String, block_size: u32) -> Self {
        Self {
            file,
            model,
            block_size,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            outputs: VecDeque::new(),
            rows: 0,
            guesses: BTreeMap::new(),
        }
    }

    pub fn arrive(&mut self, place: Place, arrival: Arrival) {
        self.pending_bytes += bytes_of(&arrival);
        self.pending.insert(place, (arrival, None));
    }

    pub fn end(&mut self, place: Place, outcome: Outcome) {
        if let Some((arrival, end)) = self.pending.get_mut(&place) {
            *end = Some(outcome);
            if let Some(tokens) = output_of(arrival, outcome) {
                self.outputs.push_front(tokens);
                self.outputs.truncate(OUTPUTS_KEPT);
            }
        }
    }

    /// Writes the rows that needn't or can't wait any longer.
    pub fn write_due(&mut self, now_us: u64) -> anyhow::Result<()> {
        while let Some(((at_us, ..), (_, end))) = self.pending.first_key_value()
            && (self.pending_bytes > PENDING_BYTES_MAX
                || (end.is_some() && now_us.saturating_sub(*at_us) >= REORDER_US))
        {
            self.write_first()?;
        }
        Ok(())
    }

    /// Writes all rows. Returns their number, and what was guessed.
    pub fn finish(mut self) -> anyhow::Result<(u64, Vec<String>)> {
        while !self.pending.is_empty() {
            self.write_first()?;
        }
        let doubts = self
            .guesses
            .iter()
            .map(|(guess, count)| format!("{count} of {} requests {guess}.", self.rows));
        Ok((self.rows, doubts.collect()))
    }

    fn write_first(&mut self) -> anyhow::Result<()> {
        let Some(((at_us, ..), (arrival, end))) = self.pending.pop_first() else {
            return Ok(());
        };
        self.pending_bytes -= bytes_of(&arrival);
        if end == Some(Outcome::Invalid) {
            return Ok(());
        }
        let output = end.and_then(|outcome| output_of(&arrival, outcome)).unwrap_or_else(|| {
            let other = self.outputs.get(self.rows as usize % self.outputs.len().max(1));
            other
                .copied()
                .unwrap_or(OUTPUT_UNKNOWN)
                .min(arrival.max_tokens.map_or(u64::MAX, u64::from))
        });
        let guesses = [
            (
                end.is_none(),
                "weren't seen to end, so their output lengths are guessed",
            ),
            (
                end == Some(Outcome::Unknown),
                "were refused, failed or had no usage, so their output lengths are guessed",
            ),
            (
                matches!(end, Some(Outcome::Events(_))),
                "were streams without usage, so their output lengths are estimates",
            ),
            (
                !arrival.is_exact,
                "weren't fully tokenized, so their prompt lengths and prefixes are estimates",
            ),
            (
                arrival.has_several_answers && arrival.choices == 0 && arrival.prompts.len() == 1,
                "had several answers, which count as one long answer",
            ),
        ];
        let choices = arrival.choices.clamp(1, CHOICES_MAX);
        for (_, guess) in guesses.into_iter().filter(|(holds, _)| *holds) {
            *self.guesses.entry(guess).or_default() += arrival.prompts.len() as u64 * u64::from(choices);
        }
        for (choice, prompt) in (0..choices).flat_map(|choice| std::iter::repeat(choice).zip(&arrival.prompts)) {
            let mut line = serde_json::to_vec(&Row {
                timestamp: at_us / 1_000,
                input_length: prompt.tokens,
                output_length: output,
                model: &self.model,
                block_size: self.block_size,
                // The requests of a session follow each other, and choices don't.
                session_id: arrival.session.filter(|_| choice == 0),
                hash_ids: &prompt.ids,
            })?;
            line.push(b'\n');
            // One write for each line, so that a killed command leaves whole lines.
            self.file.write_all(&line).context("cannot write the trace")?;
            self.rows += 1;
        }
        Ok(())
    }
}

/// The output tokens for each choice of each prompt. Engines report only their sum.
fn output_of(arrival: &Arrival, outcome: Outcome) -> Option<u64> {
    match outcome {
        Outcome::Tokens(count) | Outcome::Events(count) => {
            count.checked_div(arrival.prompts.len() as u64 * u64::from(arrival.choices.max(1)))
        }
        Outcome::Unknown | Outcome::Invalid => None,
    }
}

fn bytes_of(arrival: &Arrival) -> usize {
    arrival
        .prompts
        .iter()
        .map(|prompt| ROW_BYTES + size_of_val(&prompt.ids[..]))
        .sum()
}
