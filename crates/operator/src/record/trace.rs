//! Writes recorded requests as the JSON lines of a Mooncake trace, in arrival order.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Write;

use anyhow::Context;
use cairn_replay::trace::{Recorded, RecordedOutcome};
use cairn_router::record::{Arrival, Course, Fate, Outcome, Prompt};
use serde::Serialize;

use super::census::Census;

/// Time in microseconds that a row waits for earlier rows of other routers.
const REORDER_US: u64 = 5_000_000;
/// Memory limit of the waiting rows in bytes. Above the limit, the oldest request is written without an end.
const PENDING_BYTES_MAX: usize = 256 << 20;
/// Memory of a row in bytes, without the ids.
const ROW_BYTES: usize = 512;
/// Number of recent output lengths from which unknown lengths are taken.
const OUTPUTS_KEPT: usize = 1_024;
/// Output length if none is known, as in `vllm bench serve`.
const OUTPUT_UNKNOWN: u64 = 256;
/// Most rows for the choices of one prompt. A rejected request can name any number.
const CHOICES_MAX: u32 = 1_024;
/// Most inputs and tokens of a pooling request. The limits bound the memory for an engine's wrong count.
const POOLED_MAX: (u32, u32) = (1 << 16, 1 << 26);

/// A request's arrival in microseconds, part id, and number within the part.
type Place = (u64, u64, u64);

/// A request, as far as reported by the router.
pub struct Request {
    pub at_us: u64,
    pub arrival: Arrival,
    pub outcome: Option<Outcome>,
    pub course: Option<Course>,
}

impl Request {
    /// Turns the inputs of a pooling request into unrelated prompts with one output token, which cost an engine the
    /// same. Returns `false` if the engine has reported no tokens.
    fn convert_inputs(&mut self, block_size: u32) -> bool {
        let Some((tokens, course)) = self
            .course
            .and_then(|course| course.pooled_tokens)
            .zip(self.course.as_mut())
        else {
            return false;
        };
        let (inputs, tokens) = (
            self.arrival.pooled_inputs.min(POOLED_MAX.0).min(tokens),
            tokens.min(POOLED_MAX.1),
        );
        let prompt = |input| {
            let tokens = (tokens + input) / inputs;
            // Ids have 53 bits, like those from routers.
            let ids = (0..tokens / block_size).map(|_| rand::random::<u64>() >> 11).collect();
            Prompt { tokens, ids }
        };
        self.arrival.prompts = (0..inputs).map(prompt).collect();
        self.outcome = Some(Outcome::Tokens(inputs.into()));
        course.cached_tokens.get_or_insert(0);
        true
    }

    /// The output tokens for each choice of each prompt. Engines report only the sum.
    pub fn output_tokens(&self) -> Option<u64> {
        match self.outcome? {
            Outcome::Tokens(count) | Outcome::Events(count) => {
                count.checked_div(self.arrival.prompts.len() as u64 * u64::from(self.arrival.choices.max(1)))
            }
            Outcome::Unknown | Outcome::Invalid => None,
        }
    }

    /// The cached tokens of all prompts of a served request: as reported by the engine, or else by the index.
    pub fn cached_tokens(&self) -> Option<u64> {
        let course = self.course.filter(|course| course.fate == Fate::Served)?;
        course.cached_tokens.or(course.attempt?.predicted_tokens.map(u64::from))
    }
}

