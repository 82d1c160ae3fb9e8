//! Collects the requests of a trace, and notes about missing data.

use serde_json::Value;

use super::block_ids::BLOCK_DEFAULT;
use super::builder::{DISTINCT_BLOCKS_MAX, hash_text};
use super::clock::{Arrival, Clock, REQUESTS_MIN};
use super::error::{DURATION_USUAL_MAX, LENGTH_MAX, TraceError, invalid};
use super::fields::RecordLayout;
use super::models::Models;
use super::named_values::NamedValues;
use super::prompt::{Prompt, PromptTokenizer, block_ids};
use super::read::{ReadOptions, SESSIONS};
use super::repeats::{LoggedId, Mention, Repeats, copies_note};
use super::separators::Separators;
use super::time_fields::TimeFields;
use super::totals::TotalRows;
use super::{Builder, Origin, Row, Trace, request_log, sessions};
use cairn_fleet::engine_model::Micros;
use cairn_numbers::mix;

/// Tokens per block of prompts that are texts: vLLM's default.
const TEXT_BLOCK: u32 = 16;
/// Output tokens of a request whose log has no output length, as in `vllm bench serve`.
const OUTPUT_UNKNOWN: u32 = 256;

/// A record's data about a request.
pub(super) struct Facts<'a> {
    pub(super) request_ids: Vec<LoggedId>,
    pub(super) arrival: Arrival,
    /// Prompt tokens.
    pub(super) input: Option<u32>,
    /// Output tokens.
    pub(super) output: Option<u32>,
    /// The output, if the tokens aren't known.
    pub(super) output_text: Option<&'a str>,
    /// Ids of the prompt's blocks.
    pub(super) ids: Vec<u64>,
    pub(super) prompt: Option<Prompt<'a>>,
    /// Name of the session; empty for none.
    pub(super) session: &'a str,
    /// Name of the model; empty for none.
    pub(super) model: &'a str,
    /// Adapter and cache salt; empty for none.
    pub(super) salt: &'a str,
    /// Name or number of the priority class; empty for none.
    pub(super) class: &'a str,
}

