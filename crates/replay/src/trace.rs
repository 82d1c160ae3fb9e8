//! Request traces: arrival times, prompt and output lengths, and the leading blocks that requests share.

mod bench_results;
mod block_ids;
mod builder;
mod cached;
mod classes;
mod clock;
mod conversation;
mod date;
mod day;
mod decision_log;
mod decode;
mod dynamo;
mod error;
mod fields;
mod hidden_blocks;
mod key_values;
mod keyed;
mod lines;
mod lists;
pub(crate) mod mix;
mod models;
mod mooncake;
mod named_values;
mod names;
mod number;
mod order;
mod outcome;
mod prompt;
mod read;
mod reading;
mod recorded;
mod repeats;
mod request_log;
mod separators;
mod sessions;
mod spans;
mod summary;
pub(crate) mod synthetic;
mod table;
mod time_fields;
mod time_kinds;
mod totals;
mod unpack;
mod values;
mod vllm_log;

pub(crate) use builder::Builder;
pub use classes::{ClassPriority, TraceClass};
pub use clock::TimeUnit;
pub use day::day;
pub use error::{READ_BYTES_MAX, TraceError};
pub use fields::{NamedField, UsedFields};
pub use models::TraceModel;
pub use prompt::PromptTokenizer;
pub use read::{ReadOptions, each_text, read};
pub use recorded::{Recorded, RecordedOutcome, RecordedRows};
pub use summary::TraceSummary;
pub use synthetic::{SYNTHETIC_NAMES, synthetic};

use cairn_fleet::engine_model::{EngineHash, Micros, Timing};
use cairn_numbers::mix;

/// One request of a trace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row {
    /// Arrival time, counted from the start of the trace.
    pub at: Micros,
    /// Prompt tokens; at least 1.
    pub input: u32,
    /// Output tokens; at least 1.
    pub output: u32,
    /// Number in [`Chains`] of the last block whose content is known; 0 if none is.
    pub last: u32,
    /// Session number, 0 for none; [`Trace::session`] returns the name.
    pub session: u32,
    /// Number of what a recording has seen, 0 for none; [`Trace::recorded`] returns that.
    pub recorded: u32,
    /// Position of the priority class, 0 for the default class; [`Trace::class`] returns that.
    pub class: u8,
}

/// The blocks of a trace as a tree. A block is identified by parent and id, so equal numbers mean equal content and
/// equal prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chains {
    /// (parent, depth) of each block; number 0 is the root, at depth 0.
    blocks: Vec<(u32, u32)>,
}

impl Chains {
    /// Number of blocks from the start of the chain up to and including `last`.
    #[must_use]
    pub fn depth(&self, last: u32) -> u32 {
        self.blocks[last as usize].1
    }

    /// The block before `last`; 0 for the first.
    pub(crate) fn parent(&self, last: u32) -> u32 {
        self.blocks[last as usize].0
    }

    /// Writes the numbers of the chain's blocks to `out`, first block first.
    pub fn path(&self, last: u32, out: &mut Vec<u32>) {
        out.clear();
        let mut at = last;
        while at != 0 {
            out.push(at);
            at = self.blocks[at as usize].0;
        }
        out.reverse();
    }

    /// Number of distinct blocks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.blocks.len() - 1
    }

    /// Whether there are no blocks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A trace's source format, and the assumptions made while reading.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// Name of the format.
    pub format: String,
    /// Whether the file shows which prompts begin with the same tokens. If not, no prompt shares anything.
    pub prefixes_known: bool,
    /// The assumed unit of numeric times, if neither the user nor the file named a unit.
    pub assumed_time_unit: Option<TimeUnit>,
    /// Whether that unit follows neither from the format nor from the size of the numbers.
    pub time_unit_is_guessed: bool,
    /// Whether the rate of requests is made up, because the file has no times or no starts of sessions.
    pub times_are_invented: bool,
    /// Requests that engines may have served, but that couldn't be read.
    pub unread_requests: u64,
    /// Whether most requests have no output length, or a length of 0.
    pub lacks_most_outputs: bool,
    /// Whether the lengths of prompts lack tokens that the file counts as cached.
    pub lacks_cached_tokens: bool,
    /// The models that are replayed, largest first; empty if the file names none.
    pub models: Vec<TraceModel>,
    /// The meaning given to each field, if the format has named fields.
    pub fields: Option<UsedFields>,
    /// Assumptions, and requests that were left out.
    pub notes: Vec<String>,
}

impl Origin {
    /// Sets the format's name, unless an earlier file of an archive has done so.
    pub(crate) fn set_format(&mut self, name: &str) {
        if self.format.is_empty() {
            name.clone_into(&mut self.format);
        }
    }
}

