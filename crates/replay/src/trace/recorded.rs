//! The data that `cairn record` adds to a row: the request's sender and outcome.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::hidden_blocks::{self, Hidden};
use super::reading::Reading;
use super::{Builder, Row, Trace};

/// The object `recorded` of a row. Tenants and adapters are numbered in order of first appearance.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Recorded {
    /// How the request has ended.
    pub outcome: RecordedOutcome,
    /// Whether the client has asked for a stream.
    pub stream: bool,
    /// TTFT in ms; known only for streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttft_ms: Option<f32>,
    /// End-to-end latency in ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub e2e_ms: Option<f32>,
    /// Prompt tokens that no engine had to compute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cached_tokens: Option<u32>,
    /// The client's limit of the output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_tokens: Option<u32>,
    /// The position of the request's priority class: 1 for the next above the default, -1 for the next below.
    #[serde(default)]
    pub class: i32,
    /// The tenant's number.
    #[serde(default)]
    pub tenant: u32,
    /// The tenant's weight, unless that is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The adapter's number; `None` for the base model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adapter: Option<u32>,
    /// The TTFT SLO in ms, if the request or the priority class overrides the routers' SLO. 0: no SLO.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_ttft_ms: Option<u32>,
    /// The same for each later token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_tpot_ms: Option<u32>,
    /// Whether the request is rejected instead of waiting beyond the SLO.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sheddable: bool,
}

/// How a recorded request has ended for the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedOutcome {
    /// The client got all the output that it waited for.
    Served,
    /// The status was 429.
    Refused,
    /// The client got another error.
    Failed,
    /// The client left before any output.
    Left,
    /// The recording hasn't seen the request's end.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The `recorded` objects of a trace and the derived values, shared by all copies of the trace.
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
    /// The recorded data of a row.
    #[must_use]
    pub fn recorded(&self, row: &Row) -> Option<&Recorded> {
        self.recorded.all.get((row.recorded as usize).checked_sub(1)?)
    }

    /// A trace of only `rows`, as if nothing else had been recorded.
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
            classes: self.classes.clone(),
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
    /// Adds a `recorded` object, and returns the object's number.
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