/// The requests that were read so far.
pub(super) struct Reading<'a> {
    pub(super) options: &'a ReadOptions<'a>,
    pub(super) layout: RecordLayout<'a>,
    pub(super) builder: Builder,
    pub(super) repeats: Repeats,
    pub(super) totals: TotalRows,
    /// Whether the present row looks like a total. It is one if its time is unlike those of the requests.
    pub(super) may_be_total: bool,
    pub(super) separators: Separators,
    pub(super) clock: Clock,
    pub(super) time_fields: TimeFields,
    /// Orders requests with equal times; one entry for each request.
    ranks: Vec<u64>,
    pub(super) sessions: sessions::SessionStarts,
    /// Block size in tokens, if given in the file.
    pub(super) block: Option<u32>,
    /// Whether the block size has to be inferred from the number of ids per request.
    infer: bool,
    pub(super) origin: Origin,
    /// Meaning of the field names in request logs.
    pub(super) names: request_log::KnownNames,
    /// Requests without an output length.
    pub(super) outputs_unknown: usize,
    /// Requests whose output length is 0.
    pub(super) outputs_empty: usize,
    /// Requests that were left out, with the reason.
    left_out: Vec<(&'static str, usize)>,
    /// Whether there were log messages about something else than a request.
    has_messages: bool,
    /// Tokens of a general tokenizer for each token of the model, set on first use.
    ratio: Option<f64>,
    /// Prompts that couldn't be tokenized, and the first error.
    not_tokenized: (usize, String),
    tokenized: bool,
    /// Doubts about the file, each with the first example.
    pub(super) notes: Vec<(&'static str, String)>,
    /// Sessions that continue another session.
    links: Vec<(u32, u32)>,
    pub(super) named: NamedValues,
    /// The error for the first request without lengths. The error is reported if no other request has lengths.
    pub(super) incomplete: Option<TraceError>,
    /// The requests of tables without times. In an archive with other requests, such tables are only statistics.
    pub(super) untimed: Option<Box<Self>>,
}

impl<'a> Reading<'a> {
    pub(super) fn new(options: &'a ReadOptions<'a>, layout: RecordLayout<'a>) -> Self {
        let mut builder = Builder::new();
        builder.blocks_max = options.blocks_max.unwrap_or(DISTINCT_BLOCKS_MAX);
        builder.models = Models::new(options.model);
        Self {
            options,
            layout,
            builder,
            repeats: Repeats::default(),
            totals: TotalRows::default(),
            may_be_total: false,
            separators: Separators::default(),
            clock: Clock::new(options.time_unit),
            time_fields: TimeFields::default(),
            ranks: Vec::new(),
            sessions: sessions::SessionStarts::new(),
            block: None,
            infer: false,
            origin: Origin::default(),
            names: request_log::KnownNames::default(),
            outputs_unknown: 0,
            outputs_empty: 0,
            left_out: Vec::new(),
            has_messages: false,
            ratio: None,
            not_tokenized: (0, String::new()),
            tokenized: false,
            notes: Vec::new(),
            links: Vec::new(),
            named: NamedValues::default(),
            incomplete: None,
            untimed: None,
        }
    }

    /// Sets the block size that a record names.
    pub(super) fn set_block(&mut self, line: usize, size: u32) {
        if self.block.replace(size).is_some_and(|before| before != size) {
            self.note("the file has several block sizes and only the last is used, so shared prefixes are wrong; replay its parts separately", || format!("line {line}"));
        }
    }

    /// Ranks the requests added last by position in the file.
    pub(super) fn keep_order(&mut self) {
        self.origin.prefixes_known = true;
        self.ranks.resize(self.builder.rows.len(), 0);
    }

    /// Adds a request whose blocks are known.
    pub(super) fn add(&mut self, line: usize, arrival: Arrival, row: Row, rank: u64) -> Result<(), TraceError> {
        if self.may_be_total {
            self.clock.kinds.check_next(line, arrival)?;
        }
        let at = self.clock.add(line, self.builder.rows.len(), arrival);
        self.builder.push(Row { at, ..row });
        self.ranks.push(rank);
        self.builder.check_size(line)
    }

    /// Adds a request with block ids, whose block size has to be inferred.
    pub(super) fn add_with_ids(&mut self, mention: &Mention, row: Row, ids: &[u64]) -> Result<(), TraceError> {
        self.infer = true;
        self.origin.prefixes_known |= !ids.is_empty();
        // Traces number blocks in order of arrival, so the last id restores the order of requests.
        let rank = ids.last().copied().unwrap_or(0);
        let last = self.builder.chain(ids.iter().copied());
        self.add_once(mention, Row { last, ..row }, rank)
    }

    /// Adds a request of a log.
    pub(super) fn request(&mut self, line: usize, facts: Facts<'_>) -> Result<(), TraceError> {
        if !self.builder.begin(facts.model, facts.salt) {
            return Ok(());
        }
        let tokens = self.prompt_tokens(line, &facts)?;
        let ratio = match (&facts.prompt, self.options.tokenizer) {
            (Some(Prompt::Tokens(_)), _) | (_, None) => 1.0,
            (_, Some(tokenizer)) => self.tokens_per_model_token(tokenizer, facts.input, tokens.as_deref()),
        };
        let output_tokens = || self.count_tokens(facts.output_text?).map(|tokens| tokens as u32);
        let mention = Mention {
            line,
            arrival: facts.arrival,
            has_input: facts.input.is_some_and(|input| input > 0),
            output: facts.output.or_else(output_tokens),
            ids: facts.request_ids,
        };
        let input = match (facts.input, &tokens) {
            (Some(input), _) if input > 0 => input,
            (_, Some(tokens)) if !tokens.is_empty() => ((tokens.len() as f64 / ratio).round() as u32).max(1),
            (None, None) => {
                return Err(invalid(
                    line,
                    "the request",
                    "has neither a number of prompt tokens nor a prompt",
                ));
            }
            _ => {
                self.leave_lengthless(mention, None, "without prompt tokens");
                return Ok(());
            }
        };
        let output = mention.output.unwrap_or(OUTPUT_UNKNOWN);
        for (field, tokens) in [("prompt tokens", input), ("output tokens", output)] {
            if u64::from(tokens) > LENGTH_MAX {
                return Err(invalid(line, field, format!("is {tokens}; the limit is {LENGTH_MAX}")));
            }
        }
        let row = Row {
            at: Micros(0),
            input,
            output: output.max(1),
            last: 0,
            session: if facts.session.is_empty() {
                0
            } else {
                self.builder.session(facts.session)
            },
            recorded: 0,
            class: self.class(facts.class),
        };
        if !facts.ids.is_empty() {
            return self.add_with_ids(&mention, row, &facts.ids);
        }
        let session = hash_text(0, facts.session);
        let Some(tokens) = tokens else {
            return self.add_once(&mention, row, session);
        };
        self.origin.prefixes_known = true;
        let block = *self.block.get_or_insert(self.options.block.unwrap_or(TEXT_BLOCK));
        let last = self.builder.chain(block_ids(&tokens, f64::from(block) * ratio));
        let rank = tokens
            .iter()
            .fold(session, |state, token| mix(state ^ u64::from(*token)));
        self.add_once(&mention, Row { last, ..row }, rank)
    }

    /// Tokens of the tokenizer for each token of the model. For a general tokenizer, the ratio follows from the first
    /// prompt with a known length. All prompts use the same ratio, because the blocks are compared.
    fn tokens_per_model_token(
        &mut self,
        tokenizer: &dyn PromptTokenizer,
        input: Option<u32>,
        tokens: Option<&[u32]>,
    ) -> f64 {
        let general = tokenizer.tokens_per_model_token();
        let Some(tokens) = tokens.filter(|_| general != 1.0) else {
            return general;
        };
        *self.ratio.get_or_insert_with(|| match input {
            Some(input) if input > 0 && !tokens.is_empty() => {
                let measured = tokens.len() as f64 / f64::from(input);
                ((measured * 10.0).round() / 10.0).clamp(1.0, 4.0)
            }
            Some(_) | None => general,
        })
    }

    /// The prompt's tokens, if the log contains a prompt that can be tokenized.
    fn prompt_tokens(&mut self, line: usize, facts: &Facts<'_>) -> Result<Option<Vec<u32>>, TraceError> {
        let tokens = match (&facts.prompt, self.options.tokenizer) {
            (None, _) => return Ok(None),
            (Some(Prompt::Tokens(tokens)), _) => return Ok(Some(tokens.clone())),
            (Some(_), None) => Err("no tokenizer was given".to_owned()),
            (Some(Prompt::Chat(body)), Some(tokenizer)) => tokenizer.chat(body),
            (Some(Prompt::Text(text)), Some(tokenizer)) => tokenizer.text(text),
        };
        match tokens {
            Ok(tokens) => {
                self.tokenized = true;
                Ok(Some(tokens))
            }
            Err(error) if facts.input.is_some() => {
                if self.not_tokenized.0 == 0 {
                    self.not_tokenized.1 = format!("line {line}: {error}");
                }
                self.not_tokenized.0 += 1;
                Ok(None)
            }
            Err(error) => Err(invalid(line, "the prompt", format!("can't be tokenized: {error}"))),
        }
    }

    /// Number of model tokens of a text; `None` if the text can't be tokenized.
    pub(super) fn count_tokens(&self, text: &str) -> Option<usize> {
        let tokenizer = self.options.tokenizer?;
        let tokens = tokenizer.text(text).ok()?.len() as f64;
        Some((tokens / tokenizer.tokens_per_model_token()).round() as usize)
    }

    /// Sets the output length of a request that was added without a length.
    pub(super) fn set_output(&mut self, index: usize, tokens: usize) {
        if let Some(row) = self.builder.rows.get_mut(index) {
            row.output = tokens.clamp(1, LENGTH_MAX as usize) as u32;
            self.outputs_unknown -= 1;
        }
    }

    /// Counts a request that isn't replayed, although possibly served by an engine.
    pub(super) fn leave_unread(&mut self, reason: &'static str) {
        self.origin.unread_requests += 1;
        self.leave_out(reason);
    }

    /// Counts a request whose record lacks the lengths. `error` explains that if the file has no others.
    pub(super) fn leave_incomplete(
        &mut self,
        mention: Mention,
        record: Option<&Value>,
        error: impl FnOnce() -> TraceError,
    ) {
        self.incomplete.get_or_insert_with(error);
        self.leave_lengthless(mention, record, "without numbers of tokens");
    }

    /// Counts a request that isn't replayed.
    pub(super) fn leave_out(&mut self, reason: &'static str) {
        match self.left_out.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, count)) => *count += 1,
            None => self.left_out.push((reason, 1)),
        }
    }

    /// Adds a note to the report, with the first example.
    pub(super) fn note(&mut self, note: &'static str, example: impl FnOnce() -> String) {
        if self.notes.iter().all(|(known, _)| *known != note) {
            self.notes.push((note, example()));
        }
    }

    /// Puts a request of a Bailian trace into the parent's session. First turns have the parent -1, or none.
    pub(super) fn continue_chat(&mut self, chat: &str, parent: &str) {
        if !parent.is_empty() && !parent.starts_with('-') {
            self.links
                .push((self.builder.session(chat), self.builder.session(parent)));
        }
    }

    /// Skips a log message that isn't about a request.
    pub(super) fn skip_message(&mut self) {
        self.has_messages = true;
    }

    pub(super) fn finish(mut self, name: &str) -> Result<Trace, TraceError> {
        self.named.check(self.options.fields)?;
        if let Some(error) = self.incomplete.take().filter(|_| self.builder.models.is_empty()) {
            return Err(error);
        }
        self.clock.kinds.check()?;
        self.finish_repeats()?;
        let separator_note = self.separators.finish()?;
        let mut model_notes = Vec::new();
        self.origin.models = self.builder.models.finish(&mut model_notes)?;
        if self.builder.rows().is_empty() {
            return match self.left_out.first() {
                None if self.has_messages => Err(invalid(
                    0,
                    "the log",
                    "has no lines about requests; a router of Cairn writes them with `access_log = true`. For another log, add --field prompt-tokens=NAME",
                )),
                None => Err(TraceError::Empty),
                Some((reason, count)) => Err(invalid(0, "the trace", format!("has only requests {reason} ({count})"))),
            };
        }
        let block = match self.options.block.or(self.block) {
            Some(block) => block,
            None if self.infer => self.infer_block(),
            None => BLOCK_DEFAULT,
        };
        let mut origin = std::mem::take(&mut self.origin);
        let field_note = origin
            .fields
            .as_mut()
            .and_then(|fields| self.time_fields.review(fields));
        self.describe(&mut origin, field_note.as_deref());
        origin.notes.extend(separator_note);
        origin.notes.extend(model_notes);
        origin.times_are_invented = self.clock.is_made_up() || origin.format == SESSIONS;
        self.clock
            .finish(&mut self.builder.rows, &mut origin, field_note.as_deref())?;
        self.builder.join_sessions(&self.links);
        // The times of sessions follow from the order in the file.
        if !origin.times_are_invented {
            self.builder.arrange(&self.ranks);
        }
        let mut trace = Trace {
            origin,
            ..self.builder.build(name, block)
        };
        trace.check_duration()?;
        trace.judge_lone_background();
        note_gaps(&mut trace);
        trace.origin.notes.extend(copies_note(&trace.rows));
        Ok(trace)
    }

    /// Adds a note for everything that is missing in the file, or that was left out.
    fn describe(&self, origin: &mut Origin, field_note: Option<&str>) {
        let notes = &mut origin.notes;
        notes.extend(self.notes.iter().map(|(note, example)| format!("{note} ({example})")));
        notes.extend(self.class_notes());
        notes.extend(self.repeats.notes());
        notes.extend(self.totals.notes());
        notes.extend(field_note.map(str::to_owned));
        if self.clock.is_made_up() {
            let cause = match self.time_fields.best() {
                Some(name) => format!("no field was taken for the time (--field time={name} names one)"),
                None => "the file has no times".into(),
            };
            notes.push(format!(
                "{cause}, so arrivals are random, with a mean of one per second; change it with --speed"
            ));
        }
        if let Some(name) = origin.fields.as_ref().and_then(|fields| fields.unused_model.as_ref()) {
            notes.push(format!(
                "all requests count as one model's; if the field {name} names the model, add --field model={name}"
            ));
        }
        origin.lacks_most_outputs = 2 * (self.outputs_unknown + self.outputs_empty) > self.builder.rows.len();
        if self.outputs_empty > 0 {
            let count = self.outputs_empty;
            notes.push(format!(
                "{count} requests have an output length of 0, as logs often have for streams; 1 token is assumed"
            ));
        }
        if self.outputs_unknown > 0 {
            let count = self.outputs_unknown;
            let remedy = if origin.fields.is_some() {
                " (--field output-tokens=NAME names a field)"
            } else {
                ""
            };
            notes.push(format!(
                "{count} requests have no output length; {OUTPUT_UNKNOWN} tokens are assumed{remedy}"
            ));
        }
        notes.extend(
            self.left_out
                .iter()
                .map(|(reason, count)| format!("{count} requests {reason} were left out")),
        );
        if self.not_tokenized.0 > 0 {
            let (count, first) = &self.not_tokenized;
            notes.push(format!(
                "{count} prompts can't be tokenized, so only their length is used ({first})"
            ));
        }
        if self.tokenized
            && self
                .options
                .tokenizer
                .is_some_and(|t| t.tokens_per_model_token() != 1.0)
        {
            notes.push(
                "prompts were compared with a general tokenizer; for exact shares give the model's with --tokenizer"
                    .into(),
            );
        }
    }
}

