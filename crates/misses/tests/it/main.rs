//! The causes of computed tokens, on a small model of routers and caches: single situations, and real conversations.
#![allow(clippy::unwrap_used, clippy::print_stdout, missing_docs)]

mod accuracy;
mod clients;
mod fleet;
mod situations;