/// A trace file, and the requests that aren't written yet.
pub struct TraceWriter {
    file: File,
    model: String,
    block_size: u32,
    pending: BTreeMap<Place, Request>,
    pending_bytes: usize,
    outputs: VecDeque<u64>,
    /// The number for each keyed hash.
    tenants: BTreeMap<u64, u32>,
    adapters: BTreeMap<u64, u32>,
    rows: u64,
    /// The number of pooling requests that are left out for lack of a usage.
    pub without_usage: u64,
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
    recorded: Recorded,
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
            tenants: BTreeMap::new(),
            adapters: BTreeMap::new(),
            rows: 0,
            without_usage: 0,
            guesses: BTreeMap::new(),
        }
    }

    pub fn arrive(&mut self, place: Place, arrival: Arrival) {
        self.pending_bytes += bytes_of(&arrival);
        let request = Request {
            at_us: place.0,
            arrival,
            outcome: None,
            course: None,
        };
        self.pending.insert(place, request);
    }

    pub fn end(&mut self, place: Place, outcome: Outcome) {
        if let Some(request) = self.pending.get_mut(&place) {
            request.outcome = Some(outcome);
            if let Some(tokens) = request.output_tokens() {
                self.outputs.push_front(tokens);
                self.outputs.truncate(OUTPUTS_KEPT);
            }
        }
    }

    pub fn set_course(&mut self, place: Place, course: Course) {
        if let Some(request) = self.pending.get_mut(&place) {
            request.course = Some(course);
        }
    }

    /// Writes the rows that needn't or can't wait any longer.
    pub fn write_due(&mut self, now_us: u64, census: &mut Census) -> anyhow::Result<()> {
        while let Some((_, first)) = self.pending.first_key_value()
            && (self.pending_bytes > PENDING_BYTES_MAX
                || (first.outcome.is_some() && now_us.saturating_sub(first.at_us) >= REORDER_US))
        {
            self.write_first(census)?;
        }
        Ok(())
    }

    pub fn write_all(&mut self, census: &mut Census) -> anyhow::Result<()> {
        while !self.pending.is_empty() {
            self.write_first(census)?;
        }
        Ok(())
    }

    /// The number of rows that are written.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// The guesses in the written rows, as sentences.
    pub fn guesses(&self) -> Vec<String> {
        let sentence = |(guess, count)| format!("{count} of {} requests {guess}.", self.rows);
        self.guesses.iter().map(sentence).collect()
    }

    fn write_first(&mut self, census: &mut Census) -> anyhow::Result<()> {
        let Some((_, mut request)) = self.pending.pop_first() else {
            return Ok(());
        };
        self.pending_bytes -= bytes_of(&request.arrival);
        if request.outcome == Some(Outcome::Invalid) {
            return Ok(());
        }
        if request.arrival.pooled_inputs > 0 && !request.convert_inputs(self.block_size) {
            self.without_usage += 1;
            return Ok(());
        }
        let (arrival, end) = (&request.arrival, request.outcome);
        census.add_request(&request);
        let recorded = self.recorded(&request);
        let output = request.output_tokens().unwrap_or_else(|| {
            let other = self.outputs.get(self.rows as usize % self.outputs.len().max(1));
            other
                .copied()
                .unwrap_or(OUTPUT_UNKNOWN)
                .min(arrival.max_tokens.map_or(u64::MAX, u64::from))
        });
        let guesses = [
            (
                arrival.pooled_inputs > 1,
                "were in batches of embeddings or scores, so their lengths are the batch's mean",
            ),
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
        ];
        let choices = arrival.choices.clamp(1, CHOICES_MAX);
        for (_, guess) in guesses.into_iter().filter(|(holds, _)| *holds) {
            *self.guesses.entry(guess).or_default() += arrival.prompts.len() as u64 * u64::from(choices);
        }
        for (choice, prompt) in (0..choices).flat_map(|choice| std::iter::repeat(choice).zip(&arrival.prompts)) {
            let mut line = serde_json::to_vec(&Row {
                timestamp: request.at_us / 1_000,
                input_length: prompt.tokens,
                output_length: output,
                model: &self.model,
                block_size: self.block_size,
                // The requests of a session follow each other, and choices don't.
                session_id: arrival.session.filter(|_| choice == 0),
                // An engine reports one number of cached tokens for all prompts and choices.
                recorded: Recorded {
                    cached_tokens: recorded
                        .cached_tokens
                        .filter(|_| choice == 0 && arrival.prompts.len() == 1),
                    ..recorded
                },
                hash_ids: &prompt.ids,
            })?;
            line.push(b'\n');
            // One write for each line, so that a killed command leaves whole lines.
            self.file.write_all(&line).context("cannot write the trace")?;
            self.rows += 1;
        }
        Ok(())
    }

    fn recorded(&mut self, request: &Request) -> Recorded {
        let sender = request.arrival.sender;
        let course = request.course;
        let number = |known: &mut BTreeMap<u64, u32>, hash: u64| {
            let next = known.len() as u32;
            *known.entry(hash).or_insert(next)
        };
        let (ms, narrow) = (
            |us: u64| (us / 100) as f32 / 10.0,
            |value: u64| u32::try_from(value).unwrap_or(u32::MAX),
        );
        Recorded {
            outcome: course.map_or(RecordedOutcome::Unknown, |course| match course.fate {
                Fate::Served => RecordedOutcome::Served,
                Fate::Refused => RecordedOutcome::Refused,
                Fate::Left => RecordedOutcome::Left,
                Fate::Failed => RecordedOutcome::Failed,
            }),
            stream: sender.is_streamed,
            ttft_ms: course.and_then(|course| course.first_token_us).map(ms),
            e2e_ms: course.map(|course| ms(course.end_us)),
            cached_tokens: request.cached_tokens().map(narrow),
            max_tokens: request.arrival.max_tokens,
            class: sender.class,
            tenant: number(&mut self.tenants, sender.tenant),
            weight: (sender.weight != 1).then_some(sender.weight),
            adapter: sender.adapter.map(|hash| number(&mut self.adapters, hash)),
            target_ttft_ms: sender.targets_ms[0].map(narrow),
            target_tpot_ms: sender.targets_ms[1].map(narrow),
            sheddable: sender.is_sheddable,
        }
    }
}

fn bytes_of(arrival: &Arrival) -> usize {
    arrival
        .prompts
        .iter()
        .map(|prompt| ROW_BYTES + size_of_val(&prompt.ids[..]))
        .sum::<usize>()
        .max(ROW_BYTES)
}