/// Adds notes about what only the whole trace shows: doubtful times, and prompts of unknown content.
fn note_gaps(trace: &mut Trace) {
    let (rows, origin) = (&trace.rows, &mut trace.origin);
    let last = rows.last().map_or(Micros(0), |row| row.at);
    if last > DURATION_USUAL_MAX {
        origin
            .notes
            .push("the trace lasts more than a year, so its replay is slow; check its times and their unit".into());
    }
    let ms = |row: &Row| row.at.0 / 1_000;
    let together = rows.windows(2).filter(|pair| ms(&pair[0]) == ms(&pair[1])).count();
    if together >= REQUESTS_MIN && last.0 > 0 && rows.iter().all(|row| ms(row).is_multiple_of(1_000)) {
        origin.notes.push(
            "times are whole seconds or coarser, so requests arrive in bursts and may wait longer than they really did"
                .into(),
        );
    }
    let is_hidden =
        |row: &&Row| u64::from(trace.chains.depth(row.last) + 1) * u64::from(trace.block) < u64::from(row.input / 2);
    let hidden = rows.iter().filter(is_hidden).count();
    origin.prefixes_known &= hidden == 0 || !trace.chains.is_empty();
    if origin.prefixes_known && hidden > 0 {
        origin.notes.push(format!("{hidden} requests show less than half of their prompt; the rest counts as new, so cache hits may be too low"));
    }
}
