//! The choice among candidates: a pure function of recorded integers, so a recorded decision can be repeated on any
//! machine.
//!
//! `docs/formulas.md` has the whole cost function.
//!
//! | File | Job |
//! |---|---|
//! | `peer_fetch` | decides who can fetch which blocks from another engine |
//! | `shortlist` | finds the workers of a large pool that are worth a rating |
//! | `rating` | builds the [`cost::Inputs`] of each worker, with the help of `cached`, `response_cost` and `risk` |
//! | `cost` | turns inputs into cost terms |
//! | `replication`, `hand_over`, `revisions` | adjust the candidates for hot prefixes, drains and engine revisions |
//! | `policy`, `ranking`, `selection`, `policy_pair` | score the candidates, break ties, and pair prefill with decode workers |
//! | `decision`, `decision_record` | the result, and its stored form |
//!
//! # Add a cost term
//!
//! 1. Add the term's input to [`cost::Inputs`], and measure the input in `Rater::inputs`. The router has to supply any
//!    new fact of a worker in [`crate::WorkerFacts`]. The compiler names the tests that build these structs.
//! 2. Price the input in [`cost::Inputs::terms`], with integers only. Add the result to [`cost::Terms`] and to
//!    [`cost::Terms::cost`]. `credit_comparison` in `replication.rs` can waive any term, to compare the speed of an
//!    idle worker.
//! 3. If the term applies to a decode worker, change `best_pair` in `selection.rs` twice: in `cost_us`, and in the
//!    `Terms` of the pair. By default, a pair has the prefill worker's value. Don't add the term to `decode_us`, which
//!    counts as TTFT.
//! 4. Show the term to operators in [`decision_record::CandidateTerms`].
//! 5. Raise [`decision_record::RECORD_VERSION`], unless it has risen since the last release. Then renew the golden file with
//!    `CAIRN_BLESS=1 cargo xtask test routing record_format`.
//! 6. Add a test of a user's situation that fails without the term, as in `crates/sim/tests/it/single_rules.rs`, and a row to
//!    `docs/formulas.md`.

pub(crate) mod cached;
pub(crate) mod cost;
pub(crate) mod decision;
pub(crate) mod decision_record;
mod hand_over;
pub(crate) mod peer_fetch;
pub mod policy;
pub(crate) mod policy_pair;
mod ranking;
pub(crate) mod rating;
mod replication;
mod response_cost;
pub(crate) mod revisions;
pub(crate) mod risk;
pub(crate) mod selection;
pub(crate) mod shortlist;
