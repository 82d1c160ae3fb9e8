//! Collects the requests of a trace, and the blocks as a tree.

use std::collections::HashMap;

use super::error::{TraceError, invalid};
use super::models::Models;
use super::{Chains, Origin, Recorded, RecordedRows, Row, Trace, TraceClass};
use cairn_fleet::engine_model::hash::LookupMap;
use cairn_numbers::mix;

/// Default for the maximum number of distinct blocks, which take about 6 GB.
pub(super) const DISTINCT_BLOCKS_MAX: usize = 1 << 27;

/// Collects rows and blocks.
pub(crate) struct Builder {
    pub(super) rows: Vec<Row>,
    pub(super) chains: Chains,
    pub(super) known: LookupMap<(u32, u64), u32>,
    /// Blocks that repeat one id, by (parent of the first, id).
    pub(super) repeated: LookupMap<(u32, u64), Vec<u32>>,
    pub(super) sessions: Vec<String>,
    pub(super) recorded: Vec<Recorded>,
    pub(super) classes: Vec<TraceClass>,
    pub(super) session_numbers: HashMap<String, u32>,
    /// Maximum number of distinct blocks.
    pub(super) blocks_max: usize,
    pub(super) models: Models,
    /// Chains with different values of this share no block.
    namespace: u64,
}

/// Continues the hash `state` with a text.
pub(super) fn hash_text(state: u64, text: &str) -> u64 {
    text.bytes().fold(state, |state, byte| mix(state ^ u64::from(byte)))
}

impl Builder {
    pub(crate) fn new() -> Self {
        Self {
            rows: Vec::new(),
            chains: Chains { blocks: vec![(0, 0)] },
            known: LookupMap::default(),
            repeated: LookupMap::default(),
            sessions: Vec::new(),
            recorded: Vec::new(),
            classes: vec![TraceClass::default()],
            session_numbers: HashMap::new(),
            blocks_max: DISTINCT_BLOCKS_MAX,
            models: Models::default(),
            namespace: 0,
        }
    }

    /// Begins a request of a file. The request shares blocks only with requests of the same model and `salt`, which
    /// stands for the adapter and cache salt. Returns `false` if the user chose another model.
    pub(super) fn begin(&mut self, model: &str, salt: &str) -> bool {
        let model = model.trim();
        self.namespace = hash_text(mix(hash_text(0, model)), salt);
        self.models.select(model)
    }

    /// Adds a chain of block ids and returns the number of the last block. Stops at the maximum number of blocks, which
    /// [`Builder::check_size`] reports.
    pub(crate) fn chain(&mut self, ids: impl IntoIterator<Item = u64>) -> u32 {
        let mut at = 0;
        for id in ids {
            let blocks = &mut self.chains.blocks;
            // The root is no block.
            if blocks.len() - 1 > self.blocks_max {
                break;
            }
            at = *self.known.entry((at, id ^ self.namespace)).or_insert_with(|| {
                blocks.push((at, blocks[at as usize].1 + 1));
                (blocks.len() - 1) as u32
            });
        }
        at
    }

    /// Fails if the request on this line has brought the trace to more than the maximum number of distinct blocks.
    pub(crate) fn check_size(&self, line: usize) -> Result<(), TraceError> {
        if self.chains.len() <= self.blocks_max {
            return Ok(());
        }
        let problem = format!(
            "brings the trace to more than {} distinct blocks; replay a part of it",
            self.blocks_max
        );
        Err(invalid(line, "the request", problem))
    }

    /// Adds `count` blocks with the same id below `from` and returns the number of the last block. Don't use this
    /// method in the same trace together with [`Builder::chain`]: the two don't recognise each other's blocks.
    pub(crate) fn repeat(&mut self, from: u32, id: u64, count: u32) -> u32 {
        if count == 0 {
            return from;
        }
        let run = self.repeated.entry((from, id)).or_default();
        let blocks = &mut self.chains.blocks;
        while run.len() < count as usize {
            let before = run.last().copied().unwrap_or(from);
            blocks.push((before, blocks[before as usize].1 + 1));
            run.push((blocks.len() - 1) as u32);
        }
        run[count as usize - 1]
    }

    /// Returns the number of the session with this name, adding the session if new.
    pub(crate) fn session(&mut self, name: &str) -> u32 {
        if let Some(number) = self.session_numbers.get(name) {
            return *number;
        }
        self.sessions.push(name.to_owned());
        let number = self.sessions.len() as u32;
        self.session_numbers.insert(name.to_owned(), number);
        number
    }

    /// Adds a request.
    pub(crate) fn push(&mut self, row: Row) {
        self.models.count();
        self.rows.push(row);
    }

    /// Rows added so far.
    pub(crate) fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(crate) fn chains(&self) -> &Chains {
        &self.chains
    }

    /// Sorts rows by arrival, makes the first arrive at 0, and truncates chains that are longer than the prompts.
    pub(crate) fn build(mut self, name: &str, block: u32) -> Trace {
        self.rows.sort_by_key(|row| row.at);
        let first = self.rows.first().map_or(0, |row| row.at.0);
        for row in &mut self.rows {
            row.at.0 -= first;
            let most = row.input.div_ceil(block);
            while self.chains.depth(row.last) > most {
                row.last = self.chains.blocks[row.last as usize].0;
            }
        }
        Trace {
            name: name.to_owned(),
            origin: Origin {
                format: "generated workload".to_owned(),
                prefixes_known: true,
                ..Origin::default()
            },
            block,
            rows: self.rows,
            chains: self.chains,
            sessions: self.sessions,
            classes: self.classes,
            recorded: RecordedRows::new(self.recorded),
            timing: None,
        }
        .with_hidden_blocks()
    }
}