/// A trace, ordered by arrival time.
#[derive(Clone, PartialEq, Debug)]
pub struct Trace {
    /// Name shown in reports.
    pub name: String,
    /// Where the trace comes from.
    pub origin: Origin,
    /// Tokens per block of `chains`.
    pub block: u32,
    /// Requests in order of arrival.
    pub rows: Vec<Row>,
    /// Blocks that the requests refer to.
    pub chains: Chains,
    /// Session names; session number `n` is at index `n - 1`.
    pub sessions: Vec<String>,
    /// The priority classes, beginning with the default class.
    pub classes: Vec<TraceClass>,
    /// The observations of `cairn record` for the rows.
    pub recorded: RecordedRows,
    /// Step costs of the engines that the trace describes, if any. The default model then uses these costs.
    pub timing: Option<Timing>,
}

impl Trace {
    /// Name of a row's session; empty without a session.
    #[must_use]
    pub fn session(&self, row: &Row) -> &str {
        match row.session {
            0 => "",
            number => &self.sessions[number as usize - 1],
        }
    }

    /// Rejects a trace that is longer than any log, because a replay simulates the time between requests too.
    ///
    /// # Errors
    /// [`TraceError::Duration`] names the longest time without a request.
    pub fn check_duration(&self) -> Result<(), TraceError> {
        error::check_duration(&self.rows)
    }

    /// Sum of all prompt tokens.
    #[must_use]
    pub fn prompt_tokens(&self) -> u64 {
        self.rows.iter().map(|row| u64::from(row.input)).sum()
    }

    /// Share of prompt tokens that a cache of unlimited size would serve, with requests in order of arrival.
    #[must_use]
    pub fn oracle_hit(&self) -> f64 {
        let hits: u64 = self.oracle_tokens().iter().map(|tokens| u64::from(*tokens)).sum();
        hits as f64 / self.prompt_tokens().max(1) as f64
    }

    /// Leading tokens of each row that an earlier row had too, or that a recording has found cached. The last token of
    /// a prompt never counts, because an engine always computes that token.
    #[must_use]
    pub fn oracle_tokens(&self) -> Vec<u32> {
        let mut seen = vec![false; self.chains.blocks.len()];
        seen[0] = true;
        let mut out = Vec::with_capacity(self.rows.len());
        for row in &self.rows {
            let mut at = row.last;
            // If a block was seen, so were all its ancestors.
            while !seen[at as usize] {
                seen[at as usize] = true;
                at = self.chains.blocks[at as usize].0;
            }
            let cached = self.recorded(row).and_then(|recorded| recorded.cached_tokens);
            out.push(
                (self.chains.depth(at) * self.block)
                    .max(cached.unwrap_or(0))
                    .min(row.input - 1),
            );
        }
        out
    }

    /// The trace with arrival times divided by `speed` (2 sends requests twice as fast).
    #[must_use]
    pub fn faster(mut self, speed: f64) -> Self {
        if speed.is_finite() && speed > 0.0 {
            for row in &mut self.rows {
                row.at = Micros((row.at.0 as f64 / speed) as u64);
            }
        }
        self
    }

    /// Prepends one shared prefix of `tokens` tokens to `percent` of the prompts; the original prompt follows.
    #[must_use]
    pub fn with_hot_prefix(mut self, percent: u64, tokens: u32) -> Self {
        let mut builder = Builder::new();
        let mut path = Vec::new();
        let blocks = tokens / self.block;
        for (index, row) in self.rows.iter_mut().enumerate() {
            self.chains.path(row.last, &mut path);
            let hot = mix(index as u64) % 100 < percent;
            let start = (0..if hot { blocks } else { 0 }).map(|at| OWN | u64::from(at));
            row.last = builder.chain(start.chain(path.iter().map(|number| u64::from(*number))));
            if hot {
                row.input += blocks * self.block;
            }
        }
        self.chains = builder.chains;
        self.origin.prefixes_known = true;
        self.with_hidden_blocks()
    }

    /// Writes one hash for each full block of `size` tokens of a row's prompt to `out`; `path` holds the numbers of the
    /// row's blocks.
    pub fn block_hashes(&self, index: usize, size: u32, path: &[u32], out: &mut Vec<EngineHash>) {
        out.clear();
        let row = &self.rows[index];
        for block in 0..row.input / size {
            // A block is identified by the trace block that contains the last token, which stands for the whole prefix.
            let within = ((block + 1) * size - 1) / self.block;
            let end = path
                .get(within as usize)
                .map_or(OWN | index as u64, |number| u64::from(*number));
            out.push(block_hash(end, block));
        }
    }
}

/// The hash of the engine's block at a position, whose last token is in the trace's block with the number `end`.
pub(crate) fn block_hash(end: u64, position: u32) -> EngineHash {
    EngineHash(mix(mix(end) ^ u64::from(position)))
}

/// Set in ids that belong to one row only, to avoid collisions with block numbers.
const OWN: u64 = 1 << 63;
