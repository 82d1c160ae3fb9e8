//! `POST /cairn/drain`: whether a draining engine may stop.

use cairn_routing::DrainPhase;
use serde::{Deserialize, Serialize};

/// The phase of the slowest worker, and the sums of all.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// How far the drain has come.
    pub phase: Phase,
    /// Conversations that have yet to move.
    pub conversations: u64,
    /// Requests that have yet to finish.
    pub requests: u64,
}

/// A step of a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The router knows of no drain.
    Serving,
    /// Conversations move to other workers.
    Moving,
    /// The last requests run.
    Finishing,
    /// The engine may stop.
    Done,
    /// A word of a later release.
    #[serde(untagged)]
    Other(String),
}

impl From<DrainPhase> for Phase {
    fn from(phase: DrainPhase) -> Self {
        match phase {
            DrainPhase::Serving => Self::Serving,
            DrainPhase::Moving => Self::Moving,
            DrainPhase::Finishing => Self::Finishing,
            DrainPhase::Done => Self::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_release_may_add_words_and_fields() {
        let page = r#"{"phase":"flushing","conversations":1,"requests":2,"blocks":3}"#;
        let progress: Progress = serde_json::from_str(page).unwrap();
        assert_eq!(progress.phase, Phase::Other("flushing".into()));
        assert_eq!(serde_json::from_str::<Phase>(r#""done""#).unwrap(), Phase::Done);
    }
}
