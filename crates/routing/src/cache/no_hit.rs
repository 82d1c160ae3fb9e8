//! Reasons why the router predicts no cache hit for a request on a worker.

use cairn_index::{DegradedReason, SyncState};
use serde::Serialize;

use crate::{KeySource, ViewState};

/// A reason for predicting no cache hit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NoHitReason {
    /// The prompt is shorter than one block.
    PromptShorterThanBlock,
    /// The prompt has no block keys: the prompt starts with media that have no stable id, or the tokenizer reached its
    /// time limit.
    NoKeys,
    /// The block keys were made from text, because the tokenizer is missing or rejected the messages.
    NoTokenizer,
    /// The router has no view of the index.
    NoView,
    /// The engine publishes no KV events, so its cache is estimated.
    WorkerSilent,
    /// The engine's block size, tokenizer or hashes differ from the pool's.
    WorkerMismatch,
    /// The agent is repairing the engine's event stream.
    WorkerCatchingUp,
    /// The engine's events don't show where its hits can end.
    WorkerInexact,
    /// The worker has no state or window at any place of the prompt.
    NoState,
    /// The worker has no cached blocks.
    CacheEmpty,
    /// The worker has cached blocks, but not the prompt's first block.
    FirstBlockMissing,
    /// The cached prefix is shorter than the smallest unit that the engine or tier can reuse.
    BelowFetchUnit,
    /// The engine repeatedly reused much less than predicted, so predictions are scaled down.
    NotTrusted,
}

impl NoHitReason {
    /// An explanation for operators, with what to check.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::PromptShorterThanBlock => {
                "the prompt is shorter than one block, and only full blocks can be reused; no action is needed"
            }
            Self::NoKeys => {
                "the prompt has no block keys; check that its media have stable ids, and raise `tokenize_budget_ms`"
            }
            Self::NoTokenizer => {
                "the prompt's token ids are unknown, because the pool has no tokenizer; set its directory as `tokenizer` \
                 under [[pool]]"
            }
            Self::NoView => "the router has no view of the index; check that it can reach the index nodes",
            Self::WorkerSilent => {
                "the engine publishes no KV events; start it with KV events enabled, and check the log of its agent"
            }
            Self::WorkerMismatch => {
                "the engine's block size, tokenizer or hashes differ from those of its pool; start it with the \
                 same model and block size as the pool's other engines, which `cairn status` lists"
            }
            Self::WorkerCatchingUp => {
                "the agent is repairing the engine's event stream; wait until `cairn status` shows the worker as exact"
            }
            Self::WorkerInexact => {
                "the engine's events don't show all its cache groups, so it may reuse more or less than predicted; \
                 `cairn status` names the cause"
            }
            Self::NoState => {
                "the model has window or state layers, so a hit must end where an earlier prompt on this worker ended or \
                 branched off, and this prompt has no such place; no action is needed"
            }
            Self::CacheEmpty => {
                "the engine's cache is empty, because it has just started or its cache was reset; no action is needed"
            }
            Self::FirstBlockMissing => {
                "the prompt's first block isn't cached: it was evicted, or the prompt's beginning, salt or adapter \
                 differs from those of earlier requests; compare them"
            }
            Self::BelowFetchUnit => {
                "the cached prefix is shorter than the engine's block or the tier's chunk; no action is needed"
            }
            Self::NotTrusted => {
                "the engine reported far fewer cached tokens than predicted; check that its prefix caching is enabled"
            }
        }
    }
}

/// Inputs of [`no_hit_reasons`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoHitFacts {
    /// Length of the prompt in tokens.
    pub prompt_tokens: u32,
    /// Canonical block size of the pool, in tokens.
    pub block_tokens: u32,
    /// Number of block keys of the prompt.
    pub keys: usize,
    /// The source of the keys.
    pub key_source: KeySource,
    /// Whether the router's view of the index is up to date.
    pub view: ViewState,
    /// Whether the index knows the worker's cache exactly.
    pub sync_state: SyncState,
    /// Number of blocks that the worker has cached.
    pub held_blocks: u64,
    /// Whether the worker has the prompt's first block cached.
    pub first_block: bool,
    /// Whether the worker's hits can end only at some blocks, and some cache has kept the beginning of the prompt.
    pub lacks_state: bool,
    /// Trust in predictions for the worker, in 1/1024.
    pub trust: u32,
}

