//! The choice among candidates: a pure function of their recorded integers, so a recorded decision can be repeated on any machine.
//!
//! `docs/formulas.md` has the whole cost function.
//!
//! | File | Job |
//! |---|---|
//! | `rating` | builds the [`cost::Inputs`] of each worker, with the help of `cached`, `response_cost` and `risk` |
//! | `cost` | turns inputs into cost terms |
//! | `replication`, `hand_over`, `revisions` | adjust the candidates for hot prefixes, drains and engine revisions |
//! | `policy`, `ranking`, `selection` | score the candidates, break ties, and pair prefill with decode workers |
//! | `decision`, `decision_record` | the result, and its stored form |
//!
//! # Add a cost term
//!
//! 1. Add its input to [`cost::Inputs`], and measure it in `Rater::inputs`. Give the field `#[serde(default)]`, with a default that
//!    costs nothing: records of earlier releases lack the field, and must still verify.
//! 2. Price it in [`cost::Inputs::terms`], with integers only. Add the result to [`cost::Terms`] and to [`cost::Terms::cost`]. If the
//!    term applies to a decode worker, add it to `best_pair` in `selection.rs` too.
//! 3. Show it to operators in [`decision_record::CandidateTerms`].
//! 4. Raise the version of decision records, as `docs/contributing.md` describes for stored formats. Then write the golden file with
//!    `CAIRN_BLESS=1 cargo test -p cairn-routing --test it record_format`.
//! 5. Add a test of a user's situation that fails without the term, as in `crates/sim/tests/it/single_rules.rs`, and a row to
//!    `docs/formulas.md`.

mod cached;
pub(crate) mod cost;
pub(crate) mod decision;
pub(crate) mod decision_record;
mod hand_over;
pub mod policy;
mod ranking;
pub(crate) mod rating;
mod replication;
mod response_cost;
pub(crate) mod revisions;
pub(crate) mod risk;
pub(crate) mod selection;
