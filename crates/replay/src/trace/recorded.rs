//! What `cairn record` adds to a row: who has sent the request, and what has happened to it.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::hidden_blocks::{self, Hidden};
use super::reading::Reading;
use super::{Builder, Row, Trace};

/// The object `recorded` of a row. Tenants and adapters are numbered in the order of their first request.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Recorded {
    /// How it has ended.
    pub outcome: RecordedOutcome,
    /// Whether it has asked for a stream.
    pub stream: bool,
    /// Time from its arrival to its first token; only streams show that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttft_ms: Option<f32>,
    /// Time from its arrival to its end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub e2e_ms: Option<f32>,
    /// Prompt tokens that no engine had to compute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cached_tokens: Option<u32>,
    /// The client's limit of the output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_tokens: Option<u32>,
    /// The place of its class: 1 for the next above the default, -1 for the next below it.
    #[serde(default)]
    pub class: i32,
    /// Its tenant.
    #[serde(default)]
    pub tenant: u32,
    /// The tenant's weight, unless that is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Its adapter; `None` for the base model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adapter: Option<u32>,
    /// The target for its first token, if it or its class has replaced that of the routers. 0: no target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_ttft_ms: Option<u32>,
    /// The same for each later token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_tpot_ms: Option<u32>,
    /// Whether it is refused instead of waiting beyond its target.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sheddable: bool,
}

/// How a recorded request has ended for its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedOutcome {
    /// It got all the output that it has waited for.
    Served,
    /// Its status was 429.
    Refused,
    /// It got another error.
    Failed,
    /// It left before any output.
    Left,
    /// The recording hasn't seen its end.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Those objects of a trace, and the values derived from them. Copies of the trace share them.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct RecordedRows {
    /// Number `n` is at index `n - 1`.
    all: Arc<[Recorded]>,
    hidden: Arc<[Hidden]>,
}

impl RecordedRows {
    pub(super) fn new(all: Vec<Recorded>) -> Self {
        Self {
            all: all.into(),
            ..Self::default()
        }
    }

    pub(crate) fn all(&self) -> &[Recorded] {
        &self.all
    }
}

impl Trace {
    /// What was recorded about a row.
    #[must_use]
    pub fn recorded(&self, row: &Row) -> Option<&Recorded> {
        self.recorded.all.get((row.recorded as usize).checked_sub(1)?)
    }

    /// These rows, as if nothing else had been recorded.
    #[must_use]
    pub fn part(&self, rows: Range<usize>) -> Self {
        let (mut builder, mut path) = (Builder::new(), Vec::new());
        for row in &self.rows[rows] {
            self.chains.path(row.last, &mut path);
            let last = builder.chain(path.iter().map(|number| u64::from(*number)));
            let session = if row.session == 0 {
                0
            } else {
                builder.session(self.session(row))
            };
            let recorded = self.recorded(row).map_or(0, |recorded| builder.add_recorded(*recorded));
            builder.push(Row {
                last,
                session,
                recorded,
                ..*row
            });
        }
        Self {
            origin: self.origin.clone(),
            timing: self.timing,
            ..builder.build(&self.name, self.block)
        }
    }

    pub(crate) fn hidden(&self, row: &Row) -> Hidden {
        let hidden = self.recorded.hidden.get(row.recorded as usize);
        hidden.copied().filter(|_| row.recorded > 0).unwrap_or_default()
    }

    /// Call whenever the blocks have got new numbers.
    pub(super) fn with_hidden_blocks(mut self) -> Self {
        self.recorded.hidden = hidden_blocks::find(&self).into();
        self
    }
}

impl Builder {
    /// Returns its number.
    fn add_recorded(&mut self, recorded: Recorded) -> u32 {
        self.recorded.push(recorded);
        self.recorded.len() as u32
    }
}

impl Reading<'_> {
    /// Returns the number of a row's `recorded`. Other programs may use that name for something else.
    pub(super) fn add_recorded(&mut self, line: usize, json: &str) -> u32 {
        match serde_json::from_str(json) {
            Ok(recorded) => self.builder.add_recorded(recorded),
            Err(error) => {
                let note = "a field `recorded` is ignored, because it isn't as `cairn record` writes it";
                self.note(note, || format!("line {line}: {error}"));
                0
            }
        }
    }
}
