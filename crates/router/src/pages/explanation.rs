//! `POST /cairn/explain`: which worker a router chooses, what each candidate costs, and why a candidate has no cache hit.

use cairn_routing::CandidateTerms;
use serde::{Deserialize, Deserializer, Serialize};

/// The decision about a request that isn't sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DryRun {
    /// The choice and the candidates.
    #[serde(flatten)]
    pub explanation: Explanation,
    /// The peer fetch that the request would ask for.
    pub peer: Option<PeerFetch>,
    /// Number of the request's priority class.
    pub class: i32,
    /// The view's last log entry.
    pub applied_index: u64,
    /// Age of the view's data; 0 without an index.
    pub view_age_ms: u64,
    /// The token ids of each prompt, if they were requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_ids: Option<Vec<Vec<u32>>>,
}

/// A choice among candidates. Past decisions have it too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Explanation {
    /// Name of the pool.
    pub pool: String,
    /// Length of the prompt.
    pub tokens: u32,
    /// What the block keys were made from: `exact`, `partial_tokens` or `text`.
    pub key_source: String,
    /// Why token ids were missing or incomplete.
    pub degraded: Option<String>,
    /// Name of the routing policy.
    pub policy: String,
    /// The worker that computes the prompt.
    pub chosen: String,
    /// The decode worker, if the request is split.
    pub decode: Option<String>,
    /// The next best worker.
    pub runner_up: Option<String>,
    /// What has decided.
    pub reason: String,
    /// The times that the router expects.
    pub predicted: Option<Times>,
    /// A past decision in a large pool mostly has only the best ones.
    pub candidates: Vec<Candidate>,
    /// Why prompt tokens are computed, once that is known.
    pub computed: Option<Vec<ComputedTokens>>,
    /// The log entry of the view that [`Candidate::why_zero`] is from.
    pub why_zero_applied_index: u64,
}

impl Explanation {
    /// The chosen worker among the candidates.
    #[must_use]
    pub fn chosen_candidate(&self) -> Option<&Candidate> {
        self.candidates
            .iter()
            .find(|candidate| candidate.terms.worker == self.chosen)
    }
}

/// One worker that was considered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Candidate {
    /// The worker's name, its cached tokens and its costs.
    #[serde(flatten)]
    pub terms: CandidateTerms<String, String>,
    /// The worker's id.
    pub id: u32,
    /// Why the worker has no cache hit; absent if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why_zero: Option<Vec<NoHit>>,
    /// Absent in a past decision, and null if the pool has no queue.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub fits: Option<Option<Fit>>,
}

/// Tells a field that is null from one that is absent.
fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<Fit>>, D::Error> {
    Option::deserialize(field).map(Some)
}

/// One reason why a worker has no cache hit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NoHit {
    /// Name of the reason.
    pub why: String,
    /// The reason in words, with what to check.
    pub advice: String,
}

/// Whether a worker admits a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fit {
    /// `now`, `later` or `never`.
    pub when: String,
    /// What the request has to wait for, or why the worker can't serve it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

impl From<cairn_routing::Fit> for Fit {
    fn from(fit: cairn_routing::Fit) -> Self {
        let (when, why) = match fit {
            cairn_routing::Fit::Now => ("now", None),
            cairn_routing::Fit::Later(obstacle) => ("later", Some(super::word(obstacle))),
            cairn_routing::Fit::Never(reason) => ("never", Some(super::word(reason))),
        };
        Self { when: when.into(), why }
    }
}

/// The predicted or real times of a response, from the decision on.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Times {
    /// Time to first token.
    pub ttft_ms: Option<f64>,
    /// Time per output token.
    pub tpot_ms: Option<f64>,
    /// Time of the whole response.
    pub e2e_ms: f64,
    /// Length of the response.
    pub output_tokens: Option<u32>,
}

/// The tokens of a prompt that are computed for one cause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ComputedTokens {
    /// Name of the cause.
    pub cause: String,
    /// Number of tokens.
    pub tokens: u64,
    /// The cause in words.
    pub text: String,
    /// What to change; may be empty.
    pub remedy: String,
}

/// A fetch of cached blocks from another worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerFetch {
    /// The worker that sends the blocks.
    pub worker: String,
    /// The tokens that it has beyond those of the chosen worker.
    pub tokens: u32,
    /// Whether the request only connects the pair, so that no tokens are expected.
    pub opens_session: bool,
}
