//! `GET /cairn/savings`: what caches have saved, and why engines have computed the other tokens.
//!
//! `N` is the type of the counts. Routers write integers. `cairn report` reads `f64`, because it also takes these figures from
//! Prometheus.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The figures of one period.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Savings<N = u64> {
    /// Start of the period.
    pub since_unix_s: u64,
    /// Length of the period.
    pub seconds: u64,
    /// One for each pool and tenant that have had a request.
    pub accounts: Vec<Account<N>>,
    /// The engines' own counters.
    pub engines: Vec<Engines<N>>,
    /// The workers that have sent blocks to others.
    pub peers: Vec<Peer<N>>,
}

/// The cache savings of one tenant's requests to one pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Account<N = u64> {
    /// Name of the pool.
    pub pool: String,
    /// Empty if there are no tenants.
    pub tenant: String,
    /// Completed requests.
    pub requests: N,
    /// Their prompt tokens.
    pub prompt_tokens: N,
    /// The prompt tokens that engines had cached.
    pub saved_tokens: N,
    /// The part of `saved_tokens` that is predicted, because the engines don't report cached tokens.
    pub assumed_tokens: N,
    /// Prefill time that the cached tokens have saved.
    pub saved_seconds: f64,
    /// Prefill time of the other tokens.
    pub prefill_seconds: f64,
    /// The other tokens, by cause.
    pub computed: Vec<Computed<N>>,
    /// Output tokens, also of requests that weren't completed.
    pub output_tokens: N,
    /// By `gpu`, `cpu`, `peer`, `shared` and `unknown`.
    pub saved_tokens_by_tier: BTreeMap<String, N>,
}

/// The prompt tokens that engines have computed for one cause.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Computed<N = u64> {
    /// Name of the cause.
    pub cause: String,
    /// Number of tokens.
    pub tokens: N,
    /// The cause in words.
    pub text: String,
    /// What to change; may be empty.
    pub remedy: String,
    /// Prefill time of the tokens.
    pub seconds: f64,
}

/// The engines' own counters of one pool. Each router counts all engines.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Engines<N = u64> {
    /// Name of the pool.
    pub pool: String,
    /// Prompt tokens that engines have looked up in their GPU caches.
    pub queried_tokens: N,
    /// The cached ones.
    pub cached_tokens: N,
}

/// What one worker has sent to its peers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Peer<N = u64> {
    /// Name of the pool.
    pub pool: String,
    /// The worker's name, or `other` for all workers beyond the limit.
    pub worker: String,
    /// Fetches that were expected to bring tokens.
    pub fetches: N,
    /// The fetches that have brought none.
    pub empty_fetches: N,
    /// The tokens that were sent.
    pub tokens: N,
}
