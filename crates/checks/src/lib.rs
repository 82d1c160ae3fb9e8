//! The table of all checks of `cairn doctor` and of the routers, from which `docs/checks.md` is generated.
//!
//! A finding is made from a [`Check`], and only an entry of the table defines one. The checks themselves are in
//! `cairn-operator` and `cairn-router`. Their entries quote the constants that they use: those of [`thresholds`], and those
//! by which `cairn-routing` and `cairn-misses` judge.

mod entry;
mod severity;
mod shared;
mod table;
pub mod thresholds;

pub use entry::{Entry, Group, Reporter};
pub use severity::Severity;
pub use shared::Fault;
pub use table::{Check, GROUPS};