/// Returns the reasons that apply, the most decisive first. Empty if no reason is known.
#[must_use]
pub fn no_hit_reasons(facts: &NoHitFacts) -> Vec<NoHitReason> {
    let of_events = match facts.sync_state {
        SyncState::Exact => None,
        SyncState::Degraded(DegradedReason::Silent | DegradedReason::NoEvents) => Some(NoHitReason::WorkerSilent),
        SyncState::Degraded(DegradedReason::Mismatch) => Some(NoHitReason::WorkerMismatch),
        SyncState::Degraded(
            DegradedReason::Gap | DegradedReason::Replaying | DegradedReason::LeaseLapsed | DegradedReason::Bounded,
        ) => Some(NoHitReason::WorkerCatchingUp),
        SyncState::Degraded(DegradedReason::Hybrid) => None,
    };
    let has_keys = facts.keys > 0 && facts.key_source != KeySource::Text;
    let reasons = [
        (facts.prompt_tokens <= facts.block_tokens.max(1)).then_some(NoHitReason::PromptShorterThanBlock),
        (facts.keys == 0 && facts.prompt_tokens > facts.block_tokens).then_some(NoHitReason::NoKeys),
        (facts.key_source == KeySource::Text).then_some(NoHitReason::NoTokenizer),
        (facts.view == ViewState::Absent).then_some(NoHitReason::NoView),
        of_events,
        (facts.held_blocks == 0).then_some(NoHitReason::CacheEmpty),
        (facts.held_blocks > 0 && facts.lacks_state).then_some(NoHitReason::NoState),
        (facts.held_blocks > 0 && has_keys && !facts.first_block && !facts.lacks_state)
            .then_some(NoHitReason::FirstBlockMissing),
        (facts.first_block && facts.trust < 64).then_some(NoHitReason::NotTrusted),
        (facts.first_block && facts.trust >= 64).then_some(NoHitReason::BelowFetchUnit),
        (facts.sync_state.reason() == Some(DegradedReason::Hybrid)).then_some(NoHitReason::WorkerInexact),
    ];
    reasons.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_decisive_reason_comes_first() {
        let usual = NoHitFacts {
            prompt_tokens: 1_000,
            block_tokens: 16,
            keys: 62,
            key_source: KeySource::Exact,
            view: ViewState::Current,
            sync_state: SyncState::Exact,
            held_blocks: 500,
            first_block: false,
            lacks_state: false,
            trust: 1024,
        };
        let check = |facts: NoHitFacts, expect: NoHitReason| {
            assert_eq!(no_hit_reasons(&facts).first(), Some(&expect), "{facts:?}")
        };
        check(usual, NoHitReason::FirstBlockMissing);
        let hybrid = NoHitFacts {
            sync_state: SyncState::Degraded(DegradedReason::Hybrid),
            lacks_state: true,
            ..usual
        };
        assert_eq!(
            no_hit_reasons(&hybrid),
            [NoHitReason::NoState, NoHitReason::WorkerInexact]
        );
        check(
            NoHitFacts {
                held_blocks: 0,
                ..usual
            },
            NoHitReason::CacheEmpty,
        );
        check(
            NoHitFacts {
                first_block: true,
                ..usual
            },
            NoHitReason::BelowFetchUnit,
        );
        check(
            NoHitFacts {
                first_block: true,
                trust: 16,
                ..usual
            },
            NoHitReason::NotTrusted,
        );
        check(
            NoHitFacts {
                prompt_tokens: 16,
                keys: 1,
                ..usual
            },
            NoHitReason::PromptShorterThanBlock,
        );
        check(NoHitFacts { keys: 0, ..usual }, NoHitReason::NoKeys);
        check(
            NoHitFacts {
                key_source: KeySource::Text,
                ..usual
            },
            NoHitReason::NoTokenizer,
        );
        check(
            NoHitFacts {
                view: ViewState::Absent,
                ..usual
            },
            NoHitReason::NoView,
        );
        check(
            NoHitFacts {
                sync_state: SyncState::Degraded(DegradedReason::Silent),
                ..usual
            },
            NoHitReason::WorkerSilent,
        );
    }
}
